//! Answers about snapshots, within the client's scope.

use super::say;
use crate::replica::ClientId;
use crate::state::{Dentry, View, key, load};
use crate::tree::files::read::{directory, inode};
use crate::tree::files::{self, ReadError};
use crate::tree::guard::{self, Basis, Guard, READ, SEARCH, Verdict, is_allowed};
use crate::tree::leases::Subjects;
use crate::tree::pipeline::{Query, Sender};
use crate::tree::snapshot::at::At;
use crate::tree::snapshot::read::{self, Shown};
use crate::tree::snapshot::{compare, gates, mirrors};
use crate::tree::{Context, Flow, description};
use protocol::meta::{DirEntry, MetaError};
use protocol::snapshot::{DESCRIBED_MAX, Page, Reply, Request};
use protocol::{Errno, InodeId};

/// Snapshots that one answer about a `.snap` looks at.
const SHOWN_MAX: usize = 64;

/// A directory as a snapshot has it. `None` unless that is ready, and the client may see it.
fn enter<'a>(
    state: &'a dyn View,
    guard: Option<&Guard<'_>>,
    snapshot: u64,
    directory: InodeId,
) -> Result<Option<(At<'a>, protocol::Attr)>, ReadError> {
    let Some(at) = At::new(state, snapshot)? else { return Ok(None) };
    if let Some(guard) = guard
        && !is_allowed(guard.in_snapshot(&at, |guard| guard.check(directory, 0)))?
    {
        return Ok(None);
    }
    let attr = gates::narrow(state, &at, inode(&at, directory)?.attr)?;
    Ok(Some((at, attr)))
}

/// Answers a request whose rights are checked. `guard` hides what a client with a scope must not see listed.
fn reply(
    state: &dyn View,
    guard: Option<&Guard<'_>>,
    request: &Request,
    now: i64,
) -> Result<Reply, ReadError> {
    let is_inside =
        |directory| guard.map_or(Ok(true), |guard| is_allowed(guard.check(directory, 0))).unwrap_or(false);
    Ok(match request {
        Request::List { after } => {
            let mut page = read::list(state, *after)?;
            page.items.retain(|snapshot| is_inside(snapshot.directory));
            Reply::Snapshots(page)
        }
        Request::Schedules { after } => {
            let mut page = read::schedules(state, *after, now)?;
            page.items.retain(|schedule| is_inside(schedule.directory));
            Reply::Schedules(page)
        }
        Request::Locate { parent, name } => {
            let entry: Dentry = load(state, &key::dentry(*parent, name))?.ok_or(Errno::ENOENT)?;
            if entry.kind != protocol::FileKind::Directory {
                return Err(Errno::ENOTDIR.into());
            }
            Reply::Located(entry.inode)
        }
        Request::Covering { directory, after } => {
            let (shown, mut items) = (Shown::new(state, *directory)?, Vec::new());
            let ids: Vec<_> =
                shown.snapshots.keys().filter(|id| *id > after).take(SHOWN_MAX).copied().collect();
            for id in &ids {
                if let Some((at, attr)) = enter(state, guard, *id, *directory)? {
                    items.push(DirEntry { name: shown.name_of(&at)?, cookie: *id, attr });
                }
            }
            Reply::Entries(Page::new(items, ids.get(SHOWN_MAX - 1).copied()))
        }
        Request::Find { directory: id, name } => {
            directory(state, *id)?;
            let shown = Shown::new(state, *id)?;
            let ids: Vec<_> = match name {
                Some(name) => shown.find(name)?.into_iter().collect(),
                None => shown.snapshots.keys().rev().take(SHOWN_MAX).copied().collect(),
            };
            let first = ids.into_iter().find_map(|snapshot| enter(state, guard, snapshot, *id).transpose());
            first.ok_or(Errno::ENOENT)?.map(|(at, attr)| Reply::Found(at.id, attr))?
        }
        Request::Enter { snapshot, directory } => {
            Reply::Found(*snapshot, enter(state, guard, *snapshot, *directory)?.ok_or(Errno::ESTALE)?.1)
        }
        Request::Mirrors { after } => Reply::Mirrors(mirrors::page(state, after, now)?),
        Request::Confirm(snapshot) => read::at(state, *snapshot).map(|_| Reply::Done)?,
        Request::Read { snapshot, op } => Reply::Read(Box::new(read::one(&read::at(state, *snapshot)?, op)?)),
        Request::Entries { snapshot, directory, after } => {
            Reply::Entries(read::entries(&read::at(state, *snapshot)?, *directory, *after)?)
        }
        Request::Changes { between, after } => Reply::Inodes(compare::changes(state, *between, *after)?),
        Request::ChangedEntries { between, directory, after } => {
            Reply::ChangedEntries(compare::changed_entries(state, *between, *directory, after.as_ref())?)
        }
        Request::Describe { snapshot, inodes } if inodes.len() <= DESCRIBED_MAX => {
            let at = read::at(state, *snapshot)?;
            Reply::Described(
                inodes.iter().map(|id| read::describe(state, &at, *id)).collect::<Result<_, _>>()?,
            )
        }
        Request::Properties { snapshot, inode: id } => {
            let at = read::at(state, *snapshot)?;
            Reply::Properties(description::of(state, &at, &inode(&at, *id)?)?, at.has_all_tables()?)
        }
        Request::Usage { between, after } => Reply::Usage(compare::usage(state, *between, *after)?),
        _ => return Err(Errno::EINVAL.into()),
    })
}

fn check(state: &dyn View, guard: &Guard<'_>, request: &Request) -> Verdict {
    // One that is gone is refused by the read itself.
    let within = |snapshot, check: &dyn Fn(&Guard<'_>) -> Verdict| {
        At::new(state, snapshot)?.map_or(Ok(()), |at| guard.in_snapshot(&at, check))
    };
    match request {
        Request::Covering { directory, .. } | Request::Find { directory, .. } => {
            guard.check(*directory, SEARCH)
        }
        Request::Read { snapshot, op } if read::is_about_one(op) => {
            within(*snapshot, &|guard| guard.read(op))
        }
        Request::Enter { snapshot, directory } => within(*snapshot, &|guard| guard.check(*directory, 0)),
        Request::Entries { snapshot, directory, .. } => {
            within(*snapshot, &|guard| guard.check(*directory, READ | SEARCH))
        }
        _ => Ok(()),
    }
}

impl Query for Request {
    fn guard(&self, guard: &Guard<'_>) -> Verdict {
        check(guard.state(), guard, self)
    }

    fn subjects(&self) -> Subjects<'_> {
        Subjects::default()
    }

    fn answer(self, cx: &mut Context<'_>, sender: Sender) -> Flow {
        read_snapshot(cx, sender.client, &self)
    }
}

/// Once a read of committed state is linearizable.
fn read_snapshot(cx: &mut Context<'_>, client: ClientId, request: &Request) -> Flow {
    let now = cx.replica.machine.time(cx.now.wall).seconds;
    let guarded = guard::enforce(cx, client, Basis::Committed, |guard| {
        Ok(reply(guard.state(), Some(guard), request, now))
    })?;
    let mut reply =
        match guarded.unwrap_or_else(|| reply(&cx.replica.machine.committed(), None, request, now)) {
            Ok(reply) => reply,
            Err(error) => return Err(files::refuse_read(cx, error)),
        };
    add_tickets(cx, client, request, &mut reply)?;
    say(reply)
}

pub(crate) fn snapshot_overview(cx: &mut Context<'_>) -> Result<protocol::monitor::Snapshots, MetaError> {
    let found = read::overview(&cx.replica.machine.committed(), cx.replica.machine.time(cx.now.wall).seconds);
    found.map_err(|error| files::refuse_read(cx, error))
}

/// Whoever is shown where a snapshot has a file's bytes may ask data servers for them.
fn add_tickets(
    cx: &mut Context<'_>,
    client: ClientId,
    request: &Request,
    reply: &mut Reply,
) -> Result<(), MetaError> {
    let views: Vec<_> = match (request, reply) {
        (Request::Read { snapshot, .. }, Reply::Read(read)) => {
            read.view_mut().map(|view| (*snapshot, view)).into_iter().collect()
        }
        (_, Reply::Usage(page)) => page
            .items
            .iter_mut()
            .filter_map(|freed| freed.saved.as_mut())
            .map(|(snapshot, view, _)| (*snapshot, view))
            .collect(),
        _ => return Ok(()),
    };
    let holder = cx.replica.clients.get(&client).ok_or(MetaError::NotAttached)?.peer.fingerprint;
    if let Some(key) = cx.replica.ticket_key()? {
        views.into_iter().for_each(|(snapshot, view)| {
            view.ticket = key.snapshot_ticket(&holder, view.attr.inode, snapshot)
        });
    }
    Ok(())
}
