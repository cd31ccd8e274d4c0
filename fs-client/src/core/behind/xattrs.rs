//! What a write-behind lease knows of its inode's extended attributes, and how deferred changes change that.

use protocol::attr_rules;
use protocol::batch::Grant;
use protocol::inode_flags::FLAGS_XATTR;
use protocol::meta::{POOL_XATTR, XattrMode};
use protocol::name::NAME_MAX;
use protocol::posix_acl::{ACCESS_XATTR, Acl, DEFAULT_XATTR, is_acl};
use protocol::terms::{CAPABILITY_XATTR, XATTR_BYTES_MAX, XATTRS_MAX};
use protocol::{Attr, FileKind};
use std::collections::BTreeMap;

/// What one counts for beside its name and value: the key of its row.
const ROW_OVERHEAD: usize = 32;

/// All extended attributes of an inode, as the leader stores them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Xattrs(BTreeMap<Vec<u8>, Vec<u8>>);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Knowledge {
    All(Xattrs),
    /// It has some, but neither an ACL nor flags.
    NoRules,
    /// It may have an ACL or flags, whose rules only the leader can apply.
    Nothing,
}

impl Knowledge {
    pub(super) fn new(grant: &Grant, all: Option<&Vec<(Vec<u8>, Vec<u8>)>>) -> Self {
        match all {
            Some(all) => Self::All(Xattrs(all.iter().cloned().collect())),
            None if grant.lacks_xattrs => Self::All(Xattrs::default()),
            None if grant.has_rules => Self::Nothing,
            None => Self::NoRules,
        }
    }

    pub(super) fn all(&self) -> Option<&Xattrs> {
        if let Self::All(all) = self { Some(all) } else { None }
    }

    pub(super) fn lacks_rules(&self) -> bool {
        self.all().map_or(*self == Self::NoRules, |all| !all.0.keys().any(|name| is_acl(name)))
    }

    /// A synchronous change has set or removed one.
    pub(super) fn follow(&mut self, is_set: bool, is_rule: bool) {
        if is_set || self.all().is_none_or(|all| !all.is_empty()) {
            *self = if self.lacks_rules() && !is_rule { Self::NoRules } else { Self::Nothing };
        }
    }
}

impl Xattrs {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn bytes(&self) -> usize {
        self.0.iter().map(|(name, value)| ROW_OVERHEAD + name.len() + value.len()).sum()
    }

    pub(crate) fn names(&self) -> Vec<Vec<u8>> {
        self.0.keys().cloned().collect()
    }

    /// As getxattr(2) gives it for an inode with this mode.
    pub(crate) fn get(&self, name: &[u8], mode: u32) -> Option<Vec<u8>> {
        let acl = (name == ACCESS_XATTR).then(|| self.acl(name)).flatten();
        acl.map(|acl| acl.with_mode(mode).encode()).or_else(|| self.0.get(name).cloned())
    }

    pub(super) fn acl(&self, name: &[u8]) -> Option<Acl> {
        Acl::decode(self.0.get(name)?).ok()
    }

    pub(super) fn has_default_acl(&self) -> bool {
        self.0.contains_key(DEFAULT_XATTR)
    }

    /// Those of a new entry of this directory, whose mode follows the default ACL.
    pub(super) fn inherited(&self, attr: &mut Attr, unmasked: Option<u32>) -> Self {
        let Some(default) = self.acl(DEFAULT_XATTR).filter(|_| attr.kind != FileKind::Symlink) else {
            return Self::default();
        };
        attr_rules::inherit_mode(attr, &default, unmasked);
        let names =
            [(ACCESS_XATTR, !default.is_minimal()), (DEFAULT_XATTR, attr.kind == FileKind::Directory)];
        Self(
            names.iter().filter(|(_, has)| *has).map(|(name, _)| (name.to_vec(), default.encode())).collect(),
        )
    }

    /// They and the inode's attributes after one is set or removed; `None` if the leader has to decide that.
    pub(super) fn changed(
        &self,
        mut attr: Attr,
        (name, value): (&[u8], Option<(&[u8], XattrMode)>),
        clears_setgid: bool,
    ) -> Option<(Self, Attr)> {
        let stored = if is_acl(name) {
            let mut acl = value.map(|(value, _)| Acl::decode(value)).transpose().ok()?;
            let is_misplaced = name == DEFAULT_XATTR && acl.is_some() && attr.kind != FileKind::Directory;
            if attr.kind == FileKind::Symlink || is_misplaced {
                return None;
            }
            if let Some(access) = acl.as_ref().filter(|_| name == ACCESS_XATTR) {
                attr_rules::follow_acl(&mut attr, access, clears_setgid);
                acl.take_if(|access| access.is_minimal());
            }
            acl.map(|acl| acl.encode())
        } else {
            let is_allowed = match value.map(|(_, mode)| mode) {
                Some(XattrMode::Either) => true,
                Some(XattrMode::Create) => !self.0.contains_key(name),
                Some(XattrMode::Replace) | None => self.0.contains_key(name),
            };
            (is_allowed && is_plain(name)).then(|| value.map(|(value, _)| value.to_vec()))?
        };
        let mut changed = self.clone();
        match stored {
            Some(value) => changed.0.insert(name.to_vec(), value),
            None => changed.0.remove(name),
        };
        (changed.0.len() <= XATTRS_MAX && changed.bytes() <= XATTR_BYTES_MAX).then_some((changed, attr))
    }
}

/// Whether a name is legal, and means nothing to the leader.
fn is_plain(name: &[u8]) -> bool {
    let is_in = |namespace: &[u8]| name.strip_prefix(namespace).is_some_and(|rest| !rest.is_empty());
    [&b"user."[..], b"trusted.", b"security."].into_iter().any(is_in)
        && name.len() <= NAME_MAX
        && !name.contains(&0)
        && ![CAPABILITY_XATTR, FLAGS_XATTR, POOL_XATTR].contains(&name)
}
