//! What anonymous callers may read: what the bucket's policy allows, and the modes from the bucket down allow to others.

use super::{Fault, Tree};
use crate::state::{Inode, StoreError};
use crate::tree::files::default_acl;
use protocol::InodeId;
use protocol::object::key::Path;
use protocol::object::{Context, PublicRead, Read, Refusal};

type Result<T> = std::result::Result<T, Fault<StoreError>>;

const READ: u32 = 0o004;
const SEARCH: u32 = 0o001;

/// Whether others may read a file, or list a directory.
pub(super) fn is_readable(inode: &Inode) -> bool {
    let needed = if inode.is_directory() { READ | SEARCH } else { READ };
    inode.attr.mode & needed == needed
}

fn require(is_allowed: bool) -> Result<()> {
    if is_allowed { Ok(()) } else { Err(Refusal::NotPublic.into()) }
}

/// They do not learn which buckets exist.
fn bucket(tree: Tree<'_>, context: &Context) -> Result<InodeId> {
    tree.bucket(context).map_err(|fault| match fault {
        Fault::Refused(Refusal::NoSuchBucket) => Refusal::NotPublic.into(),
        other => other,
    })
}

/// The ordinary read that stands for `asked`, if the policy allows it. This comes before any lease is recalled.
pub(super) fn check_policy(tree: Tree<'_>, context: &Context, asked: &PublicRead) -> Result<Read> {
    let policy = tree.settings_in(context, bucket(tree, context)?)?.policy.ok_or(Refusal::NotPublic)?;
    let (is_allowed, read) = match asked {
        PublicRead::Location => (policy.shows_location, Read::Bucket),
        PublicRead::Bucket => (policy.allows_list(""), Read::Bucket),
        PublicRead::Head(key) => (policy.allows_get(key), Read::Head(key.clone())),
        PublicRead::Get(key) => (policy.allows_get(key), Read::Get(key.clone())),
        PublicRead::List(list) => (policy.allows_list(&list.prefix), Read::List(list.clone())),
        PublicRead::Target(key) => (policy.allows_get(key), Read::Target(key.clone(), Default::default())),
    };
    require(is_allowed).map(|()| read)
}

/// Checks the modes on the way. A listing checks those below the bucket itself.
pub(super) fn check_modes(tree: Tree<'_>, context: &Context, read: &Read) -> Result<()> {
    let bucket = bucket(tree, context)?;
    let grants = |id, bits: u32| require(tree.inode(id)?.is_some_and(|inode| inode.attr.mode & bits == bits));
    let (Read::Head(key) | Read::Get(key) | Read::Target(key, _)) = read else {
        return grants(bucket, READ | SEARCH);
    };
    let mut deepest = bucket;
    if let Ok(path) = Path::parse(key) {
        let found = tree.find(bucket, &path)?;
        found.directories.iter().try_for_each(|directory| grants(*directory, SEARCH))?;
        if matches!(read, Read::Target(..)) {
            let makes_directory = path.is_marker || found.directories.len() <= path.parents.len();
            let needed = if makes_directory { READ | SEARCH } else { READ };
            require(default_acl(tree.0, found.deepest())?.is_none_or(|acl| acl.mode() & needed == needed))?;
        }
        match &found.last {
            Some((_, inode)) if tree.object(inode)?.is_some() => return require(is_readable(inode)),
            _ => deepest = found.deepest(),
        }
    }
    if matches!(read, Read::Target(..)) {
        return Ok(());
    }
    // Only those who could list a key learn that it is missing.
    grants(deepest, READ)?;
    require(tree.settings(bucket)?.policy.is_some_and(|policy| policy.allows_list(key)))
}
