//! What the changes of a restore mean for znodes. Outside the export each function does only its plain part.

use crate::state::description::ZnodeSettings;
use crate::state::key;
use crate::state::prep::{Prep, Result};
use crate::state::record::Inode;
use crate::state::znode::Znode;
use protocol::meta::MetaReply;
use protocol::znode::{EventKind, Lifetime};
use protocol::{EntryName, InodeId, Timestamp};

impl Prep<'_> {
    /// Writes an inode, and its znode's row.
    pub(in crate::state::prep) fn put_with_znode(
        &mut self,
        inode: &Inode,
        settings: &ZnodeSettings,
        data_time: Option<Timestamp>,
    ) -> Result<()> {
        if !self.is_export_served()? {
            self.put_inode(inode);
            return Ok(());
        }
        let ZnodeSettings { access, lifetime, is_null } = settings.clone();
        self.change_mode(inode.attr.inode, |prep| {
            prep.put_inode(inode);
            let mut node = prep.tree()?.node(inode.attr.inode, inode.parent)?;
            // Its time to live begins anew, or it would expire before its children are back.
            let is_timed = matches!(lifetime, Lifetime::Ttl(_)) && inode.is_directory();
            let data_time = if is_timed { Some(prep.time) } else { data_time };
            let znode = Znode { access, lifetime, is_null, data_time, sweep_at: node.znode.sweep_at };
            if std::mem::replace(&mut node.znode, znode) != node.znode {
                prep.schedule_sweep_of(&mut node);
                prep.put_znode(&node);
            }
            Ok(MetaReply::Done)
        })?;
        Ok(())
    }

    /// Runs the removal of an entry.
    pub(in crate::state::prep) fn with_departure(
        &mut self,
        (directory, name): (InodeId, &EntryName),
        remove: impl FnOnce(&mut Self) -> Result<MetaReply>,
    ) -> Result<MetaReply> {
        if let Some(export) = self.export()?.filter(|export| export.is_served)
            && let Some(place) = self.place(export, directory, name)?
        {
            return Ok(self.remove_name(export, &place, |prep| Ok(remove(prep)?))?);
        }
        remove(self)
    }

    /// Runs the addition of an entry, which returns its inode. Unlike a new znode, that keeps its ACL and its counters.
    pub(in crate::state::prep) fn with_arrival(
        &mut self,
        (directory, name): (InodeId, &EntryName),
        long_name: Option<String>,
        add: impl FnOnce(&mut Self) -> Result<InodeId>,
    ) -> Result<()> {
        let Some(export) = self.export()?.filter(|export| export.is_served) else {
            return add(self).map(drop);
        };
        if let Some(long_name) = long_name {
            self.draft.put(key::long_name(directory, name), long_name.into());
        }
        let Some(place) = self.place(export, directory, name)? else { return add(self).map(drop) };
        let id = self.uncounted(directory, |prep| Ok(add(prep)?))?;
        if place.is_data() {
            self.data_file_changed(&place)?;
        } else if place.is_child() {
            self.take_former(&place.path)?;
            let parent = self.count_child(export, directory)?;
            self.note_child(EventKind::Created, place.path, &self.tree()?.node(id, directory)?, &parent)?;
        }
        Ok(())
    }
}
