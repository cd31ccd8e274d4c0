//! The calls, and how a seed chooses them.

use cluster_tests::workload::below;
use fs_client::client::{Rename, SetXattr};
use rand_chacha::ChaCha8Rng;

/// Open files, and open directories.
pub(super) const SLOTS: usize = 3;
/// Times that a call sets are before this second, and those of the clock after it.
pub(super) const SET_TIMES_END: u64 = 1_000_000;

#[derive(Clone, Copy, Debug)]
pub(super) struct User {
    pub(super) uid: u32,
    pub(super) gid: u32,
    pub(super) groups: &'static [u32],
    pub(super) umask: u32,
}

const USERS: [User; 4] = [
    User { uid: 0, gid: 0, groups: &[], umask: 0 },
    User { uid: 11, gid: 21, groups: &[], umask: 0o002 },
    User { uid: 12, gid: 22, groups: &[21], umask: 0 },
    User { uid: 13, gid: 23, groups: &[22, 24], umask: 0o027 },
];

#[derive(Debug)]
pub(super) struct Step {
    pub(super) user: User,
    /// The open directory that paths are relative to. Without one it is the root.
    pub(super) base: Option<usize>,
    pub(super) call: Call,
}

#[derive(Debug)]
pub(super) enum Call {
    Open {
        slot: usize,
        path: String,
        flags: i32,
        mode: u32,
    },
    OpenUnnamed {
        slot: usize,
        path: String,
        mode: u32,
    },
    OpenDirectory {
        slot: usize,
        path: String,
    },
    Mkdir(String, u32),
    Symlink {
        target: String,
        path: String,
    },
    ReadLink(String),
    Link(String, String),
    Rename(String, String, Rename),
    Unlink(String),
    Rmdir(String),
    List(String),
    Stat {
        path: String,
        follows: bool,
    },
    Chmod(String, u32),
    Chown {
        path: String,
        uid: Option<u32>,
        gid: Option<u32>,
        follows: bool,
    },
    /// Without a second it sets the present.
    SetTimes(String, Option<u64>),
    GetXattr(String, &'static str),
    SetXattr(String, &'static str, Vec<u8>, SetXattr),
    RemoveXattr(String, &'static str),
    ListXattrs(String),
    // These are made by the user who has opened the file.
    Read {
        slot: usize,
        offset: u64,
        length: usize,
    },
    Write {
        slot: usize,
        offset: Option<u64>,
        length: usize,
        byte: u8,
    },
    Truncate {
        slot: usize,
        size: u64,
    },
    Punch {
        slot: usize,
        offset: u64,
        length: u64,
    },
    Copy {
        slot: usize,
        offset: u64,
        from: usize,
        length: u64,
    },
    Fstat {
        slot: usize,
    },
    /// By root, who needs no `/proc` for it.
    LinkOpen {
        slot: usize,
        path: String,
    },
}

impl Call {
    /// The path that exists once the call has succeeded, if it may have created one.
    pub(super) fn created(&self) -> Option<&str> {
        match self {
            Self::Open { path, .. }
            | Self::Mkdir(path, _)
            | Self::Symlink { path, .. }
            | Self::Link(_, path)
            | Self::Rename(_, path, _) => Some(path.trim_matches('/')),
            _ => None,
        }
    }
}

/// With the paths that were created last, of which many still exist.
struct Dice<'a>(&'a mut ChaCha8Rng, &'a [String]);

impl Dice<'_> {
    fn below(&mut self, limit: u64) -> u64 {
        below(self.0, limit)
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize]
    }

    fn slot(&mut self) -> usize {
        self.below(SLOTS as u64) as usize
    }

    fn path(&mut self) -> String {
        let name = |dice: &mut Self| match dice.below(100) {
            0..3 => ".".to_owned(),
            3..8 => "..".to_owned(),
            8 => "x".repeat(256),
            _ => dice.pick(&["a", "b", "c", "d", "e"]).to_owned(),
        };
        let index = self.below(self.1.len() as u64 * 4 / 3 + 1) as usize;
        let known = self.1.get(index).cloned();
        let count = if known.is_some() { self.pick(&[0, 0, 0, 1, 1]) } else { self.pick(&[1, 1, 1, 2]) };
        let names: Vec<String> = known.into_iter().chain((0..count).map(|_| name(self))).collect();
        match self.below(100) {
            0 => self.pick(&["", "/"]).to_owned(),
            1..7 => names.join("/") + "/",
            7..25 => format!("/{}", names.join("/")),
            _ => names.join("/"),
        }
    }

    /// Setgid comes with the group's execute bit. Without it, kernels since 6.2 clear setgid in more cases than the servers do.
    fn mode(&mut self) -> u32 {
        self.pick(&[
            0o777, 0o777, 0o777, 0o775, 0o755, 0o666, 0o644, 0o770, 0o711, 0o700, 0o333, 0o1777, 0o1775,
            0o2777, 0o4777, 0o6755, 0,
        ])
    }

    /// Inline, or beyond that.
    fn offset(&mut self) -> u64 {
        let limit = self.pick(&[50, 50, 5_000, 40_000]);
        self.below(limit)
    }

    fn flags(&mut self) -> i32 {
        let access = self.pick(&[libc::O_RDONLY, libc::O_WRONLY, libc::O_RDWR, libc::O_RDWR]);
        let creation = self.pick(&[0, libc::O_CREAT, libc::O_CREAT, libc::O_CREAT | libc::O_EXCL]);
        let truncation = if access == libc::O_RDONLY { 0 } else { self.pick(&[0, 0, 0, libc::O_TRUNC]) };
        access | creation | truncation | self.pick(&[0, 0, 0, libc::O_NOFOLLOW])
    }

    fn xattr(&mut self) -> &'static str {
        self.pick(&[
            "user.a",
            "user.a",
            "user.b",
            "trusted.a",
            "security.a",
            "system.posix_acl_access",
            "system.posix_acl_default",
        ])
    }

    /// Its mask keeps the execute bit, for the reason given at [`mode`](Self::mode).
    fn acl(&mut self) -> Vec<u8> {
        let (user, group) = (self.pick(&USERS).uid, self.pick(&[21, 22, 24]));
        let mut value = 2_u32.to_le_bytes().to_vec();
        for (tag, id) in
            [(1_u16, u32::MAX), (2, user), (4, u32::MAX), (8, group), (0x10, u32::MAX), (0x20, u32::MAX)]
        {
            let permissions = self.pick(&[7_u16, 7, 7, 6, 5, 3, 1, 0]) | u16::from(tag == 0x10);
            value.extend(
                tag.to_le_bytes().into_iter().chain(permissions.to_le_bytes()).chain(id.to_le_bytes()),
            );
        }
        value
    }

    fn call(&mut self) -> Call {
        let (slot, path) = (self.slot(), self.path());
        match self.below(100) {
            0..12 => Call::Open { slot, path, flags: self.flags(), mode: self.mode() },
            12 => Call::OpenUnnamed { slot, path, mode: self.mode() },
            13..16 => Call::OpenDirectory { slot, path },
            16..24 => Call::Mkdir(path, self.mode()),
            24..27 => Call::Symlink { target: self.path(), path },
            27 => Call::ReadLink(path),
            28..31 => Call::Link(path, self.path()),
            31..41 => {
                let mut paths = [path, self.path()];
                // Kernels differ in whether a slash after a file, or a move into itself, is refused first.
                if paths.iter().any(|path| path.trim_end_matches('/').contains('/')) {
                    paths = paths.map(|path| path.trim_end_matches('/').to_owned());
                }
                let [from, to] = paths;
                Call::Rename(
                    from,
                    to,
                    self.pick(&[Rename::Replace, Rename::Replace, Rename::NoReplace, Rename::Exchange]),
                )
            }
            41..46 => Call::Unlink(path),
            46..49 => Call::Rmdir(path),
            49..52 => Call::List(path),
            52..60 => Call::Stat { path, follows: self.pick(&[true, false]) },
            60..65 => Call::Chmod(path, self.mode()),
            65..69 => {
                let (uid, gid) = (self.pick(&USERS).uid, self.pick(&[0, 21, 22, 23, 24]));
                let (uid, gid) = self.pick(&[(Some(uid), None), (None, Some(gid)), (Some(uid), Some(gid))]);
                Call::Chown { path, uid, gid, follows: self.pick(&[true, false]) }
            }
            69..72 => Call::SetTimes(
                path,
                Some(self.below(2 * SET_TIMES_END)).filter(|second| *second < SET_TIMES_END),
            ),
            72..75 => Call::GetXattr(path, self.xattr()),
            75..82 => match self.xattr() {
                name if name.starts_with("system.") => {
                    Call::SetXattr(path, name, self.acl(), SetXattr::Either)
                }
                name => Call::SetXattr(
                    path,
                    name,
                    vec![self.below(256) as u8],
                    self.pick(&[SetXattr::Either, SetXattr::Either, SetXattr::Create, SetXattr::Replace]),
                ),
            },
            82 => Call::RemoveXattr(path, self.xattr()),
            83 => Call::ListXattrs(path),
            84..88 => Call::Read { slot, offset: self.offset(), length: self.offset() as usize },
            88..93 => {
                let offset = self.offset();
                let offset = (self.below(3) > 0).then_some(offset);
                Call::Write {
                    slot,
                    offset,
                    length: 1 + self.offset() as usize,
                    byte: 1 + self.below(255) as u8,
                }
            }
            93 => Call::Truncate { slot, size: self.offset() },
            94 => Call::Punch { slot, offset: self.offset(), length: 1 + self.offset() },
            95..97 => Call::Copy { slot, offset: self.offset(), from: self.slot(), length: self.offset() },
            97..99 => Call::Fstat { slot },
            _ => Call::LinkOpen { slot, path },
        }
    }
}

/// The call with this number on a tree. The first one opens the root to every user.
pub(super) fn choose(rng: &mut ChaCha8Rng, created: &[String], number: usize) -> Step {
    let mut dice = Dice(rng, &created[created.len().saturating_sub(12)..]);
    if number == 0 {
        return Step {
            user: USERS[0],
            base: None,
            call: Call::Chmod("/".to_owned(), dice.pick(&[0o777, 0o1777, 0o2777])),
        };
    }
    let (call, slot) = (dice.call(), dice.slot());
    let base = (dice.below(4) == 0).then_some(slot);
    Step {
        user: if matches!(call, Call::LinkOpen { .. }) { USERS[0] } else { dice.pick(&USERS) },
        base,
        call,
    }
}

/// What a `stat` shows. A directory's size differs, and so does the present on two clocks.
pub(super) fn described(
    kind: char,
    permissions: u32,
    (uid, gid): (u32, u32),
    (links, size): (u64, u64),
    modified: u64,
) -> String {
    let (size, modified) =
        ((kind != 'd').then_some(size), Some(modified).filter(|second| *second < SET_TIMES_END));
    format!("{kind} {permissions:o} {uid}:{gid}, {links} links, size {size:?}, time {modified:?}")
}

/// The length and the checksum of bytes that were read.
pub(super) fn digest(bytes: &[u8]) -> String {
    format!("{} bytes, {:08x}", bytes.len(), protocol::crc32c::crc32c(bytes))
}
