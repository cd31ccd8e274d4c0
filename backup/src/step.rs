//! What a stream says. `docs/internals/FORMATS.md` lists the fields in their order, which is part of the format.

use bytes::Bytes;
use protocol::identity::ClusterId;
use protocol::text::escape;
use protocol::{Attr, EntryName, InodeId, Timestamp};
use serde::{Deserialize, Serialize};

/// Names from the top of the tree down. No name is `.` or `..`, or has a slash.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TreePath(pub Vec<EntryName>);

impl TreePath {
    /// The path of an entry of this directory.
    #[must_use]
    pub fn join(&self, name: &EntryName) -> Self {
        Self(self.0.iter().chain([name]).cloned().collect())
    }

    /// With slashes between the names, and `.` for the top.
    pub fn to_bytes(&self) -> Vec<u8> {
        match self.0.is_empty() {
            true => b".".to_vec(),
            false => self.0.iter().map(EntryName::as_bytes).collect::<Vec<_>>().join(&b'/'),
        }
    }
}

impl std::fmt::Display for TreePath {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        escape(&self.to_bytes()).fmt(f)
    }
}

/// One snapshot. A restored cluster gives ids out again, so the time belongs to it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names say it")]
pub struct Label {
    pub cluster: ClusterId,
    pub directory: InodeId,
    pub id: u64,
    pub time: Timestamp,
    pub name: EntryName,
}

impl Label {
    /// The label of a snapshot of this cluster.
    pub fn new(cluster: ClusterId, snapshot: &protocol::snapshot::Snapshot) -> Self {
        let (directory, id, time, name) =
            (snapshot.directory, snapshot.id, snapshot.time, snapshot.name.clone());
        Self { cluster, directory, id, time, name }
    }

    /// Whether both snapshots are of one directory in one cluster.
    pub(crate) fn has_origin_of(&self, other: &Self) -> bool {
        (self.cluster, self.directory) == (other.cluster, other.directory)
    }
}

impl std::fmt::Display for Label {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "'{}' (id {})", escape(self.name.as_bytes()), self.id)
    }
}

/// What a stream turns into what.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transfer {
    /// `None` for an empty directory.
    pub from: Option<Label>,
    /// The result.
    pub to: Label,
}

/// The parts of a stream, in their order. Each can be repeated from any of its positions while the next has not begun.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Phase {
    /// Files that will be patched or linked are as the base has them. Nothing changes yet.
    #[default]
    Check,
    /// Files that get a new name get one in the staging directory first.
    Keep,
    /// Names go, the deepest first. Directories that move go into the staging directory.
    Remove,
    /// Names come, the shallowest first. New files get their contents and attributes.
    Add,
    /// What both snapshots have gets its contents and attributes.
    Update,
    /// The top directory gets its attributes.
    Finish,
}

/// How far a transfer is. It means the same in every stream of that transfer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Position {
    /// The phase.
    pub phase: Phase,
    /// Rises within the phase.
    pub item: u64,
    /// Within a large file.
    pub offset: u64,
}

impl Position {
    /// The beginning of an item.
    pub fn new(phase: Phase, item: u64) -> Self {
        Self { phase, item, offset: 0 }
    }
}

/// What is made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names say it")]
pub enum Node {
    File,
    Directory,
    Symlink(Bytes),
    /// A FIFO, a socket or a device: the bits of `S_IFMT`, and the device number in the kernel's encoding.
    Special {
        format: u32,
        device: u32,
    },
}

/// All attributes of a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names say it")]
pub struct Attributes {
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
    pub atime: Timestamp,
    pub mtime: Timestamp,
    /// Names and values. The file has no others.
    pub xattrs: Vec<(Bytes, Bytes)>,
}

impl Attributes {
    /// Those of an inode.
    pub fn new(attr: &Attr, xattrs: Vec<(Bytes, Bytes)>) -> Self {
        Self {
            uid: attr.uid,
            gid: attr.gid,
            mode: attr.mode & 0o7777,
            atime: attr.atime,
            mtime: attr.mtime,
            xattrs,
        }
    }
}

/// One operation. All but `Item` are about the path of the last `Item`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the fields are named as in each description")]
pub enum Step {
    /// Everything before this position has been said.
    Item(Position, TreePath),
    /// A regular file has this size and modification time, and at most so many links.
    Expect { size: u64, mtime: Timestamp, links: u32 },
    /// Links the file into the staging directory, under a number.
    Keep(u64),
    /// Moves the directory there.
    Stage(u64),
    /// Removes the name, with everything below it.
    Remove,
    /// Makes something empty.
    Make(Node),
    /// Moves a staged directory here.
    Unstage(u64),
    /// Links a kept file here.
    LinkKept(u64),
    /// Links another path here.
    Link(TreePath),
    /// Truncates or extends the file.
    Resize(u64),
    /// Writes bytes at an offset.
    Write { offset: u64, bytes: Bytes },
    /// Makes so many bytes from an offset on a hole.
    Hole { offset: u64, length: u64 },
    /// Sets all attributes.
    Attributes(Attributes),
}
