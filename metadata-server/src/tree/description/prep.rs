//! Giving an inode a [`Description`].

use super::{CURRENT, Counters, Description, Settings, ZnodeSettings, properties};
use crate::cluster::interface::pool_named;
use crate::state::{Inode, Result, View, encode, key};
use crate::tree::Prep;
use crate::tree::leases::refuse;
use crate::tree::object::{self, Record};
use crate::tree::snapshot::Scheduled;
use crate::tree::znode::{self, Access, Tree};
use protocol::object::RECORD_XATTR;
use protocol::snapshot::Property;
use protocol::text::escape;
use protocol::znode::{Lifetime, acl, path};
use protocol::{Errno, InodeId, SessionId};

/// Sets everything but the quota, which needs the tree's totals, and the birth time. Counters only rise.
pub(crate) fn impose(prep: &mut Prep<'_>, id: InodeId, wanted: &Description) -> Result<()> {
    let Description { settings, atime, mtime, flags, counters, data_time, quota: _, btime: _ } = wanted;
    let Settings { mode, uid, gid, xattrs, pool, object, bucket, znode } = settings;
    let mut inode = prep.inode(id)?;
    prep.check_deferral(SessionId::default(), &inode)?;
    let present = Description::of(&prep.draft, &inode)?;
    for name in present.settings.xattrs.keys().filter(|name| !xattrs.contains_key(*name)) {
        prep.draft.delete(key::xattr(id, name));
    }
    for (name, value) in
        xattrs.iter().filter(|(name, value)| present.settings.xattrs.get(*name) != Some(value))
    {
        prep.draft.put(key::xattr(id, name), value.clone());
    }
    if *object != present.settings.object {
        impose_record(prep, &inode, object.clone());
    }
    if *bucket != present.settings.bucket {
        object::store_settings(prep, id, bucket, prep.time.seconds)?;
    }
    // A file's chunks stay where they are.
    if inode.pool != *pool && inode.is_directory() {
        prep.count_in_pool(&inode, false)?;
        inode.pool = *pool;
        prep.count_in_pool(&inode, true)?;
    }
    let attr = &mut inode.attr;
    (attr.mode, attr.uid, attr.gid, attr.atime, attr.mtime, attr.ctime) =
        (*mode, *uid, *gid, *atime, *mtime, prep.time);
    let Counters { version, aversion, sequence } = *counters;
    let has_new_acl = znode.access != present.settings.znode.access && inode.attr.nlink > 0;
    inode.data_version = inode.data_version.max(version);
    inode.acl_version = (inode.acl_version + u64::from(has_new_acl)).max(aversion);
    inode.children_version += 2 * sequence.saturating_sub(present.counters.sequence);
    znode::put_with_znode(prep, &inode, znode, *data_time)?;
    if *flags == present.flags { Ok(()) } else { prep.set_flags(id, &flags.encode()).map(drop) }
}

fn impose_record(prep: &mut Prep<'_>, inode: &Inode, record: Option<Record>) {
    let row = key::xattr(inode.attr.inode, RECORD_XATTR);
    let Some(mut record) = record else { return prep.draft.delete(row) };
    if let Record::Object { modified: modified @ CURRENT, .. } = &mut record {
        *modified = inode.modified;
    }
    prep.draft.put(row, encode(&record));
}

/// A directory takes the place of a removed one, and gets its schedule unless it has its own.
pub(crate) fn pass_schedule(prep: &mut Prep<'_>, old: InodeId, new: InodeId) -> Result<()> {
    if let Some(schedule) = prep.draft.get(&Scheduled::key(old))?
        && prep.draft.get(&Scheduled::key(new))?.is_none()
    {
        prep.draft.delete(Scheduled::key(old));
        prep.draft.put(Scheduled::key(new), schedule);
    }
    Ok(())
}

/// Gives an inode that was copied from a mirror the properties of its original.
pub(crate) fn set_properties(prep: &mut Prep<'_>, id: InodeId, all: Vec<Property>) -> Result<()> {
    let inode = prep.inode(id)?;
    let top = properties::export_of(&prep.draft, &inode)?.filter(|_| inode.ephemeral_owner.is_none());
    let (mut wanted, mut stat) = (Description::of(&prep.draft, &inode)?, None);
    for property in all {
        match (property, top) {
            (Property::Flags(flags), _) => wanted.flags = flags,
            (Property::Bucket(settings), _) if inode.is_directory() => {
                wanted.settings.bucket = settings.for_copy()
            }
            (Property::Pool(name), _) => match pool_named(prep, &name)? {
                Some((pool, _)) => wanted.settings.pool = pool,
                None => return refuse(format!("there is no pool '{}'", escape(&name))),
            },
            (Property::Znode { .. } | Property::ZnodeStat { .. } | Property::LongName(_), None) => {
                return refuse("it is outside the exported directory");
            }
            (Property::Znode { acl, lifetime, is_null }, Some(top)) if is_lasting(lifetime) => {
                let list =
                    acl.map(|list| acl::normalize(&list, &[]).map_err(|_| Errno::EINVAL)).transpose()?;
                let inherited = if id == top { wanted.settings.znode.access } else { Access::Inherited };
                wanted.settings.znode =
                    ZnodeSettings { access: list.map_or(inherited, Access::of), lifetime, is_null };
            }
            (Property::ZnodeStat { version, aversion, sequence, created, data_time }, _)
                if version.max(aversion).max(sequence) < 1 << 60 =>
            {
                (wanted.counters.sequence, wanted.data_time, stat) =
                    (sequence, data_time, Some((version, aversion, created)));
            }
            (Property::LongName(name), Some(top)) => {
                let link = Tree { state: &prep.draft, top }.link(id)?;
                let fits =
                    |alias: &[u8]| path::is_legal_name(&name) && alias == path::entry_name(&name).as_bytes();
                let (parent, alias) =
                    link.filter(|(_, alias)| fits(alias.as_bytes())).ok_or(Errno::EINVAL)?;
                prep.draft.put(key::long_name(parent, &alias), name.into());
            }
            (other, _) => {
                wanted.settings.object =
                    Some(properties::record(other, &inode.attr, CURRENT).ok_or(Errno::EINVAL)?)
            }
        }
    }
    impose(prep, id, &wanted)?;
    if let Some(stat) = stat {
        // Copying it has counted as changes.
        let mut inode = prep.inode(id)?;
        (inode.data_version, inode.acl_version, inode.attr.btime) = stat;
        prep.put_inode(&inode);
    }
    prep.raise_format();
    Ok(())
}

/// Whether a znode with this lifetime needs no session. ZooKeeper has 40 bits for a time to live.
fn is_lasting(lifetime: Lifetime) -> bool {
    matches!(lifetime, Lifetime::Persistent | Lifetime::Container | Lifetime::Ttl(1..0x100_0000_0000))
}
