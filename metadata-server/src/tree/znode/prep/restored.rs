//! What the changes of a restore mean for znodes. Outside the export each function does only its plain part.

use super::former::take_former;
use super::log::note_child;
use super::mounted::{self, count_child, data_file_changed, remove_name};
use super::opening::change_mode;
use super::sweep::schedule_sweep_of;
use super::{current_export, is_export_served, put_znode, served_tree, uncounted};
use crate::state::{Inode, Result, key};
use crate::tree::Prep;
use crate::tree::description::ZnodeSettings;
use crate::tree::znode::record::Znode;
use protocol::meta::MetaReply;
use protocol::znode::{EventKind, Lifetime};
use protocol::{EntryName, InodeId, Timestamp};

/// Writes an inode, and its znode's row.
pub(crate) fn put_with_znode(
    prep: &mut Prep<'_>,
    inode: &Inode,
    settings: &ZnodeSettings,
    data_time: Option<Timestamp>,
) -> Result<()> {
    if !is_export_served(prep)? {
        prep.put_inode(inode);
        return Ok(());
    }
    let ZnodeSettings { access, lifetime, is_null } = settings.clone();
    change_mode(prep, inode.attr.inode, |prep| {
        prep.put_inode(inode);
        let mut node = served_tree(prep)?.node(inode.attr.inode, inode.parent)?;
        // Its time to live begins anew, or it would expire before its children are back.
        let is_timed = matches!(lifetime, Lifetime::Ttl(_)) && inode.is_directory();
        let data_time = if is_timed { Some(prep.time) } else { data_time };
        let znode = Znode { access, lifetime, is_null, data_time, sweep_at: node.znode.sweep_at };
        if std::mem::replace(&mut node.znode, znode) != node.znode {
            schedule_sweep_of(prep, &mut node);
            put_znode(prep, &node);
        }
        Ok(MetaReply::Done)
    })?;
    Ok(())
}

/// Runs the removal of an entry.
pub(crate) fn with_departure(
    prep: &mut Prep<'_>,
    (directory, name): (InodeId, &EntryName),
    remove: impl FnOnce(&mut Prep<'_>) -> Result<MetaReply>,
) -> Result<MetaReply> {
    if let Some(export) = current_export(prep)?.filter(|export| export.is_served)
        && let Some(place) = mounted::place(prep, export, directory, name)?
    {
        return Ok(remove_name(prep, export, &place, |prep| Ok(remove(prep)?))?);
    }
    remove(prep)
}

/// Runs the addition of an entry, which returns its inode. Unlike a new znode, that keeps its ACL and its counters.
pub(crate) fn with_arrival(
    prep: &mut Prep<'_>,
    (directory, name): (InodeId, &EntryName),
    long_name: Option<String>,
    add: impl FnOnce(&mut Prep<'_>) -> Result<InodeId>,
) -> Result<()> {
    let Some(export) = current_export(prep)?.filter(|export| export.is_served) else {
        return add(prep).map(drop);
    };
    if let Some(long_name) = long_name {
        prep.draft.put(key::long_name(directory, name), long_name.into());
    }
    let Some(place) = mounted::place(prep, export, directory, name)? else { return add(prep).map(drop) };
    let id = uncounted(prep, directory, |prep| Ok(add(prep)?))?;
    if place.is_data() {
        data_file_changed(prep, &place)?;
    } else if place.is_child() {
        take_former(prep, &place.path)?;
        let parent = count_child(prep, export, directory)?;
        note_child(prep, EventKind::Created, place.path, &served_tree(prep)?.node(id, directory)?, &parent)?;
    }
    Ok(())
}
