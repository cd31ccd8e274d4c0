//! What an administrator does for the mounts: sets a quota, switches the trash on and empties it, evicts sessions.

use std::cell::Cell;
use std::rc::Rc;

use bytes::Bytes;
use metadata_server::state::key;
use metadata_server::state::layers::View;
use protocol::call::{Reply, Request};
use protocol::meta::{MetaReply, MetaRequest, NewNode, ReadOp, WriteOp, XattrMode};
use protocol::posix_acl::DEFAULT_XATTR;
use protocol::quota::{Limits, LimitsChange};
use protocol::trash::{self, Action};
use protocol::{EntryName, Errno, FileKind, InodeId, SessionId, settings};

use super::invariant::Invariant;
use super::syscalls::Path;
use super::workloads::{Phase, quota};
use crate::sim::console::Console;
use crate::sim::world::World;

fn in_trash(action: Action) -> Request {
    Request::Trash(trash::Request { user: Default::default(), action })
}

/// `u::rwx,u:7:rwx,g::r-x,m::rwx,o::--x`
fn default_acl() -> Vec<u8> {
    let entries: [(u16, u16, u32); 5] = [(1, 7, !0), (2, 7, 7), (4, 5, !0), (0x10, 7, !0), (0x20, 1, !0)];
    let entries = entries
        .map(|(tag, bits, id)| [&tag.to_le_bytes()[..], &bits.to_le_bytes(), &id.to_le_bytes()].concat());
    [2u32.to_le_bytes().to_vec(), entries.concat()].concat()
}

impl World {
    /// Whatever mounts have deferred and lost, the committed tree fits into its quota.
    pub(super) fn check_quota(&self) -> Result<(), String> {
        let Some(leader) = self.leader().and_then(|leader| self.servers[&leader].running.as_ref()) else {
            return Ok(());
        };
        let rows = leader.core.machine().committed().scan(&[key::QUOTA], &[key::QUOTA + 1], usize::MAX);
        for (_, row) in rows.map_err(|error| error.to_string())? {
            let (limits, (bytes, reserved, files, directories)): (Limits, (i128, i128, i64, i64)) =
                postcard::from_bytes(&row).map_err(|error| error.to_string())?;
            let exceeds = |limit: Option<u64>, used: i128| limit.is_some_and(|limit| used > limit.into());
            if exceeds(limits.bytes, bytes + reserved) || exceeds(limits.inodes, (files + directories).into())
            {
                return Err(
                    Invariant::QuotasHold.violated(&format!("{bytes} bytes and {files} files are committed"))
                );
            }
        }
        Ok(())
    }

    /// Makes the directory with the quota, and with a default ACL.
    pub(crate) fn limit_a_directory(&mut self) -> Result<(), String> {
        let name = EntryName::new(quota::DIRECTORY).map_err(|error| error.to_string())?;
        self.at_console("no quota was set", |world, console| {
            let node = NewNode {
                kind: FileKind::Directory,
                mode: 0o777,
                uid: 0,
                gid: 0,
                rdev: 0,
                target: Vec::new(),
            };
            let op = WriteOp::Create { parent: InodeId::ROOT, name: name.clone(), node, handle: None };
            console.call(world, Request::Meta(MetaRequest::Write { sequence: 1, low_water: 0, op }))?;
            let lookup = MetaRequest::Read(ReadOp::Lookup { parent: InodeId::ROOT, name: name.clone() });
            let Some(Reply::Meta(MetaReply::Entry(directory))) =
                console.call(world, Request::Meta(lookup))?
            else {
                return Ok(false);
            };
            let (name, value, mode) = (DEFAULT_XATTR.to_vec(), default_acl(), XattrMode::Either);
            let op = WriteOp::Setxattr { inode: directory.inode, name, value, mode };
            if console
                .call(world, Request::Meta(MetaRequest::Write { sequence: 2, low_water: 0, op }))?
                .is_none()
            {
                return Ok(false);
            }
            let limits = LimitsChange::new(Some(Some(quota::BYTES_MAX)), Some(Some(quota::INODES_MAX)));
            Ok(console
                .call(world, Request::Quota(protocol::quota::Request::Set(directory.inode, limits)))?
                .is_some())
        })
    }

    /// Switches the trash on for some rounds, at times with a short retention or a small limit.
    pub(crate) fn choose_trash(&mut self) -> Result<(), String> {
        let choices =
            [("off", "off"), ("off", "off"), ("1d", "off"), ("1d", "off"), ("3s", "off"), ("1d", "1K")];
        let (retention, limit) = self.rng.pick(&choices);
        // It is emptied before data servers have healed, and a listing would wait for the writes that mounts have buffered.
        self.mounts.has_trash = retention != "off" && self.shape.losses.is_none();
        if !self.mounts.has_trash {
            return Ok(());
        }
        self.configure(&[(settings::TRASH, retention), (settings::TRASH_LIMIT, limit)])?;
        self.mounts.keeps_removals = (retention, limit) == ("1d", "off");
        Ok(())
    }

    /// Where there are contents, mounts can be stuck. In half of those worlds they are evicted soon.
    pub(crate) fn choose_recall_timeout(&mut self) -> Result<(), String> {
        if self.shape.losses.is_none() || self.rng.chance(500) {
            return Ok(());
        }
        self.configure(&[(settings::RECALL_TIMEOUT, "4s")])
    }

    fn configure(&mut self, values: &[(&str, &str)]) -> Result<(), String> {
        self.at_console("a setting is not changed", |world, console| {
            for (name, value) in values {
                let request =
                    Request::Configure { name: (*name).to_owned(), value: Some((*value).to_owned()) };
                if console.call(world, request)?.is_none() {
                    return Ok(false);
                }
            }
            Ok(true)
        })
    }

    /// Switches the trash off and empties it, so that whatever has no name must go.
    pub(crate) fn close_trash(&mut self) -> Result<(), String> {
        if !std::mem::take(&mut self.mounts.has_trash) {
            return Ok(());
        }
        if std::mem::take(&mut self.mounts.keeps_removals) {
            self.demand_trashed_file()?;
        }
        self.configure(&[(settings::TRASH, "off")])?;
        // A listing waits for what mounts have deferred, and the console keeps no place in a queue.
        self.mounts.forced_phase = Some(Phase::Idle);
        self.at_console("the trash is not emptied", purge)?;
        self.mounts.forced_phase = None;
        Ok(())
    }

    fn demand_trashed_file(&mut self) -> Result<(), String> {
        let (mount, inode) = (self.rng.pick(&self.mount_ids()), Rc::new(Cell::new(None)));
        let removed = inode.clone();
        self.wait_for_mounts("a mount does not run", |mounts| mounts.hosts[&mount].runs())?;
        self.run_program(mount, async move |process| -> Result<(), Errno> {
            let (kernel, caller, losses) = (&process.kernel, process.caller, process.status.losses());
            let path =
                Path { directory: format!("trash-{}", process.env.fresh_value()), name: "file".to_owned() };
            kernel.mkdir(caller, &path.directory).await?;
            let file = kernel.create(caller, &path, 0o644).await?;
            let (number, written) = (
                file.last_stat().inode,
                kernel.write(caller, &file, None, Bytes::from_static(b"kept")).await,
            );
            kernel.close(caller, file).await;
            let unlinked = written.and(kernel.unlink(caller, &path).await);
            if !process.status.refuses_name(unlinked) {
                unlinked.and(kernel.fsync_directory(caller, &path.directory).await)?;
                removed.set((process.status.losses() == losses).then_some(InodeId(number)));
            }
            Ok(())
        })?;
        let leader = self.leader().and_then(|leader| self.servers[&leader].running.as_ref());
        let Some((inode, leader)) = inode.get().zip(leader) else { return Ok(()) };
        self.mounts.env.exercise(Invariant::RemovalsReachTheTrash, true);
        match leader.core.machine().proposed().get(&key::trashed(inode)) {
            Ok(Some(_)) => Ok(()),
            found => {
                Err(Invariant::RemovalsReachTheTrash.violated(&format!("for {inode} there is {found:?}")))
            }
        }
    }

    /// Now and then evicts a session that a mount has left behind, which would stay for a day, or that of a mount which is
    /// cut off and trusts no lease any more.
    pub(super) fn evict_some(&mut self) -> Result<(), String> {
        let env = self.mounts.env.clone();
        for id in self.mount_ids() {
            let status = self.host(id).status.clone();
            let is_left = |session: &&SessionId| !env.history.borrow().ended.contains_key(session);
            let left = status.lost.borrow().iter().find(is_left).copied();
            if let Some(session) = left.filter(|_| self.rng.chance(if self.is_chaos { 100 } else { 500 })) {
                self.evict(session)?;
            }
            let is_away = self.ids().into_iter().all(|server| !self.network.reaches(id, server));
            let is_due = self.is_chaos && is_away && status.is_past_horizon(&env) && self.rng.chance(150);
            if let Some(session) = status.session.get().filter(|_| is_due) {
                env.counts.borrow_mut().evictions += 1;
                self.evict(session)?;
            }
        }
        Ok(())
    }
}

/// Returns whether the trash is empty.
fn purge(world: &mut World, console: &Console) -> Result<bool, String> {
    loop {
        let list = in_trash(Action::List { path: b"/".to_vec(), after: 0 });
        let Some(Reply::Trash(trash::Reply::Entries(entries, _))) = console.call(world, list)? else {
            return Ok(false);
        };
        let ids: Vec<u64> = entries.iter().map(|entry| entry.id).take(trash::PURGE_MAX).collect();
        if ids.is_empty() {
            return Ok(true);
        }
        let purged = console.call(world, in_trash(Action::Purge(ids)))?;
        if !matches!(purged, Some(Reply::Trash(trash::Reply::Purged { postponed, .. })) if postponed.is_empty())
        {
            return Ok(false);
        }
    }
}
