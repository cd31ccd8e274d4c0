//! Choosing the exported directory, and adopting the files that it has.

use super::set::{clear_contents, put_contents};
use super::{current_export, put_export, put_znode, served_tree, tree_at};
use crate::state::{PrepError, Result};
use crate::tree::Prep;
use crate::tree::leases::writers;
use crate::tree::znode::Fault;
use crate::tree::znode::record::{Access, ExportRow};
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

pub(crate) fn change_export(prep: &mut Prep<'_>, step: &Step) -> Result<Option<Export>> {
    match (step, current_export(prep)?) {
        (Step::Show, _) | (Step::Abort(_), None) => {}
        (Step::Begin(id) | Step::Finish(id), Some(export)) if export.is_served && export.directory == *id => {
        }
        (Step::Begin(_), Some(export)) if export.is_served => {
            return refused("another directory is exported already, and a cluster has one export");
        }
        (Step::Begin(id), _) => begin_export(prep, *id)?,
        (Step::Adopt(adoptions), Some(export)) => adopt(prep, export.directory, adoptions)?,
        (Step::Finish(id), Some(export)) if export.directory == *id => {
            put_export(prep, Some(ExportRow { is_served: true, trimmed_through: prep.revision, ..export }));
            let mut top = served_tree(prep)?.directory(*id)?;
            top.znode.access = Access::Open;
            put_znode(prep, &top);
        }
        (Step::Abort(id), Some(export)) if export.directory == *id && !export.is_served => {
            put_export(prep, None)
        }
        (Step::Abort(_), Some(_)) => {}
        _ => return refused("the export was aborted or replaced meanwhile"),
    }
    Ok(current_export(prep)?.map(|export| Export::new(export.directory, export.is_served)))
}

fn begin_export(prep: &mut Prep<'_>, directory: InodeId) -> Result<()> {
    if directory == InodeId::ROOT {
        return refused("the root directory cannot be exported; choose one below it");
    }
    prep.directory(directory)?;
    put_export(prep, Some(ExportRow { directory, is_served: false, event_bytes: 0, trimmed_through: 0 }));
    prep.raise_format();
    Ok(())
}

fn adopt(prep: &mut Prep<'_>, top: InodeId, adoptions: &[Adoption]) -> Result<()> {
    let bytes: usize =
        adoptions.iter().filter_map(|adoption| adoption.contents.as_ref()).map(|c| c.len()).sum();
    if adoptions.len() > ADOPTED_MAX || bytes > DATA_BYTES_MAX {
        return Err(Errno::E2BIG.into());
    }
    for Adoption { attr, contents } in adoptions {
        let tree = tree_at(prep, top);
        let (Some(mut inode), Some((parent, _))) = (prep.find_inode(attr.inode)?, tree.link(attr.inode)?)
        else {
            continue;
        };
        let contents = contents.as_ref().filter(|_| inode.chunked);
        if !tree.contains(parent)? || (inode.parent == parent && contents.is_none()) {
            continue;
        }
        inode.parent = parent;
        if let Some(contents) = contents {
            let writers = writers(&prep.draft, &inode)?;
            if !writers.is_empty() {
                prep.pushes.extend(writers.into_iter().map(|writer| (writer, Push::RecallHold(attr.inode))));
                return Err(MetaError::Busy.into());
            }
            if inode.attr != *attr || contents.len() as u64 != attr.size {
                return Err(Errno::EAGAIN.into());
            }
            clear_contents(prep, &mut inode)?;
            put_contents(prep, &mut inode, contents.clone());
        }
        prep.put_inode(&inode);
    }
    Ok(())
}
