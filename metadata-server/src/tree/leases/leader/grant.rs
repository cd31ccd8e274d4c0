//! Granting, renewing and releasing read leases.

use super::HOLD_BACK;
use super::behind::{Subjects, check_change, check_creation, check_read, write_behind_holder};
use super::effects::Effects;
use super::recall::{
    ASSUMED_HANDLE, check_turn, queue_or_leave, recall_writers, wake_after_proposals, wake_readers,
};
use super::scarcity::spare_space;
use super::withholding::CONTENDED_MS;
use crate::replica::{ClientId, Next, Pace, confirm, settle};
use crate::state::{Dentry, Inode, Patience, StoreError, View, key, load};
use crate::tree::files::{self, ReadError, flags, read};
use crate::tree::guard::{self, Basis};
use crate::tree::leases::prep::writers;
use crate::tree::pipeline::{self, Growth, Sender};
use crate::tree::snapshot::Origin;
use crate::tree::{Context, Flow, Step, sessions};
use protocol::call::{QueueTicket, Reply};
use protocol::handle::Purpose;
use protocol::lease::{
    Fetch, Fetched, HORIZON_MS, Item, Parts, Recall, Release, Renewed, SESSION_LEASES_MAX, Stamp, Update,
};
use protocol::meta::{MetaError, MetaReply, Push};
use protocol::{EntryName, Errno, FileKind, InodeId, Layout, SessionId};

/// A page of entries ends when its views have this many inline bytes.
const PAGE_BYTES_MAX: usize = 512 << 10;
/// Larger inline files come without their view: the page has to fit a frame.
const PAGE_VIEW_BYTES_MAX: u64 = 64 << 10;
/// Most handles that one release registers.
const OPEN_MAX: usize = 65_536;

/// A fetch on its way.
#[derive(Debug)]
struct Fetching {
    fetch: Fetch,
    ticket: Option<QueueTicket>,
    /// It has waited for the proposals that were under way when it arrived.
    is_settled: bool,
}

/// The receiver of the grants in one reply.
#[derive(Clone, Copy)]
pub(super) struct Grantee {
    session: SessionId,
    pub(super) stamp: Stamp,
    /// What it can be granted at all.
    parts: Parts,
}

fn horizon_of(cx: &Context<'_>, session: SessionId) -> u64 {
    let timeout = cx.replica.clocks.get(&session).map_or(0, |clock| clock.session.timeout_ms);
    cx.now.ms + HORIZON_MS.min(timeout.into())
}

pub(crate) fn reassert(cx: &mut Context<'_>, client: ClientId, mut leases: Vec<(InodeId, Parts)>) -> Flow {
    if leases.len() <= SESSION_LEASES_MAX {
        guard::retain_in_scope(cx, client, &mut leases, |guard, (id, _)| {
            Ok(guard::is_allowed(guard.check(*id, 0))?)
        })?;
    }
    let session = cx.replica.session(client)?;
    let (horizon, table) = (horizon_of(cx, session), &mut cx.leases.table);
    // A repetition names the same leases again.
    if leases.len() > SESSION_LEASES_MAX || table.count(session) + leases.len() > 2 * SESSION_LEASES_MAX {
        return Err(MetaError::Refused(format!("a session has at most {SESSION_LEASES_MAX} leases")));
    }
    table.reassert(session, horizon, &leases);
    cx.replica.charge(leases.len());
    wake_readers(cx, [HOLD_BACK]);
    spare_space(cx, session);
    confirm(Step::then(move |cx| renew_leases(cx, client, 0)).at(Pace::Urgent))
}

pub(crate) fn begin_renewal(cx: &Context<'_>, client: ClientId, low_water: u64) -> Flow {
    cx.replica.session(client)?;
    confirm(Step::then(move |cx| renew_leases(cx, client, low_water)).at(Pace::Heartbeat))
}

/// After a quorum round.
fn renew_leases(cx: &mut Context<'_>, client: ClientId, low_water: u64) -> Flow {
    let session = cx.replica.session(client)?;
    let reply = match sessions::heartbeat(cx, session, low_water)? {
        Next::Reply(reply) => reply,
        ending => return Ok(ending),
    };
    let (horizon, table) = (horizon_of(cx, session), &mut cx.leases.table);
    let recalled = table.renew(session, horizon).ok_or(MetaError::NotAttached)?;
    let limit = table.share(cx.leases_max) as u32;
    Ok(Next::Answer(Reply::Renewed(Renewed { session: reply, recalled, limit })))
}

pub(crate) fn release_leases(cx: &mut Context<'_>, client: ClientId, release: &Release) -> Flow {
    let session = cx.replica.session(client)?;
    if release.open.len().max(release.closed.len()) > OPEN_MAX {
        return Err(MetaError::Refused(format!("a release registers or closes at most {OPEN_MAX} handles")));
    }
    for (inode, handle) in &release.open {
        cx.replica.machine.open.open(session, *inode, *handle);
    }
    for (inode, handle) in &release.closed {
        cx.replica.machine.open.close(session, *inode, *handle);
    }
    cx.replica.charge(release.open.len() + release.leases.len());
    let (mut completed, mut unpinned) = (Vec::new(), Vec::new());
    for lease in &release.leases {
        let parts = cx.leases.table.release(session, *lease);
        completed.extend((parts != Parts::NONE).then_some(lease.inode));
        if parts.has(Parts::NAME) {
            cx.replica.machine.open.close(session, lease.inode, ASSUMED_HANDLE);
        }
    }
    let named = release.leases.iter().filter(|lease| lease.parts.has(Parts::NAME)).map(|lease| lease.inode);
    let closed = release.closed.iter().map(|(inode, _)| *inode);
    for inode in named.chain(closed).chain(release.unpin.iter().copied()) {
        if !cx.replica.machine.open.is_open(session, inode) {
            let pin = cx.replica.machine.proposed().get(&key::pin(inode, session));
            unpinned.extend(cx.replica.stored(pin)?.map(|_| inode));
        }
    }
    wake_readers(cx, completed);
    if unpinned.is_empty() {
        return Ok(Next::Reply(MetaReply::Done));
    }
    // The mount repeats a release whose pins did not fit into one transaction.
    pipeline::change(
        cx,
        Growth::Exempt,
        |prep| sessions::release_pins(prep, session, unpinned).map(|()| prep.is_release_full()),
        |is_full| Step::Say(if is_full { Err(MetaError::Overloaded) } else { Ok(MetaReply::Done) }),
    )
}

pub(crate) fn begin_fetch(
    cx: &mut Context<'_>,
    client: ClientId,
    fetch: Fetch,
    ticket: Option<QueueTicket>,
) -> Flow {
    cx.confirm_read(move |cx| answer_fetch(cx, client, Fetching { fetch, ticket, is_settled: false }))
}

/// Once a read of committed state is linearizable.
fn answer_fetch(cx: &mut Context<'_>, client: ClientId, fetching: Fetching) -> Flow {
    let (session, ticket) = (cx.replica.session(client)?, fetching.ticket);
    if let Fetch::Attributes(inode) = fetching.fetch {
        check_creation(cx, session, Subjects::inode(inode))?;
    }
    let prepared = match guard::enforce(cx, client, Basis::Committed, |guard| guard.fetch(&fetching.fetch)) {
        Ok(_) if fetching.is_settled => Ok(true),
        Ok(_) => prepare_fetch(cx, session, &fetching),
        Err(error) => Err(error),
    };
    let fetched = match prepared {
        Ok(false) => {
            return settle(Step::then(move |cx| {
                answer_fetch(cx, client, Fetching { is_settled: true, ..fetching })
            }));
        }
        Ok(true) => read_leased(cx, session, &fetching.fetch, ticket),
        Err(error) => Err(error),
    };
    match queue_or_leave(cx, session, ticket, fetched.as_ref().err()) {
        Some(queued) => Ok(Next::Answer(queued)),
        None => fetched.map(|fetched| Next::Answer(Reply::Fetched(fetched))),
    }
}

/// Takes what must keep later changes away: a handle, or a lease on pages. `false` if earlier changes are under way.
fn prepare_fetch(cx: &mut Context<'_>, session: SessionId, fetching: &Fetching) -> Result<bool, MetaError> {
    let inode = match fetching.fetch {
        Fetch::Open { inode, handle } => {
            let may_open = read::may_open(&cx.replica.machine.proposed(), session, inode);
            if !cx.replica.stored(may_open)? {
                // It is gone once the proposals are applied.
                return Ok(false);
            }
            cx.replica.machine.open.open(session, inode, handle);
            inode
        }
        Fetch::View { inode, pages: true, .. } => {
            check_change(cx, session, Subjects::inode(inode))?;
            check_turn(cx, session, inode, fetching.ticket)?;
            let state = cx.replica.machine.proposed();
            let found = load::<Inode>(&state, &key::inode(inode))
                .and_then(|found| found.map_or(Ok(Vec::new()), |found| writers(&state, &found)));
            drop(state);
            let others = cx.replica.stored(found)?.into_iter().filter(|writer| *writer != session);
            recall_writers(cx, others.map(|writer| (writer, Push::RecallHold(inode))));
            let table = &mut cx.leases.table;
            if cx.blocked.is_some() || table.recalled(inode, session).has(Parts::PAGES) {
                return Err(MetaError::Busy);
            }
            if table.next_number(session).is_some() {
                table.grant(session, inode, Parts::PAGES, cx.leases_max);
            }
            inode
        }
        _ => return Ok(true),
    };
    Ok(!cx.replica.machine.is_speculative(&key::inode(inode)))
}

fn read_leased(
    cx: &mut Context<'_>,
    session: SessionId,
    fetch: &Fetch,
    ticket: Option<QueueTicket>,
) -> Result<Fetched, MetaError> {
    check_read(cx, session, Subjects::of_fetch(fetch))?;
    match read_items(cx, session, fetch, ticket) {
        Ok(fetched) => Ok(fetched),
        Err(ReadError::Deferred { holder, inode, .. }) => {
            recall_writers(cx, [(holder, Push::Settle(inode))]);
            if cx.replica.machine.is_speculative(&key::inode(inode)) {
                wake_after_proposals(cx, inode);
            }
            Err(MetaError::Busy)
        }
        Err(error) => Err(files::refuse_read(cx, error)),
    }
}

fn read_items(
    cx: &mut Context<'_>,
    session: SessionId,
    fetch: &Fetch,
    ticket: Option<QueueTicket>,
) -> Result<Fetched, ReadError> {
    let to = grantee(cx, session)?;
    let mut fetched = Fetched { stamp: to.stamp, ..Fetched::default() };
    let inode = |cx: &Context<'_>, id| read::inode(&cx.replica.machine.committed(), id);
    match fetch {
        Fetch::Attributes(id) => {
            let found = inode(cx, *id)?;
            read::check_settled(&found, session)?;
            fetched.items.push(leased_item(cx, to, &found, Parts::BODY, ticket)?);
        }
        Fetch::Entry { parent, name } => {
            let directory = read::directory(&cx.replica.machine.committed(), *parent)?;
            let dentry = load::<Dentry>(&cx.replica.machine.committed(), &key::dentry(*parent, name))?;
            match dentry {
                Some(dentry) => {
                    let found = inode(cx, dentry.inode)?;
                    read::check_settled(&found, session)?;
                    fetched.items.push(leased_entry(
                        cx,
                        to,
                        (*parent, name.clone(), dentry.cookie),
                        &found,
                        ticket,
                    )?);
                }
                None => fetched.directory = Some(leased_item(cx, to, &directory, Parts::BODY, None)?),
            }
        }
        Fetch::Entries { parent, cookie, limit, views } => {
            read_page(cx, to, *parent, (*cookie, *limit), *views, &mut fetched)?;
        }
        Fetch::View { inode: id, known, pages } => {
            let found = inode(cx, *id)?;
            read::check_readable(&found, session)?;
            let mut item = leased_item(cx, to, &found, Parts::BODY, ticket)?;
            let table = &mut cx.leases.table;
            if *pages && table.held(*id, session).has(Parts::PAGES) {
                item.parts = item.parts | table.grant(session, *id, to.parts & Parts::PAGES, 0);
            }
            if item.parts.has(Parts::BODY) || *known == 0 || *known != found.data_revision {
                add_view(cx, &mut item, &found)?;
            }
            fetched.items.push(item);
        }
        Fetch::Open { inode: id, handle } => {
            if !read::may_open(&cx.replica.machine.committed(), session, *id)? {
                return Err(Errno::ENOENT.into());
            }
            let found = inode(cx, *id)?;
            if Purpose::of(*handle) == Purpose::Writing
                && Origin::bars_writers(&cx.replica.machine.committed(), &found)?
            {
                cx.replica.machine.open.close(session, *id, *handle);
                return Err(Errno::ENOENT.into());
            }
            // A descriptor that is opened without a lease never uses the page cache.
            waive_churn(cx, to, found.parent, &found, Parts::BODY);
            let mut item = leased_item(cx, to, &found, Parts::BODY, None)?;
            item.flags = flags(&cx.replica.machine.committed(), *id)?;
            item.is_running = cx.replica.machine.open.is_running_elsewhere(session, *id);
            add_view(cx, &mut item, &found)?;
            fetched.items.push(item);
        }
    }
    Ok(fetched)
}

fn read_page(
    cx: &mut Context<'_>,
    to: Grantee,
    parent: InodeId,
    (cookie, limit): (u64, u32),
    views: bool,
    fetched: &mut Fetched,
) -> Result<(), ReadError> {
    let directory = read::directory(&cx.replica.machine.committed(), parent)?;
    let (entries, end) = read::entries(&cx.replica.machine.committed(), parent, cookie, limit)?;
    fetched.directory = Some(leased_item(cx, to, &directory, Parts::BODY, None)?);
    let (mut bytes, patience) = (0, Patience::begin(&cx.replica.machine.committed()));
    for (name, cookie, inode) in entries {
        if bytes >= PAGE_BYTES_MAX || patience.is_over(&cx.replica.machine.committed()) {
            return Ok(());
        }
        // Or `ls -l` of new files would ask twice for each.
        waive_churn(cx, to, parent, &inode, Parts::ALL);
        let mut item = leased_entry(cx, to, (parent, name, cookie), &inode, None)?;
        let fits = inode.chunked || inode.attr.size <= PAGE_VIEW_BYTES_MAX;
        if views && item.parts.has(Parts::BODY) && inode.attr.kind == FileKind::File && fits {
            bytes += add_view(cx, &mut item, &inode)?;
        }
        fetched.items.push(item);
    }
    fetched.end = end;
    Ok(())
}

/// Returns the number of inline bytes.
fn add_view(cx: &Context<'_>, item: &mut Item, inode: &Inode) -> Result<usize, StoreError> {
    let view = files::view(&cx.replica.machine.committed(), inode)?;
    let bytes = if let Layout::Inline(bytes) = &view.layout { bytes.len() } else { 0 };
    item.view = Some(Box::new(view));
    Ok(bytes)
}

pub(super) fn grantee(cx: &mut Context<'_>, session: SessionId) -> Result<Grantee, StoreError> {
    let number = cx.leases.table.next_number(session);
    let state = cx.replica.machine.committed();
    let stamp = Stamp {
        number: number.unwrap_or(0),
        fence: load(&state, &key::system("fence"))?.unwrap_or_default(),
        map_epoch: cx.replica.machine.map().epoch,
    };
    // Where clocks are not trusted the leader has no lease either. Pages are cached with or without one.
    let parts = if cx.quorum.lease_valid() { Parts::ALL } else { Parts::PAGES };
    Ok(Grantee { session, stamp, parts: parts.only_if(number.is_some()) })
}

fn leased_entry(
    cx: &mut Context<'_>,
    to: Grantee,
    (parent, name, cookie): (InodeId, EntryName, u64),
    inode: &Inode,
    ticket: Option<QueueTicket>,
) -> Result<Item, StoreError> {
    note_churn(cx, to, parent, inode);
    let mut item = leased_item(cx, to, inode, Parts::NAME | Parts::BODY, ticket)?;
    item.entry = Some((name, cookie));
    Ok(item)
}

/// If an inode has just changed in a directory that several sessions use, another one may be about to remove it.
fn note_churn(cx: &mut Context<'_>, to: Grantee, parent: InodeId, inode: &Inode) {
    let (now, changed) = (cx.replica.machine.time(cx.now.wall), inode.attr.ctime);
    let age_ms = now
        .seconds
        .saturating_sub(changed.seconds)
        .saturating_mul(1000)
        .saturating_add((i64::from(now.nanoseconds) - i64::from(changed.nanoseconds)) / 1_000_000);
    let (leases, id) = (&mut *cx.leases, inode.attr.inode);
    if age_ms < CONTENDED_MS as i64
        && leases.contention.has_several_users(cx.now.ms, parent)
        && leases.table.held(id, to.session) == Parts::NONE
    {
        leases.contention.note_churn(cx.now.ms, id);
    }
}

/// Leases these parts in spite of [churn](note_churn).
fn waive_churn(cx: &mut Context<'_>, to: Grantee, parent: InodeId, inode: &Inode, parts: Parts) {
    note_churn(cx, to, parent, inode);
    cx.leases.contention.waive(cx.now.ms, inode.attr.inode, parts);
}

/// Describes a committed inode, and grants what can be granted of `wanted`.
fn leased_item(
    cx: &mut Context<'_>,
    to: Grantee,
    inode: &Inode,
    wanted: Parts,
    ticket: Option<QueueTicket>,
) -> Result<Item, StoreError> {
    let id = inode.attr.inode;
    let is_anothers = write_behind_holder(cx, id)?.is_some_and(|holder| holder != to.session);
    note_churn(cx, to, inode.parent, inode);
    let (machine, leases) = (&cx.replica.machine, &mut *cx.leases);
    leases.contention.note_request(cx.now.ms, id, wanted, to.session);
    let is_changing =
        is_anothers || machine.is_speculative(&key::inode(id)) || leases.queues.ahead(id, ticket).is_some();
    let mut parts =
        (wanted & to.parts).only_if(!is_changing) - leases.contention.withheld(cx.now.ms, id, to.session);
    if parts.has(Parts::BODY)
        && writers(&machine.proposed(), inode)?.iter().any(|writer| *writer != to.session)
    {
        parts = parts - Parts::BODY;
    }
    let parts = leases.table.grant(to.session, id, parts, cx.leases_max);
    let mut item = Item::new(inode.attr, parts, inode.data_revision, inode.parent);
    if parts.has(Parts::BODY) {
        let prefix = key::prefix1(key::XATTR, id.0);
        item.lacks_xattrs = machine.committed().scan(&prefix, &key::prefix_end(&prefix), 1)?.is_empty();
    }
    Ok(item)
}

/// The update in the answer to a change. A retry has no `effects`, and gets none.
pub(crate) fn update_for(
    cx: &mut Context<'_>,
    Sender { client, session }: Sender,
    effects: Option<Effects>,
    created: Option<InodeId>,
) -> Result<Option<Update>, MetaError> {
    // A connection that no longer speaks for the session is granted nothing.
    let Some(effects) = effects.filter(|_| cx.replica.session(client) == Ok(session)) else {
        return Ok(None);
    };
    let update = lease_update(cx, session, effects, created);
    cx.replica.stored(update)
}

/// What the transaction that was just applied did to its own session's read leases. `created`: a new inode.
fn lease_update(
    cx: &mut Context<'_>,
    session: SessionId,
    effects: Effects,
    created: Option<InodeId>,
) -> Result<Option<Update>, StoreError> {
    let to = grantee(cx, session)?;
    if to.parts == Parts::NONE {
        return Ok(None);
    }
    let mut update = Update { stamp: to.stamp, ..Update::default() };
    for id in effects.inodes.into_keys() {
        let table = &cx.leases.table;
        let is_held = |id| table.held(id, session) != Parts::NONE;
        let is_new = created == Some(id) && effects.entries.iter().any(|(parent, _)| is_held(*parent));
        let is_deferred = write_behind_holder(cx, id)? == Some(session);
        if !is_new && !is_held(id) && !is_deferred {
            continue;
        }
        let Some(inode) = load::<Inode>(&cx.replica.machine.committed(), &key::inode(id))? else {
            release_leases_on(cx, session, Recall { inode: id, parts: Parts::ALL, number: to.stamp.number });
            update.removed.push(id);
            continue;
        };
        let wanted = match is_new {
            // A read lease would outlast the write-behind lease, and be in the way of whoever takes the file.
            _ if created == Some(id) && is_deferred => Parts::NONE,
            true => Parts::NAME | Parts::BODY,
            false => Parts::BODY,
        };
        update.items.push(leased_item(cx, to, &inode, wanted, None)?);
    }
    for (parent, name) in effects.entries {
        let dentry = load::<Dentry>(&cx.replica.machine.committed(), &key::dentry(parent, &name))?;
        update.entries.push((parent, name, dentry.map(|dentry| (dentry.inode, dentry.kind, dentry.cookie))));
    }
    Ok(Some(update))
}

fn release_leases_on(cx: &mut Context<'_>, session: SessionId, lease: Recall) {
    if cx.leases.table.release(session, lease) != Parts::NONE {
        cx.replica.machine.open.close(session, lease.inode, ASSUMED_HANDLE);
        wake_readers(cx, [lease.inode]);
    }
}
