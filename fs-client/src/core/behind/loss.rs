//! What is dropped when the session is lost.

use super::Behind;
use protocol::batch::Deferred;
use protocol::meta::{SetAttr, WriteOp};
use protocol::{Attr, EntryName, FileKind, InodeId};
use std::collections::{BTreeMap, BTreeSet};

/// Deepest path that is reported.
const DEPTH_MAX: usize = 256;

/// A path as far as the mount knows it: these names below this directory, or none below the inode itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Place {
    pub(crate) anchor: InodeId,
    pub(crate) names: Vec<EntryName>,
}

/// An inode whose acknowledged changes may never have reached the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Unsent {
    pub(crate) inode: InodeId,
    pub(crate) place: Place,
    /// As the changes leave it. A later ctime than this one is that of somebody else's change.
    pub(crate) attr: Attr,
    /// Those that are known.
    pub(crate) names: Vec<(InodeId, EntryName)>,
    pub(crate) settings: Settings,
    /// If the changes create it: the target of a symbolic link, or nothing.
    pub(crate) creation: Option<Vec<u8>>,
    /// Those changes include its creation, or writes to it.
    pub(crate) lacks_bytes: bool,
    /// Of a regular file that still has a name: its size without its buffer, and its bytes if it is inline or staged.
    pub(crate) file: Option<(u64, Option<Vec<u8>>)>,
}

/// What the changes set besides an inode's names and bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Settings {
    /// The mode or an owner.
    pub(crate) permissions: bool,
    pub(crate) mtime: bool,
    /// `None` removes one.
    pub(crate) xattrs: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
}

/// A deferred change, for people.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DroppedChange {
    pub(crate) verb: &'static str,
    /// What it is about, and for a rename or link the new name.
    pub(crate) places: Vec<Place>,
    /// The target of a new symbolic link, new attributes, or the name of an extended attribute.
    pub(crate) detail: Vec<u8>,
    /// The name that it removes or moves.
    pub(crate) vacated: Option<(InodeId, EntryName)>,
}

/// Everything that was acknowledged and is not known to be committed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Dropped {
    pub(crate) inodes: Vec<Unsent>,
    /// In their order. Buffered writes are not among them.
    pub(crate) changes: Vec<DroppedChange>,
}

fn attributes(change: &SetAttr) -> String {
    let fields = [
        change.mode.map(|mode| format!("mode={mode:o}")),
        change.uid.map(|uid| format!("uid={uid}")),
        change.gid.map(|gid| format!("gid={gid}")),
        change.size.map(|size| format!("size={size}")),
        change.atime.or(change.mtime).map(|_| "times".to_owned()),
    ];
    fields.into_iter().flatten().collect::<Vec<_>>().join(",")
}

fn settings<'a>(changes: impl Iterator<Item = &'a Deferred>) -> BTreeMap<InodeId, Settings> {
    let mut all = BTreeMap::<_, Settings>::new();
    for change in changes {
        match &change.op {
            WriteOp::Setattr { inode, change } => {
                let settings = all.entry(*inode).or_default();
                settings.permissions |= change.mode.or(change.uid).or(change.gid).is_some();
                settings.mtime |= change.mtime.is_some() && change.size.is_none();
            }
            WriteOp::Setxattr { inode, name, value, .. } => {
                all.entry(*inode).or_default().xattrs.insert(name.clone(), Some(value.clone()));
            }
            WriteOp::Removexattr { inode, name } => {
                all.entry(*inode).or_default().xattrs.insert(name.clone(), None);
            }
            _ => {}
        }
    }
    all
}

impl Behind {
    /// The session is lost, and everything with it.
    pub(crate) fn lose(&mut self) -> Dropped {
        let dropped = self.uncommitted();
        *self = Self {
            is_enabled: self.is_enabled,
            stream: self.stream.successor(),
            clock: std::mem::take(&mut self.clock),
            policy: std::mem::take(&mut self.policy),
            changing_inodes: std::mem::take(&mut self.changing_inodes),
            changing_names: std::mem::take(&mut self.changing_names),
            forgotten: self.forgotten + 1,
            ..Self::default()
        };
        dropped
    }

    /// What a loss would drop now.
    pub(crate) fn uncommitted(&self) -> Dropped {
        let changes = || self.stream.all().flat_map(|pending| &pending.batch.changes);
        let written = |change: &Deferred| match change.op {
            WriteOp::WriteInline { inode, .. }
            | WriteOp::CommitWrite { inode, .. }
            | WriteOp::Setattr { inode, change: SetAttr { size: Some(_), .. } } => Some(inode),
            _ => change.created,
        };
        let written: BTreeSet<InodeId> = changes().filter_map(written).collect();
        let staged: BTreeMap<_, _> =
            self.stream.all().flat_map(|pending| pending.staged.iter().cloned()).collect();
        let creation = |change: &Deferred| match &change.op {
            WriteOp::Create { node, .. } => Some((change.created?, node.target.clone())),
            _ => None,
        };
        let mut creations: BTreeMap<_, _> = changes().filter_map(creation).collect();
        let (mut inodes, mut settings) = (Vec::new(), settings(changes()));
        for (inode, lease) in &self.leases {
            if lease.buffered_since.is_some() || !self.is_committed(lease.changed_in) {
                let is_file = lease.attr.kind == FileKind::File && lease.attr.nlink > 0;
                let bytes = || lease.inline.clone().or_else(|| staged.get(inode).map(|bytes| bytes.to_vec()));
                inodes.push(Unsent {
                    inode: *inode,
                    place: self.locate(*inode),
                    attr: Attr { ctime: lease.attr.ctime.max(self.clock.last()), ..lease.attr },
                    names: lease.names.to_vec(),
                    settings: settings.remove(inode).unwrap_or_default(),
                    creation: creations.remove(inode),
                    lacks_bytes: lease.buffered_since.is_some() || written.contains(inode),
                    file: is_file.then(|| (lease.attr.size, bytes())),
                });
            }
        }
        Dropped { inodes, changes: changes().map(|change| self.describe(&change.op)).collect() }
    }

    fn describe(&self, op: &WriteOp) -> DroppedChange {
        let below = |parent: &InodeId, name: &EntryName| {
            let mut place = self.locate(*parent);
            place.names.push(name.clone());
            place
        };
        let (verb, places, detail) = match op {
            WriteOp::Create { parent, name, node, .. } => {
                let verb = match node.kind {
                    FileKind::File => "create",
                    FileKind::Directory => "mkdir",
                    FileKind::Symlink => "symlink",
                    _ => "mknod",
                };
                (verb, vec![below(parent, name)], node.target.clone())
            }
            WriteOp::Link { inode, parent, name } => {
                ("link", vec![self.locate(*inode), below(parent, name)], vec![])
            }
            WriteOp::Unlink { parent, name } => ("unlink", vec![below(parent, name)], vec![]),
            WriteOp::Rmdir { parent, name } => ("rmdir", vec![below(parent, name)], vec![]),
            WriteOp::Rename { parent, name, new_parent, new_name, .. } => {
                ("rename", vec![below(parent, name), below(new_parent, new_name)], vec![])
            }
            WriteOp::Setattr { inode, change } => {
                ("setattr", vec![self.locate(*inode)], attributes(change).into())
            }
            WriteOp::WriteInline { inode, .. } | WriteOp::CommitWrite { inode, .. } => {
                ("write", vec![self.locate(*inode)], vec![])
            }
            WriteOp::Setxattr { inode, name, .. } => ("setxattr", vec![self.locate(*inode)], name.clone()),
            WriteOp::Removexattr { inode, name } => ("removexattr", vec![self.locate(*inode)], name.clone()),
            _ => unreachable!("nothing else is deferred"),
        };
        let vacated = match op {
            WriteOp::Unlink { parent, name }
            | WriteOp::Rmdir { parent, name }
            | WriteOp::Rename { parent, name, .. } => Some((*parent, name.clone())),
            _ => None,
        };
        DroppedChange { verb, places, detail, vacated }
    }

    fn locate(&self, inode: InodeId) -> Place {
        let (mut anchor, mut names) = (inode, Vec::new());
        while let Some((parent, name)) = self.leases.get(&anchor).and_then(|lease| lease.names.first())
            && names.len() < DEPTH_MAX
        {
            names.insert(0, name.clone());
            anchor = *parent;
        }
        Place { anchor, names }
    }
}
