//! Choosing the exported directory, and adopting the files that it has.

use crate::state::prep::lease::writers;
use crate::state::prep::{Prep, PrepError, Result};
use crate::state::znode::{Access, ExportRow, Fault};
use protocol::meta::{MetaError, Push};
use protocol::znode::DATA_BYTES_MAX;
use protocol::znode::export::{ADOPTED_MAX, Adoption, Export, Step};
use protocol::{Errno, InodeId};

fn refused<T>(why: &str) -> Result<T> {
    Err(MetaError::Refused(why.into()).into())
}

impl From<Fault> for PrepError {
    /// For a change that is no znode operation, and can only have met damage.
    fn from(fault: Fault) -> Self {
        match fault {
            Fault::Prep(error) => error,
            Fault::Znode(_) => Errno::EIO.into(),
        }
    }
}

impl Prep<'_> {
    pub(crate) fn change_export(&mut self, step: &Step) -> Result<Option<Export>> {
        match (step, self.export()?) {
            (Step::Show, _) | (Step::Abort(_), None) => {}
            (Step::Begin(id) | Step::Finish(id), Some(export))
                if export.is_served && export.directory == *id => {}
            (Step::Begin(_), Some(export)) if export.is_served => {
                return refused("another directory is exported already, and a cluster has one export");
            }
            (Step::Begin(id), _) => self.begin_export(*id)?,
            (Step::Adopt(adoptions), Some(export)) => self.adopt(export.directory, adoptions)?,
            (Step::Finish(id), Some(export)) if export.directory == *id => {
                self.put_export(Some(ExportRow {
                    is_served: true,
                    trimmed_through: self.revision,
                    ..export
                }));
                let mut top = self.tree()?.directory(*id)?;
                top.znode.access = Access::Open;
                self.put_znode(&top);
            }
            (Step::Abort(id), Some(export)) if export.directory == *id && !export.is_served => {
                self.put_export(None)
            }
            (Step::Abort(_), Some(_)) => {}
            _ => return refused("the export was aborted or replaced meanwhile"),
        }
        Ok(self.export()?.map(|export| Export::new(export.directory, export.is_served)))
    }

    fn begin_export(&mut self, directory: InodeId) -> Result<()> {
        if directory == InodeId::ROOT {
            return refused("the root directory cannot be exported; choose one below it");
        }
        self.directory(directory)?;
        self.put_export(Some(ExportRow { directory, is_served: false, event_bytes: 0, trimmed_through: 0 }));
        self.raise_format();
        Ok(())
    }

    fn adopt(&mut self, top: InodeId, adoptions: &[Adoption]) -> Result<()> {
        let bytes: usize =
            adoptions.iter().filter_map(|adoption| adoption.contents.as_ref()).map(|c| c.len()).sum();
        if adoptions.len() > ADOPTED_MAX || bytes > DATA_BYTES_MAX {
            return Err(Errno::E2BIG.into());
        }
        for Adoption { attr, contents } in adoptions {
            let tree = self.tree_at(top);
            let (Some(mut inode), Some((parent, _))) = (self.find_inode(attr.inode)?, tree.link(attr.inode)?)
            else {
                continue;
            };
            let contents = contents.as_ref().filter(|_| inode.chunked);
            if !tree.contains(parent)? || (inode.parent == parent && contents.is_none()) {
                continue;
            }
            inode.parent = parent;
            if let Some(contents) = contents {
                let writers = writers(&self.draft, &inode)?;
                if !writers.is_empty() {
                    self.pushes
                        .extend(writers.into_iter().map(|writer| (writer, Push::RecallHold(attr.inode))));
                    return Err(MetaError::Busy.into());
                }
                if inode.attr != *attr || contents.len() as u64 != attr.size {
                    return Err(Errno::EAGAIN.into());
                }
                self.clear_contents(&mut inode)?;
                self.put_contents(&mut inode, contents.clone());
            }
            self.put_inode(&inode);
        }
        Ok(())
    }
}
