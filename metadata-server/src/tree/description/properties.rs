//! A description as diffs and streams carry it: POSIX attributes, which they read as any client does, and [`Property`]s.

use super::{CURRENT, Counters, Description, Result, Settings, ZnodeSettings};
use crate::state::{DEFAULT_POOL, Inode, View, key, load};
use crate::tree::object::Record;
use crate::tree::snapshot::At;
use crate::tree::znode::{Access, Tree, export};
use protocol::map::Pool;
use protocol::snapshot::Property;
use protocol::znode::{Acl, Lifetime};
use protocol::{Attr, FileKind, InodeId};

/// The exported directory, if the inode is that or lies in it.
pub(super) fn export_of(state: &dyn View, inode: &Inode) -> Result<Option<InodeId>> {
    let Some(top) = export(state)?.map(|export| export.directory) else { return Ok(None) };
    Ok((inode.attr.inode == top || Tree { state, top }.contains(inode.parent)?).then_some(top))
}

/// The properties of an inode in a snapshot. An ordinary file has none.
pub(crate) fn of(live: &dyn View, at: &At<'_>, inode: &Inode) -> Result<Vec<Property>> {
    if !matches!(inode.attr.kind, FileKind::File | FileKind::Directory) {
        return Ok(Vec::new());
    }
    let Description { settings, mtime, btime, flags, quota, counters, data_time, atime: _ } =
        Description::of(at, inode)?;
    let Settings { pool, object, bucket, znode, mode: _, uid: _, gid: _, xattrs: _ } = settings;
    let mut all = Vec::from_iter((flags.bits() != 0).then_some(Property::Flags(flags)));
    if pool != DEFAULT_POOL {
        all.extend(load::<Pool>(live, &key::map_pool(pool))?.map(|pool| Property::Pool(pool.name)));
    }
    all.extend(quota.map(Property::Quota));
    all.extend((bucket != Default::default()).then_some(Property::Bucket(bucket)));
    all.extend(object.and_then(|record| match record {
        Record::Object { modified, digest, labels } => Some(Property::Object {
            labels,
            digest: (modified == CURRENT).then_some((digest, inode.attr.size, mtime)),
        }),
        Record::Marker { time, digest, labels } => Some(Property::Marker { labels, digest, time }),
        Record::Implicit => Some(Property::ImplicitDirectory),
        // An unfinished upload cannot go on elsewhere.
        Record::Upload(_) | Record::Part(_) => None,
    }));
    let Some(top) = export_of(live, inode)? else { return Ok(all) };
    let (ZnodeSettings { access, lifetime, is_null }, Counters { version, aversion, sequence }) =
        (znode, counters);
    let acl = match access {
        Access::Inherited => None,
        Access::Open => Some(Acl::open()),
        Access::List(list) => Some(list),
    };
    all.extend((inode.attr.inode == top).then_some(Property::Export));
    all.push(Property::Znode {
        acl,
        lifetime: inode.ephemeral_owner.map_or(lifetime, |_| Lifetime::Ephemeral),
        is_null,
    });
    all.push(Property::ZnodeStat { version, aversion, sequence, created: btime, data_time });
    let tree = Tree { state: at, top };
    if let Some((parent, name)) = tree.link(inode.attr.inode)? {
        all.extend(tree.long_name(parent, name.as_bytes())?.map(Property::LongName));
    }
    Ok(all)
}

/// The S3 record that a property stands for in an inode with these attributes. A digest that fits is bound to `modified`.
pub(crate) fn record(property: Property, attr: &Attr, modified: u64) -> Option<Record> {
    match (property, attr.kind) {
        (Property::Object { labels, digest }, FileKind::File) => Some(match digest {
            Some((digest, size, mtime)) if (size, mtime) == (attr.size, attr.mtime) => {
                Record::Object { modified, digest, labels }
            }
            _ => Record::Object { modified: 0, digest: Default::default(), labels },
        }),
        (Property::Marker { labels, digest, time }, FileKind::Directory) => {
            Some(Record::Marker { time, digest, labels })
        }
        (Property::ImplicitDirectory, FileKind::Directory) => Some(Record::Implicit),
        _ => None,
    }
}
