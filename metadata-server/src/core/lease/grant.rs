//! Granting, renewing and releasing read leases.

use super::HOLD_BACK;
use super::behind::Subjects;
use super::contention::CONTENDED_MS;
use super::effects::Effects;
use super::recall::ASSUMED_HANDLE;
use crate::core::flow::{Flow, Next, Step};
use crate::core::scope::Basis;
use crate::core::{ClientId, Turn};
use crate::state::key;
use crate::state::layers::{Disk, StoreError, View};
use crate::state::prep::load;
use crate::state::record::{Dentry, Inode};
use crate::tree::files::{self, ReadError, flags, read};
use crate::tree::leases::writers;
use crate::tree::sessions;
use crate::tree::snapshot::Origin;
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
pub(crate) struct Fetching {
    pub(crate) fetch: Fetch,
    pub(crate) ticket: Option<QueueTicket>,
    /// It has waited for the proposals that were under way when it arrived.
    pub(crate) is_settled: bool,
}

/// The receiver of the grants in one reply.
#[derive(Clone, Copy)]
pub(super) struct Grantee {
    session: SessionId,
    pub(super) stamp: Stamp,
    /// What it can be granted at all.
    parts: Parts,
}

impl<D: Disk, T> Turn<'_, D, T> {
    fn horizon(&self, session: SessionId) -> u64 {
        let timeout = self.core.leader.clocks.get(&session).map_or(0, |clock| clock.session.timeout_ms);
        self.now.ms + HORIZON_MS.min(timeout.into())
    }

    pub(crate) fn reassert(&mut self, client: ClientId, leases: &[(InodeId, Parts)]) -> Flow {
        let session = self.session(client)?;
        let (horizon, table) = (self.horizon(session), &mut self.core.leader.leases.table);
        // A repetition names the same leases again.
        if leases.len() > SESSION_LEASES_MAX || table.count(session) + leases.len() > 2 * SESSION_LEASES_MAX {
            return Err(MetaError::Refused(format!("a session has at most {SESSION_LEASES_MAX} leases")));
        }
        table.reassert(session, horizon, leases);
        self.core.charge(leases.len());
        self.wake_readers([HOLD_BACK]);
        self.spare_space(session);
        self.confirm(Step::Renew { low_water: 0, is_first: true })
    }

    /// After a quorum round.
    pub(crate) fn renew_leases(&mut self, client: ClientId, low_water: u64) -> Flow {
        let session = self.session(client)?;
        let reply = match self.heartbeat(session, low_water)? {
            Next::Reply(reply) => reply,
            ending => return Ok(ending),
        };
        let (horizon, table) = (self.horizon(session), &mut self.core.leader.leases.table);
        let recalled = table.renew(session, horizon).ok_or(MetaError::NotAttached)?;
        let limit = table.share(self.core.leases_max) as u32;
        Ok(Next::Answer(Reply::Renewed(Renewed::new(reply, recalled, limit))))
    }

    pub(crate) fn release_leases(&mut self, client: ClientId, release: &Release) -> Flow {
        let session = self.session(client)?;
        if release.open.len().max(release.closed.len()) > OPEN_MAX {
            return Err(MetaError::Refused(format!(
                "a release registers or closes at most {OPEN_MAX} handles"
            )));
        }
        for (inode, handle) in &release.open {
            self.core.machine.open.open(session, *inode, *handle);
        }
        for (inode, handle) in &release.closed {
            self.core.machine.open.close(session, *inode, *handle);
        }
        self.core.charge(release.open.len() + release.leases.len());
        let (mut completed, mut unpinned) = (Vec::new(), Vec::new());
        for lease in &release.leases {
            let parts = self.core.leader.leases.table.release(session, *lease);
            completed.extend((parts != Parts::NONE).then_some(lease.inode));
            if parts.has(Parts::NAME) {
                self.core.machine.open.close(session, lease.inode, ASSUMED_HANDLE);
            }
        }
        let named =
            release.leases.iter().filter(|lease| lease.parts.has(Parts::NAME)).map(|lease| lease.inode);
        let closed = release.closed.iter().map(|(inode, _)| *inode);
        for inode in named.chain(closed).chain(release.unpin.iter().copied()) {
            if !self.core.machine.open.is_open(session, inode) {
                let pin = self.core.machine.proposed().get(&key::pin(inode, session));
                unpinned.extend(self.core.stored(pin)?.map(|_| inode));
            }
        }
        self.wake_readers(completed);
        if unpinned.is_empty() {
            return Ok(Next::Reply(MetaReply::Done));
        }
        // The mount repeats a release whose pins did not fit into one transaction.
        self.change(
            |prep| sessions::release_pins(prep, session, unpinned).map(|()| prep.is_release_full()),
            |is_full| Step::Say(if is_full { Err(MetaError::Overloaded) } else { Ok(MetaReply::Done) }),
        )
    }

    /// Once a read of committed state is linearizable.
    pub(crate) fn fetch(&mut self, client: ClientId, fetching: Box<Fetching>) -> Flow {
        let (session, ticket) = (self.session(client)?, fetching.ticket);
        if let Fetch::Attributes(inode) = fetching.fetch {
            self.check_creation(session, inode)?;
        }
        let prepared = match self.guard(client, Basis::Committed, |guard| guard.fetch(&fetching.fetch)) {
            Ok(_) if fetching.is_settled => Ok(true),
            Ok(_) => self.prepare_fetch(session, &fetching),
            Err(error) => Err(error),
        };
        let fetched = match prepared {
            Ok(false) => {
                return self.settle(Step::Fetch(Box::new(Fetching { is_settled: true, ..*fetching })));
            }
            Ok(true) => self.read_leased(session, &fetching.fetch, ticket),
            Err(error) => Err(error),
        };
        match self.queue_or_leave(session, ticket, fetched.as_ref().err()) {
            Some(queued) => Ok(Next::Answer(queued)),
            None => fetched.map(|fetched| Next::Answer(Reply::Fetched(fetched))),
        }
    }

    /// Takes what must keep later changes away: a handle, or a lease on pages. `false` if earlier changes are under way.
    fn prepare_fetch(&mut self, session: SessionId, fetching: &Fetching) -> Result<bool, MetaError> {
        let inode = match fetching.fetch {
            Fetch::Open { inode, handle } => {
                let may_open = read::may_open(&self.core.machine.proposed(), session, inode);
                if !self.core.stored(may_open)? {
                    // It is gone once the proposals are applied.
                    return Ok(false);
                }
                self.core.machine.open.open(session, inode, handle);
                inode
            }
            Fetch::View { inode, pages: true, .. } => {
                self.check_change(session, Subjects::inode(inode))?;
                self.check_turn(session, inode, fetching.ticket)?;
                let state = self.core.machine.proposed();
                let found = load::<Inode>(&state, &key::inode(inode))
                    .and_then(|found| found.map_or(Ok(Vec::new()), |found| writers(&state, &found)));
                drop(state);
                let others = self.core.stored(found)?.into_iter().filter(|writer| *writer != session);
                self.recall_writers(others.map(|writer| (writer, Push::RecallHold(inode))));
                let table = &mut self.core.leader.leases.table;
                if self.blocked.is_some() || table.recalled(inode, session).has(Parts::PAGES) {
                    return Err(MetaError::Busy);
                }
                if table.next_number(session).is_some() {
                    table.grant(session, inode, Parts::PAGES, self.core.leases_max);
                }
                inode
            }
            _ => return Ok(true),
        };
        Ok(!self.core.machine.is_speculative(&key::inode(inode)))
    }

    fn read_leased(
        &mut self,
        session: SessionId,
        fetch: &Fetch,
        ticket: Option<QueueTicket>,
    ) -> Result<Fetched, MetaError> {
        self.check_read(session, Subjects::of_fetch(fetch))?;
        match self.read_items(session, fetch, ticket) {
            Ok(fetched) => Ok(fetched),
            Err(ReadError::Deferred { holder, inode, .. }) => {
                self.recall_writers([(holder, Push::Settle(inode))]);
                if self.core.machine.is_speculative(&key::inode(inode)) {
                    self.wake_after_proposals(inode);
                }
                Err(MetaError::Busy)
            }
            Err(error) => Err(self.refuse_read(error)),
        }
    }

    fn read_items(
        &mut self,
        session: SessionId,
        fetch: &Fetch,
        ticket: Option<QueueTicket>,
    ) -> Result<Fetched, ReadError> {
        let to = self.grantee(session)?;
        let mut fetched = Fetched::default();
        fetched.stamp = to.stamp;
        let inode = |turn: &Self, id| read::inode(&turn.core.machine.committed(), id);
        match fetch {
            Fetch::Attributes(id) => {
                let found = inode(self, *id)?;
                read::check_settled(&found, session)?;
                fetched.items.push(self.item(to, &found, Parts::BODY, ticket)?);
            }
            Fetch::Entry { parent, name } => {
                let directory = read::directory(&self.core.machine.committed(), *parent)?;
                let dentry = load::<Dentry>(&self.core.machine.committed(), &key::dentry(*parent, name))?;
                match dentry {
                    Some(dentry) => {
                        let found = inode(self, dentry.inode)?;
                        read::check_settled(&found, session)?;
                        fetched.items.push(self.entry(
                            to,
                            (*parent, name.clone(), dentry.cookie),
                            &found,
                            ticket,
                        )?);
                    }
                    None => fetched.directory = Some(self.item(to, &directory, Parts::BODY, None)?),
                }
            }
            Fetch::Entries { parent, cookie, limit, views } => {
                self.read_page(to, *parent, (*cookie, *limit), *views, &mut fetched)?;
            }
            Fetch::View { inode: id, known, pages } => {
                let found = inode(self, *id)?;
                read::check_readable(&found, session)?;
                let mut item = self.item(to, &found, Parts::BODY, ticket)?;
                let table = &mut self.core.leader.leases.table;
                if *pages && table.held(*id, session).has(Parts::PAGES) {
                    item.parts = item.parts | table.grant(session, *id, to.parts & Parts::PAGES, 0);
                }
                if item.parts.has(Parts::BODY) || *known == 0 || *known != found.data_revision {
                    self.add_view(&mut item, &found)?;
                }
                fetched.items.push(item);
            }
            Fetch::Open { inode: id, handle } => {
                if !read::may_open(&self.core.machine.committed(), session, *id)? {
                    return Err(Errno::ENOENT.into());
                }
                let found = inode(self, *id)?;
                if Purpose::of(*handle) == Purpose::Writing
                    && Origin::bars_writers(&self.core.machine.committed(), &found)?
                {
                    self.core.machine.open.close(session, *id, *handle);
                    return Err(Errno::ENOENT.into());
                }
                let mut item = self.item(to, &found, Parts::BODY, None)?;
                item.flags = flags(&self.core.machine.committed(), *id)?;
                item.is_running = self.core.machine.open.is_running_elsewhere(session, *id);
                self.add_view(&mut item, &found)?;
                fetched.items.push(item);
            }
            _ => return Err(Errno::EOPNOTSUPP.into()),
        }
        Ok(fetched)
    }

    fn read_page(
        &mut self,
        to: Grantee,
        parent: InodeId,
        (cookie, limit): (u64, u32),
        views: bool,
        fetched: &mut Fetched,
    ) -> Result<(), ReadError> {
        let directory = read::directory(&self.core.machine.committed(), parent)?;
        let (entries, end) = read::entries(&self.core.machine.committed(), parent, cookie, limit)?;
        fetched.directory = Some(self.item(to, &directory, Parts::BODY, None)?);
        let mut bytes = 0;
        for (name, cookie, inode) in entries {
            if bytes >= PAGE_BYTES_MAX {
                return Ok(());
            }
            let mut item = self.entry(to, (parent, name, cookie), &inode, None)?;
            let fits = inode.chunked || inode.attr.size <= PAGE_VIEW_BYTES_MAX;
            if views && item.parts.has(Parts::BODY) && inode.attr.kind == FileKind::File && fits {
                bytes += self.add_view(&mut item, &inode)?;
            }
            fetched.items.push(item);
        }
        fetched.end = end;
        Ok(())
    }

    /// Returns the number of inline bytes.
    fn add_view(&self, item: &mut Item, inode: &Inode) -> Result<usize, StoreError> {
        let view = files::view(&self.core.machine.committed(), inode)?;
        let bytes = if let Layout::Inline(bytes) = &view.layout { bytes.len() } else { 0 };
        item.view = Some(Box::new(view));
        Ok(bytes)
    }

    pub(super) fn grantee(&mut self, session: SessionId) -> Result<Grantee, StoreError> {
        let number = self.core.leader.leases.table.next_number(session);
        let state = self.core.machine.committed();
        let mut stamp = Stamp::default();
        stamp.number = number.unwrap_or(0);
        stamp.fence = load(&state, &key::system("fence"))?.unwrap_or_default();
        stamp.map_epoch = self.core.machine.map().epoch;
        // Where clocks are not trusted the leader has no lease either. Pages are cached with or without one.
        let parts = if self.quorum.lease_valid() { Parts::ALL } else { Parts::PAGES };
        Ok(Grantee { session, stamp, parts: parts.only_if(number.is_some()) })
    }

    fn entry(
        &mut self,
        to: Grantee,
        (parent, name, cookie): (InodeId, EntryName, u64),
        inode: &Inode,
        ticket: Option<QueueTicket>,
    ) -> Result<Item, StoreError> {
        let wanted = (Parts::NAME | Parts::BODY).only_if(!self.is_churning(parent, inode));
        let mut item = self.item(to, inode, wanted, ticket)?;
        item.entry = Some((name, cookie));
        Ok(item)
    }

    /// Whether an inode has just changed in a directory that several sessions use: another one may be about to remove it.
    fn is_churning(&self, parent: InodeId, inode: &Inode) -> bool {
        let (now, changed) = (self.core.machine.time(self.now.wall), inode.attr.ctime);
        let age_ms = now
            .seconds
            .saturating_sub(changed.seconds)
            .saturating_mul(1000)
            .saturating_add((i64::from(now.nanoseconds) - i64::from(changed.nanoseconds)) / 1_000_000);
        age_ms < CONTENDED_MS as i64
            && self.core.leader.leases.contention.withheld(self.now.ms, parent).has(Parts::BODY)
    }

    /// Describes a committed inode, and grants what can be granted of `wanted`.
    fn item(
        &mut self,
        to: Grantee,
        inode: &Inode,
        wanted: Parts,
        ticket: Option<QueueTicket>,
    ) -> Result<Item, StoreError> {
        let id = inode.attr.inode;
        let is_anothers = self.core.write_behind_holder(id)?.is_some_and(|holder| holder != to.session);
        let (machine, leases) = (&self.core.machine, &mut self.core.leader.leases);
        leases.contention.note_use(self.now.ms, id, Some(to.session));
        let is_changing = is_anothers
            || machine.is_speculative(&key::inode(id))
            || leases.queues.ahead(id, ticket).is_some();
        let mut parts =
            (wanted & to.parts).only_if(!is_changing) - leases.contention.withheld(self.now.ms, id);
        if parts.has(Parts::BODY)
            && writers(&machine.proposed(), inode)?.iter().any(|writer| *writer != to.session)
        {
            parts = parts - Parts::BODY;
        }
        let parts = leases.table.grant(to.session, id, parts, self.core.leases_max);
        let mut item = Item::new(inode.attr, parts, inode.data_revision, inode.parent);
        if parts.has(Parts::BODY) {
            let prefix = key::prefix1(key::XATTR, id.0);
            item.lacks_xattrs = machine.committed().scan(&prefix, &key::prefix_end(&prefix), 1)?.is_empty();
        }
        Ok(item)
    }

    /// What the transaction that was just applied did to its own session's read leases. `created`: a new inode.
    pub(crate) fn update(
        &mut self,
        session: SessionId,
        effects: Effects,
        created: Option<InodeId>,
    ) -> Result<Option<Update>, StoreError> {
        let to = self.grantee(session)?;
        if to.parts == Parts::NONE {
            return Ok(None);
        }
        let mut update = Update::default();
        update.stamp = to.stamp;
        for id in effects.inodes.into_keys() {
            let table = &self.core.leader.leases.table;
            let is_held = |id| table.held(id, session) != Parts::NONE;
            let is_new = created == Some(id) && effects.entries.iter().any(|(parent, _)| is_held(*parent));
            if !is_new && !is_held(id) && self.core.write_behind_holder(id)? != Some(session) {
                continue;
            }
            let Some(inode) = load::<Inode>(&self.core.machine.committed(), &key::inode(id))? else {
                self.release_leases_on(session, Recall::new(id, Parts::ALL, to.stamp.number));
                update.removed.push(id);
                continue;
            };
            let wanted = match is_new {
                true => (Parts::NAME | Parts::BODY).only_if(!self.is_churning(inode.parent, &inode)),
                false => Parts::BODY,
            };
            update.items.push(self.item(to, &inode, wanted, None)?);
        }
        for (parent, name) in effects.entries {
            let dentry = load::<Dentry>(&self.core.machine.committed(), &key::dentry(parent, &name))?;
            update.entries.push((
                parent,
                name,
                dentry.map(|dentry| (dentry.inode, dentry.kind, dentry.cookie)),
            ));
        }
        Ok(Some(update))
    }

    fn release_leases_on(&mut self, session: SessionId, lease: Recall) {
        if self.core.leader.leases.table.release(session, lease) != Parts::NONE {
            self.core.machine.open.close(session, lease.inode, ASSUMED_HANDLE);
            self.wake_readers([lease.inode]);
        }
    }
}
