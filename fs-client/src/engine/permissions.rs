//! Users, and Linux's rules for what they may do. Pure, apart from reading the settings of the process and the machine.

use crate::{callers, os};
use protocol::meta::{SetAttr, SetTime};
use protocol::posix_acl::{Acl, is_acl};
use protocol::{Attr, Errno, FileKind};

pub(crate) const READ: u32 = 4;
pub(crate) const WRITE: u32 = 2;
pub(crate) const SEARCH: u32 = 1;

/// The user that calls are made as. User 0 has every privilege.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credentials {
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    groups: Vec<u32>,
    pub(crate) umask: u32,
    is_privileged: bool,
}

/// Which rights beside the permission bits an extended attribute needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum XattrRule {
    Granted,
    /// The file's read or write permission decides.
    ByPermissions,
}

impl Credentials {
    /// A user with one group and the umask 022.
    pub fn new(uid: u32, gid: u32) -> Self {
        Self { uid, gid, groups: Vec::new(), umask: 0o022, is_privileged: uid == 0 }
    }

    /// One without capabilities, even if it is user 0.
    pub(crate) fn unprivileged(uid: u32, gid: u32) -> Self {
        Self { is_privileged: false, ..Self::new(uid, gid) }
    }

    /// The effective user, the groups and the umask of this process.
    pub fn of_process() -> Self {
        let (uid, gid) = os::own_ids();
        let groups = rustix::process::getgroups().unwrap_or_default().into_iter().map(|group| group.as_raw());
        let umask = callers::status_field(std::process::id(), "Umask:")
            .and_then(|text| u32::from_str_radix(&text, 8).ok());
        Self::new(uid, gid).groups(groups).umask(umask.unwrap_or(0o022))
    }

    /// Sets the supplementary groups.
    #[must_use]
    pub fn groups(self, groups: impl IntoIterator<Item = u32>) -> Self {
        Self { groups: groups.into_iter().collect(), ..self }
    }

    /// Sets the permission bits that new files and directories do not get, except below a default ACL.
    #[must_use]
    pub fn umask(self, umask: u32) -> Self {
        Self { umask: umask & 0o777, ..self }
    }

    pub(crate) fn is_root(&self) -> bool {
        self.is_privileged
    }

    fn is_member(&self, gid: u32) -> bool {
        self.gid == gid || self.groups.contains(&gid)
    }

    /// Whether the user may have setgid on a file of this group.
    pub(crate) fn may_set_gid(&self, gid: u32) -> bool {
        self.is_root() || self.is_member(gid)
    }

    pub(crate) fn owns(&self, attr: &Attr) -> bool {
        self.is_root() || self.uid == attr.uid
    }

    /// Whether an access ACL of the inode would count for this user.
    pub(crate) fn needs_acl(&self, attr: &Attr) -> bool {
        !self.owns(attr) && attr.mode & 0o070 != 0
    }

    /// Whether the user has all of `wanted`. `acl` is the inode's access ACL, if that [counts](Self::needs_acl).
    pub(crate) fn permits(&self, attr: &Attr, acl: Option<&Acl>, wanted: u32) -> bool {
        let granted = match acl {
            _ if self.is_root() => wanted,
            _ if self.uid == attr.uid => attr.mode >> 6,
            Some(acl) => return acl.grants(self.uid, |gid| self.is_member(gid), attr.gid, wanted),
            None if self.is_member(attr.gid) => attr.mode >> 3,
            None => attr.mode,
        };
        granted & wanted == wanted
    }

    /// In a sticky directory only its owner and the entry's may remove or replace the entry.
    /// Returns whether the right depends on the entry's owner.
    pub(crate) fn check_sticky(&self, directory: &Attr, entry: Option<&Attr>) -> Result<bool, Errno> {
        let applies = directory.mode & libc::S_ISVTX != 0 && !self.owns(directory);
        if applies && entry.is_some_and(|entry| !self.owns(entry)) { Err(Errno::EPERM) } else { Ok(applies) }
    }

    /// The mode of a new file. It would get the group of a setgid directory, which the user must not run programs as.
    pub(crate) fn file_mode(&self, directory: &Attr, mode: u32) -> u32 {
        let runs_as_group = mode & (libc::S_ISGID | libc::S_IXGRP) == libc::S_ISGID | libc::S_IXGRP;
        let is_foreign = directory.mode & libc::S_ISGID != 0 && !self.may_set_gid(directory.gid);
        if runs_as_group && is_foreign { mode & !libc::S_ISGID } else { mode }
    }

    /// Checks chown, chmod and utimensat, and adds their side effects. Returns whether write permission is needed too.
    pub(crate) fn prepare(&self, attr: &Attr, change: &mut SetAttr) -> Result<bool, Errno> {
        let is_owner = self.uid == attr.uid;
        let may_give = change.uid.is_none_or(|uid| is_owner && uid == attr.uid)
            && change.gid.is_none_or(|gid| is_owner && (gid == attr.gid || self.is_member(gid)));
        let is_touch = (change.atime, change.mtime) == (Some(SetTime::Now), Some(SetTime::Now));
        let sets_times = change.atime.or(change.mtime).is_some();
        if !(self.is_root() || may_give)
            || (!self.owns(attr) && (change.mode.is_some() || (sets_times && !is_touch)))
        {
            return Err(Errno::EPERM);
        }
        if !self.may_set_gid(change.gid.unwrap_or(attr.gid)) {
            change.mode = change.mode.map(|mode| mode & !libc::S_ISGID);
        }
        // A mode that is set in the same call counts as set afterwards.
        change.kill_privileges = change.uid.or(change.gid).is_some() && change.mode.is_none();
        Ok(is_touch && !self.owns(attr))
    }

    /// Checks an access to an extended attribute, by its namespace.
    pub(crate) fn xattr_rule(&self, attr: &Attr, name: &[u8], writes: bool) -> Result<XattrRule, Errno> {
        let granted_if = |is_granted: bool| match (is_granted, writes) {
            (true, _) => Ok(XattrRule::Granted),
            (false, true) => Err(Errno::EPERM),
            (false, false) => Err(Errno::ENODATA),
        };
        let is_guarded =
            attr.kind == FileKind::Directory && attr.mode & libc::S_ISVTX != 0 && !self.owns(attr);
        match name {
            [] => Err(Errno::ERANGE),
            _ if is_acl(name) => granted_if(!writes || self.owns(attr)),
            _ if name.starts_with(b"trusted.") => granted_if(self.is_root()),
            _ if name.starts_with(b"security.") => granted_if(!writes || self.is_root()),
            _ if name.starts_with(b"system.") => Ok(XattrRule::Granted),
            _ if !name.starts_with(b"user.") => Ok(XattrRule::ByPermissions),
            _ if !matches!(attr.kind, FileKind::File | FileKind::Directory) || (writes && is_guarded) => {
                granted_if(false)
            }
            _ => Ok(XattrRule::ByPermissions),
        }
    }
}

/// The machine's rules against traps in shared directories, which a mount's kernel would apply: the sysctls `protected_*`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Policy {
    hardlinks: bool,
    symlinks: bool,
    regular: u32,
}

impl Policy {
    /// Debian's values stand in for those that cannot be read.
    pub(crate) fn of_machine() -> Self {
        let is_on = |what| os::protection_level(what) != Some(0);
        Self {
            hardlinks: is_on("hardlinks"),
            symlinks: is_on("symlinks"),
            regular: os::protection_level("regular").unwrap_or(2),
        }
    }

    /// Checks a new link to a file. Returns whether the user needs read and write permission for it.
    pub(crate) fn check_link(self, who: &Credentials, source: &Attr) -> Result<bool, Errno> {
        let runs_as_group = source.mode & (libc::S_ISGID | libc::S_IXGRP) == libc::S_ISGID | libc::S_IXGRP;
        match self.hardlinks && !who.owns(source) {
            true if source.kind != FileKind::File || source.mode & libc::S_ISUID != 0 || runs_as_group => {
                Err(Errno::EPERM)
            }
            is_protected => Ok(is_protected),
        }
    }

    /// Checks following a symbolic link at the end of a path.
    pub(crate) fn check_follow(self, who: &Credentials, directory: &Attr, link: &Attr) -> Result<(), Errno> {
        if self.symlinks && is_planted(who, directory, link, 0o002) { Err(Errno::EACCES) } else { Ok(()) }
    }

    /// Checks `O_CREAT` on a name that exists.
    pub(crate) fn check_create(self, who: &Credentials, directory: &Attr, file: &Attr) -> Result<(), Errno> {
        let writers = match file.kind {
            FileKind::File => [0, 0o002, 0o022][self.regular.min(2) as usize],
            FileKind::Directory => 0,
            _ => 0o002,
        };
        if is_planted(who, directory, file, writers) { Err(Errno::EACCES) } else { Ok(()) }
    }
}

/// Whether another user may have put the entry into a sticky directory that has one of the permission bits `writers`.
fn is_planted(who: &Credentials, directory: &Attr, entry: &Attr, writers: u32) -> bool {
    directory.mode & libc::S_ISVTX != 0
        && directory.mode & writers != 0
        && ![who.uid, directory.uid].contains(&entry.uid)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::testing::attr;

    #[test]
    fn the_protections_refuse_what_another_user_has_planted() {
        let (strict, victim) =
            (Policy { hardlinks: true, symlinks: true, regular: 2 }, Credentials::new(5, 5));
        let shared = |mode| Attr { kind: FileKind::Directory, mode, ..attr(1, 0) };
        let (planted, own) = (Attr { uid: 6, ..attr(2, 0) }, Attr { uid: 5, ..attr(2, 0) });
        assert_eq!(strict.check_follow(&victim, &shared(0o1777), &planted), Err(Errno::EACCES));
        assert_eq!(strict.check_follow(&victim, &shared(0o1775), &planted), Ok(()));
        assert_eq!(strict.check_create(&victim, &shared(0o1775), &planted), Err(Errno::EACCES));
        assert_eq!(strict.check_create(&victim, &shared(0o0777), &planted), Ok(()));
        assert_eq!(strict.check_create(&victim, &shared(0o1777), &own), Ok(()));
        assert_eq!(Policy::default().check_create(&victim, &shared(0o1777), &planted), Ok(()));
        assert_eq!([&planted, &own].map(|file| strict.check_link(&victim, file)), [Ok(true), Ok(false)]);
        assert_eq!(strict.check_link(&victim, &Attr { mode: 0o4666, ..planted }), Err(Errno::EPERM));
    }
}
