//! An administrator exports a new directory, before any fault but those of the network.

use protocol::call::{Reply, Request};
use protocol::meta::{MetaReply, MetaRequest, NewNode, WriteOp};
use protocol::znode::export::Step;
use protocol::{EntryName, FileKind, InodeId};

use crate::sim::console::Console;
use crate::sim::world::World;

impl World {
    pub(super) fn export_directory(&mut self) -> Result<(), String> {
        self.at_console("no directory was exported", |world, console| {
            if !world.zookeeper.history.is_exported {
                world.try_export(console)?;
            }
            Ok(world.zookeeper.history.is_exported)
        })
    }

    fn try_export(&mut self, console: &Console) -> Result<(), String> {
        let name = EntryName::new(format!("zk{}", self.administrators)).map_err(|error| error.to_string())?;
        let node =
            NewNode { kind: FileKind::Directory, mode: 0o755, uid: 1, gid: 1, rdev: 0, target: Vec::new() };
        let op = WriteOp::Create { parent: InodeId::ROOT, name, node, handle: None };
        let mkdir = Request::Meta(MetaRequest::Write { sequence: 1, low_water: 0, op });
        if let Some(Reply::Changed(MetaReply::Entry(directory), _)) = console.call(self, mkdir)? {
            for step in [Step::Begin(directory.inode), Step::Finish(directory.inode)] {
                console.call(self, Request::Export(step))?;
            }
        }
        Ok(())
    }
}
