//! One file of a snapshot, as it is compared with a target's file or written there.

use crate::local::Handle;
use crate::receive::apply::Applier;
use crate::receive::patch::Patch;
use crate::send::contents::{Contents, PIECE_BYTES};
use crate::source::{PARALLEL, Source};
use crate::step::{Attributes, Label, Node, Step, TreePath};
use crate::verify::check_zeros;
use anyhow::Result;
use futures_util::stream::{self, LocalBoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use protocol::snapshot::Described;
use rustix::fs::OFlags;
use std::fs::File;
use std::os::unix::fs::FileExt as _;

/// The unit in which a patch replaces bytes.
const BLOCK_BYTES: usize = 64 << 10;

pub(super) struct Original<'a> {
    source: &'a Source,
    node: Node,
    size: u64,
    /// The writes of a small file, which is read ahead.
    writes: Vec<Step>,
    /// Where a larger file has data.
    contents: Option<Contents>,
    pub(super) attributes: Attributes,
}

impl<'a> Original<'a> {
    pub(super) async fn fetch(source: &'a Source, snapshot: u64, inode: &Described) -> Result<Self> {
        let (node, attributes) =
            (source.node(snapshot, &inode.attr).await?, source.attributes(snapshot, inode).await?);
        let mut original =
            Self { source, node, size: inode.attr.size, writes: Vec::new(), contents: None, attributes };
        if original.node == Node::File && original.size > 0 {
            original.contents = Some(Contents::survey(source, None, snapshot, inode.attr.inode).await?);
        }
        if original.size <= PIECE_BYTES {
            let writes = original.writes().try_collect().await?;
            (original.writes, original.contents) = (writes, None);
        }
        Ok(original)
    }

    fn writes(&self) -> LocalBoxStream<'_, Result<Step>> {
        match &self.contents {
            Some(contents) => stream::iter(contents.pieces())
                .map(|piece| contents.read(self.source, piece))
                .buffered(PARALLEL)
                .boxed_local(),
            None => stream::iter(self.writes.iter().cloned().map(Ok)).boxed_local(),
        }
    }

    /// Writes a copy for `path` under a name in `scratch`.
    pub(super) async fn copy(
        &self,
        applier: &mut Applier,
        (scratch, name): (&Handle, &[u8]),
        path: &TreePath,
    ) -> Result<()> {
        if let Some(file) = applier.make_in(scratch, name, &self.node)? {
            applier.write(&file, &Step::Resize(self.size))?;
            let mut writes = self.writes();
            while let Some(write) = writes.try_next().await? {
                applier.write(&file, &write)?;
            }
            // A network file system may report a full disk only now.
            self.contents.as_ref().map_or(Ok(()), |_| file.sync_data())?;
        }
        applier.set_attributes(&scratch.child(name)?, path, self.attributes.clone())
    }

    /// Whether a local file has the same contents. One that cannot be read has not.
    pub(super) async fn equals(&self, local: &Handle) -> Result<bool> {
        match local.open(OFlags::RDONLY) {
            _ if self.node != Node::File => Ok(local.is(&self.node)?),
            Ok(file) => self.differences(&file, |_| Ok(false)).await,
            Err(_) => Ok(false),
        }
    }

    /// Commits a patch that makes the target's file equal to this one. `naming` first moves that file to its path.
    pub(super) async fn patch(
        &self,
        applier: &Applier,
        snapshot: &Label,
        old: (&Handle, &TreePath),
        naming: Option<Step>,
    ) -> Result<()> {
        let (file, mut patch) = (old.0.open(OFlags::RDONLY)?, Patch::begin(applier, snapshot, old)?);
        naming.map_or(Ok(()), |step| patch.log.append(step))?;
        self.differences(&file, |step| patch.log.append(step).map(|()| true)).await?;
        patch.log.append(Step::Attributes(self.attributes.clone()))?;
        patch.commit(applier, old.0)
    }

    /// Gives `take` the steps that make `local` equal, for as long as it returns true. Returns whether it took all of them.
    async fn differences(&self, local: &File, mut take: impl FnMut(Step) -> Result<bool>) -> Result<bool> {
        if local.metadata()?.len() != self.size && !take(Step::Resize(self.size))? {
            return Ok(false);
        }
        let hole = |from: u64, to: u64| {
            check_zeros(local, from, to).err().map(|_| Step::Hole { offset: from, length: to - from })
        };
        let (mut writes, mut compared, mut found) = (self.writes(), 0, vec![0; BLOCK_BYTES]);
        while let Some(Step::Write { offset, bytes }) = writes.try_next().await? {
            let changed =
                (offset..).step_by(BLOCK_BYTES).zip(bytes.chunks(BLOCK_BYTES)).filter(|(at, block)| {
                    let found = &mut found[..block.len()];
                    local.read_exact_at(found, *at).is_err() || found != *block
                });
            let changed =
                changed.map(|(offset, block)| Step::Write { offset, bytes: bytes.slice_ref(block) });
            for step in hole(compared, offset).into_iter().chain(changed) {
                if !take(step)? {
                    return Ok(false);
                }
            }
            compared = offset + bytes.len() as u64;
        }
        hole(compared, self.size).map_or(Ok(true), take)
    }
}
