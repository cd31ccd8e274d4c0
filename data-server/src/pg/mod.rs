//! The replica of one placement group as a pure state machine: no I/O but the [`PgStore`] it is handed, no
//! clock, no randomness, no tasks.
//!
//! ```text
//! handle_view, handle_request, handle_message, handle_link,          poll_output:
//! handle_progress, handle_room, handle_tick              ─▶ Replica ─▶ send, reply, propose, sync, ...
//! ```
//!
//! | module | what |
//! |---|---|
//! | `copy`, `log`, `table`, `truncation` | what this store holds of the group, and how operations change it |
//! | `primary` | orders and acknowledges operations, takes over, fills members |
//! | `primary/confirm` | asks the members whether it is still primary, while the server has no primary lease |
//! | `primary/split` | gives half of the objects to another group |
//! | `member`, `piece` | executes what the primary says |
//! | `read` | what both do alike in reading, and when a member may answer |
//! | `lost`, `primary/lost` | blocks that no replica can read, and the backfills that go on without them |
//! | `primary/rollback` | corrupt writes that another member can still undo |
//! | `absence` | when a member that was away may lead in place of the last certain one |
//! | `survey` | where a file has data |
//! | `versions`, `primary/versions` | what chunks held at earlier revisions |
//! | `cold`, `primary/cold` | erasure coding and compression |
//! | `verify`, `primary/{scrub,verdict}` | compares and reads copies, and replaces wrong ones |
//!
//! Invariants (DESIGN 7):
//! * An operation is acknowledged only when every certain in-sync member has written it, by a primary whose
//!   session is alive, under an activated configuration with at least `min_size` certain members.
//! * A copy with a fill marker acknowledges nothing beyond the marker's base, and never leads.
//! * A member takes messages only of the newest configuration version that it knows, of one link, in order.

mod absence;
pub(crate) mod cold;
mod comparison;
mod copy;
mod fences;
mod footprint;
mod group;
mod holdings;
mod log;
mod lost;
mod member;
mod pause;
mod piece;
mod primary;
mod read;
#[cfg(test)]
mod simulation;
mod stats;
mod survey;
mod table;
mod truncation;
mod types;
mod upcoming;
mod verify;
mod versions;

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use protocol::data::DataRequest;
use protocol::failover::Reinstatement;
use protocol::mask::WriteMask;
use protocol::meta::PgReport;
use protocol::replication::{Holding, PeerMessage, Position};
use protocol::{DataServerId, PgId};

pub(crate) use copy::PROBE_KEY;
pub use copy::stored_groups;

pub use fences::Fences;
pub use holdings::holdings;
pub(crate) use survey::OBJECTS_MAX as SURVEYED_MAX;
pub use types::{Context, GroupView, Me, Output, PgStore, RequestToken, Settings, Tick};
pub(crate) use upcoming::Upcoming;

pub(crate) use footprint::{Footprint, Part};
pub(crate) use versions::is_hidden;

use crate::store::{StoreError, Ticket};
use copy::{LocalCopy, Newborn};
use group::Group;
use member::{MemberRole, Taken};
use primary::{Primary, Request};
use versions::Versioning;

/// Peer messages that may wait for a busy store; beyond it the link is ended and starts over.
const INBOX_MAX: usize = 4096;
/// How far the clocks of data servers may be apart before a time is taken for wrong, in seconds.
const CLOCKS_DIFFER_S: u64 = 3600;

/// A replica.
#[derive(Debug)]
pub struct Replica {
    group: Group,
    role: Role,
    absence: absence::Absence,
    /// What came while the store was busy, in order.
    inbox: VecDeque<(DataServerId, PeerMessage, Bytes)>,
    pause: pause::Pause,
    /// The pool was removed: nobody needs what lies here.
    orphaned: bool,
    /// Since when others hold the group, and this server is no member.
    stray_since: Option<Tick>,
    /// A configuration has named this server since the copy was loaded.
    has_been_member: bool,
    removed: bool,
}

#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "one for each group, and most are members")]
enum Role {
    /// Not in the configuration, or not with this start of the server.
    Outside,
    Member(MemberRole),
    Primary(Box<Primary>),
}

impl Replica {
    /// Takes up what the store holds of the group; nothing at all is fine.
    ///
    /// # Errors
    /// What the store says, or records that do not decode.
    pub fn load(pg: PgId, me: Me, settings: Settings, store: &mut dyn PgStore) -> Result<Self, StoreError> {
        Ok(Self::of_copy(LocalCopy::load(pg, store)?, me, settings))
    }

    /// Takes up a group that began with a split, see [`Output::Born`].
    ///
    /// # Errors
    /// As [`Self::load`].
    pub fn load_newborn(
        (pg, ticket): (PgId, Ticket),
        me: Me,
        settings: Settings,
        store: &mut dyn PgStore,
    ) -> Result<Self, StoreError> {
        Ok(Self::of_copy(LocalCopy::load_newborn(Newborn { pg, ticket }, store)?, me, settings))
    }

    fn of_copy(copy: LocalCopy, me: Me, settings: Settings) -> Self {
        let group = Group {
            me,
            settings,
            view: GroupView::default(),
            copy,
            stats: stats::Stats::default(),
            outputs: VecDeque::new(),
            stalled: false,
            primary_lease_until: Tick(u64::MAX),
            payloads: lost::Payloads::default(),
            disconnected: BTreeSet::new(),
            cold: cold::Shared::default(),
        };
        Replica {
            group,
            role: Role::Outside,
            absence: absence::Absence::default(),
            inbox: VecDeque::new(),
            pause: pause::Pause::default(),
            orphaned: false,
            stray_since: None,
            has_been_member: false,
            removed: false,
        }
    }

    /// The server's [primary lease](protocol::failover) ends at `until`; without this call it is as long as the session.
    pub fn set_primary_lease(&mut self, until: Tick) {
        self.group.primary_lease_until = until;
    }

    /// The next thing to be done outside.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.is_paused();
        if let Some(Newborn { pg, ticket }) = self.group.copy.newborn.take() {
            return Some(Output::Born { pg, ticket });
        }
        self.group.outputs.pop_front()
    }

    /// What to ask the metadata leader for, about once a second.
    pub fn wanted_reinstatement(&self) -> Option<Reinstatement> {
        match &self.role {
            Role::Primary(primary) => primary.wanted_reinstatement(&self.group),
            Role::Member(_) => self.absence.wanted_reinstatement(&self.group),
            Role::Outside => None,
        }
    }

    /// The leader has answered with [`NotReinstated`](protocol::call::Reply::NotReinstated), or is too old to be asked.
    pub fn handle_not_reinstated(&mut self, cx: &mut Context<'_>, asked: Reinstatement) {
        self.absence.note_refusal(asked);
        if let Role::Primary(primary) = &mut self.role
            && asked.version == self.group.version()
        {
            primary.rule_out(&mut self.group, asked.server, cx.now);
        }
    }

    /// Position up to which this store holds everything.
    pub fn position(&self) -> Position {
        self.group.copy.fill.as_ref().map_or(self.group.copy.head(), |fill| fill.base)
    }

    /// The sequence up to which all certain members are known to have the log.
    fn committed(&self) -> u64 {
        self.group.copy.committed.max(match &self.role {
            Role::Primary(primary) => primary.committed(),
            Role::Member(member) => member.committed().unwrap_or(0).min(self.position().sequence),
            Role::Outside => 0,
        })
    }

    /// For the registration of its server.
    pub fn holding(&self) -> Holding {
        Holding { at: self.position(), is_complete: self.group.copy.fill.is_none() }
    }

    /// What could be salvaged here, unless this server is an in-sync member. A copy from before a split cannot lead.
    pub(crate) fn holding_outside(&self) -> Option<Holding> {
        let (config, Holding { at, is_complete }) = (self.group.config(), self.holding());
        let is_inside = config.in_sync.iter().any(|member| self.group.me.is(member));
        (!is_inside)
            .then_some(Holding { at, is_complete: is_complete && self.group.copy.pg_num == config.pg_num })
    }

    /// Members that count for acknowledgements in the configuration that this replica knows.
    #[cfg(test)]
    pub(crate) fn certain_members(&self) -> usize {
        self.group.config().certain().count()
    }

    /// Whether this store holds everything that its log says.
    pub fn is_complete(&self) -> bool {
        self.group.copy.fill.is_none()
    }

    /// Configuration version that this replica knows.
    pub fn version(&self) -> u64 {
        self.group.version()
    }

    /// Role and position, for a person who looks for a fault.
    pub fn describe(&self) -> String {
        let (copy, version) = (&self.group.copy, self.group.version());
        let head = copy.head();
        let role = match &self.role {
            Role::Outside => "outside".to_owned(),
            Role::Member(member) => format!("{member:?}"),
            Role::Primary(primary) => format!("{primary:?}"),
        };
        format!(
            "version {version}, head {head:?}, fill {:?}, stalled {}, {role}",
            copy.fill, self.group.stalled
        )
    }

    /// Name of the phase that it is in.
    #[cfg(test)]
    fn phase(&self) -> &'static str {
        match &self.role {
            _ if self.group.stalled => "busy store",
            Role::Outside => "outside",
            Role::Member(_) if self.group.copy.fill.is_some() => "being filled",
            Role::Member(_) => "member",
            Role::Primary(primary) => primary.phase_name(),
        }
    }

    /// Whether it holds the objects that are its own under this number of groups: no split is under way or done since.
    pub(crate) fn holds_under(&self, pg_num: u32) -> bool {
        self.group.copy.pg_num == pg_num
            && self.group.config().pg_num == pg_num
            && !self.group.copy.is_moving()
    }

    /// Whether this server is primary and serves.
    pub(crate) fn is_active(&self) -> bool {
        matches!(&self.role, Role::Primary(primary) if primary.is_active())
    }

    /// State of the group, if this server is its primary.
    pub fn report(&self) -> Option<PgReport> {
        match &self.role {
            Role::Primary(primary) => Some(primary.report(&self.group)),
            Role::Member(_) | Role::Outside => None,
        }
    }

    /// The map changed, or was received for the first time.
    pub fn handle_view(&mut self, cx: &mut Context<'_>, view: GroupView) {
        if self.is_paused() {
            self.pause.view = Some(view);
            return;
        }
        let config = view.config.clone();
        self.absence.note_map(&self.group, config.version, self.committed());
        let known = std::mem::replace(&mut self.group.view, view);
        if known.config.version > config.version {
            // A peer told of a newer configuration before the map did.
            self.group.view.config = known.config;
        } else if known.config.version < config.version || config.version == 0 {
            self.adopt(cx);
        }
        if let Role::Primary(primary) = &mut self.role {
            primary.advance(&mut self.group, cx);
        }
        self.remove_if_stray(cx);
    }

    /// The group's pool was removed: whoever waits is told, and what lies here goes.
    pub(crate) fn handle_pool_removed(&mut self, cx: &mut Context<'_>) {
        if self.is_paused() {
            self.pause.is_pool_removed = true;
            return;
        }
        if let Role::Primary(mut primary) = std::mem::replace(&mut self.role, Role::Outside) {
            primary.resign(&mut self.group);
        }
        self.orphaned = true;
        self.inbox.clear();
        self.remove_if_stray(cx);
    }

    /// A client's request (or part of one) for this group.
    pub fn handle_request(
        &mut self,
        cx: &mut Context<'_>,
        token: RequestToken,
        (body, versioning): (DataRequest, Option<Versioning>),
        payload: Bytes,
        mask: Option<WriteMask>,
    ) {
        if self.is_paused() {
            return self.group.refuse_as_not_primary(token);
        }
        match &mut self.role {
            Role::Primary(primary) => {
                let request = Request {
                    token,
                    body,
                    payload,
                    mask,
                    versioning,
                    next_chunk: 0,
                    carried: Default::default(),
                };
                primary.handle_request(&mut self.group, cx, request);
            }
            Role::Member(member) if versioning.is_none() => {
                let is_behind = !self.inbox.is_empty();
                let answer = member.read(&mut self.group, cx, &body).filter(|_| !is_behind);
                match answer {
                    Some((reply, payload)) => self.group.answer(token, reply, payload),
                    None => self.group.refuse_as_not_primary(token),
                }
            }
            Role::Member(_) | Role::Outside => self.group.refuse_as_not_primary(token),
        }
    }

    /// Whether messages are taken at once, and do not wait for the store.
    pub(crate) fn takes_messages(&self) -> bool {
        !self.group.stalled && self.inbox.is_empty() && !self.group.copy.is_moving()
    }

    /// Bytes that wait for the store.
    pub(crate) fn waiting_bytes(&self) -> usize {
        self.inbox.iter().map(|(_, _, payload)| payload.len()).sum()
    }

    /// A message of another data server.
    pub fn handle_message(
        &mut self,
        cx: &mut Context<'_>,
        from: DataServerId,
        message: PeerMessage,
        payload: Bytes,
    ) {
        if !self.takes_messages() {
            if self.inbox.len() < INBOX_MAX {
                self.inbox.push_back((from, message, payload));
            }
            return;
        }
        self.take_message(cx, from, message, payload);
    }

    /// The connection to a server was lost, or is there again.
    pub fn handle_link(&mut self, cx: &mut Context<'_>, server: DataServerId, up: bool) {
        if self.is_paused() {
            self.pause.links.insert(server, up);
            return;
        }
        if up {
            self.group.disconnected.remove(&server);
        } else if self.group.config().member(server).is_some() {
            self.group.disconnected.insert(server);
        }
        if let Role::Primary(primary) = &mut self.role {
            primary.handle_link(&mut self.group, cx, server, up);
        }
    }

    /// The store came further: everything up to these tickets is written and durable.
    pub fn handle_progress(&mut self, cx: &mut Context<'_>, written: u64, durable: u64) {
        self.group.copy.advance(written, durable);
        if self.is_paused() {
            return;
        }
        match &mut self.role {
            Role::Primary(primary) => {
                primary.continue_takeover(&mut self.group, cx);
                primary.advance(&mut self.group, cx);
            }
            Role::Member(member) => member.report(&mut self.group, cx),
            Role::Outside => {}
        }
    }

    /// The store has room again.
    pub fn handle_room(&mut self, cx: &mut Context<'_>) {
        self.group.stalled = false;
        if !self.end_pause(cx) {
            return;
        }
        while let Some((from, message, payload)) = self.inbox.pop_front() {
            self.take_message(cx, from, message, payload);
            if self.is_paused() || self.group.stalled {
                return;
            }
        }
        match &mut self.role {
            Role::Primary(primary) => {
                primary.continue_takeover(&mut self.group, cx);
                primary.advance(&mut self.group, cx);
            }
            Role::Member(member) => member.report(&mut self.group, cx),
            Role::Outside => {}
        }
        self.remove_if_stray(cx);
    }

    /// Time passed; at least every 250 ms.
    pub fn handle_tick(&mut self, cx: &mut Context<'_>) {
        if self.is_paused() {
            return;
        }
        self.tick_cold(cx);
        match &mut self.role {
            Role::Primary(primary) => primary.handle_tick(&mut self.group, cx),
            // What other groups delete makes room here too, and nothing else would tell the primary.
            Role::Member(member) => member.report(&mut self.group, cx),
            Role::Outside if self.stray_since.is_some() => self.remove_if_stray(cx),
            Role::Outside => {}
        }
    }

    /// May send this many bytes to members that are being filled.
    pub fn handle_credit(&mut self, cx: &mut Context<'_>, bytes: i64) {
        if self.is_paused() {
            return;
        }
        if let Role::Primary(primary) = &mut self.role {
            primary.grant(bytes);
            primary.pump_fills(&mut self.group, cx);
        }
    }

    /// Whether there is something to fill.
    pub fn wants_credit(&self) -> bool {
        matches!(&self.role, Role::Primary(primary) if primary.wants_credit())
    }

    /// How many complete copies there are, if there is something to fill and no credit for it: the fewer, the
    /// more urgent.
    pub(crate) fn fill_urgency(&self) -> Option<usize> {
        self.whole_copies().filter(|_| matches!(&self.role, Role::Primary(primary) if primary.lacks_credit()))
    }

    /// Complete copies that the primary reaches, if this is the primary.
    fn whole_copies(&self) -> Option<usize> {
        if let Role::Primary(primary) = &self.role { Some(primary.whole_copies()) } else { None }
    }

    /// Begins a scrub of the group, if this server is its primary. True if it is.
    pub fn handle_scrub_start(&mut self, cx: &mut Context<'_>, deep: bool) -> bool {
        if self.is_paused() {
            return false;
        }
        let Role::Primary(primary) = &mut self.role else { return false };
        primary.start_scrub(&mut self.group, deep);
        primary.pump_scrub(&mut self.group, cx);
        true
    }

    /// May compare and read so many bytes more.
    pub fn handle_scrub_credit(&mut self, cx: &mut Context<'_>, bytes: i64) {
        if self.is_paused() {
            return;
        }
        match &mut self.role {
            Role::Primary(primary) => {
                primary.grant_scrub(bytes);
                primary.pump_scrub(&mut self.group, cx);
            }
            Role::Member(member) => member.verify(&mut self.group, cx, bytes),
            Role::Outside => {}
        }
    }

    /// Since when a scrub is due, in seconds since 1970, and whether a deep one; a scrub that is under way is due since
    /// ever. Not while a member is away, as nothing could be compared and the turn of other groups would not come. Intervals are in
    /// seconds, 0 for never.
    pub(crate) fn scrub_due(&self, unix_s: u64, light_s: u64, deep_s: u64) -> Option<(u64, bool)> {
        let Role::Primary(primary) = &self.role else { return None };
        let record = &self.group.copy.scrub;
        if !primary.is_active() || !primary.may_compare() {
            return None;
        }
        if let Some(run) = record.run {
            return Some((0, run.deep));
        }
        // One that is still to come was noted while a clock was wrong.
        let is_due = |last: u64, every: u64| last + every <= unix_s || last > unix_s + CLOCKS_DIFFER_S;
        let due = |last: u64, every: u64| (every > 0 && is_due(last, every)).then_some(last + every);
        let deep = due(record.last_deep, deep_s).map(|since| (since, true));
        deep.or(due(record.last_light, light_s).map(|since| (since, false)))
    }

    /// Whether a scrub is under way that this server leads.
    pub fn is_scrubbing(&self) -> bool {
        matches!(&self.role, Role::Primary(primary) if primary.is_scrubbing(&self.group))
    }

    /// Whether this server, not being primary, has blocks to read for a scrub.
    pub fn is_verifying(&self) -> bool {
        matches!(&self.role, Role::Member(member) if member.is_verifying())
    }

    fn take_message(
        &mut self,
        cx: &mut Context<'_>,
        from: DataServerId,
        message: PeerMessage,
        payload: Bytes,
    ) {
        match message {
            PeerMessage::Hello { config, link, floor, head, runs } => {
                if config.version > self.group.version() {
                    self.group.view.config = config;
                    self.adopt(cx);
                } else if config.version < self.group.version() {
                    return self.refuse(from, link);
                }
                let leads = self.group.config().primary == Some(from);
                match &mut self.role {
                    Role::Member(member) if leads => {
                        let outline = member::outline(floor, head, &runs);
                        member.handle_hello(&mut self.group, cx, from, link, &outline);
                    }
                    _ => self.refuse(from, link),
                }
            }
            PeerMessage::Stream { version, link, index, committed, body } => {
                let current = version == self.group.version();
                match &mut self.role {
                    Role::Member(member) if current => {
                        let group = &mut self.group;
                        if committed > 0 {
                            member.handle_committed(from, link, committed);
                        }
                        let taken = member.handle_stream(group, cx, from, (link, index), body, payload);
                        if let Taken::Busy(body, payload) = taken {
                            let message = PeerMessage::Stream { version, link, index, committed, body };
                            self.inbox.push_front((from, message, payload));
                        }
                    }
                    _ => self.refuse(from, link),
                }
            }
            PeerMessage::Committed { version, link, upto } => {
                if let Role::Member(member) = &mut self.role
                    && version == self.group.version()
                {
                    member.handle_committed(from, link, upto);
                }
            }
            answer => {
                if let Role::Primary(primary) = &mut self.role {
                    primary.handle_message(&mut self.group, cx, from, answer, payload);
                }
            }
        }
    }

    fn refuse(&mut self, to: DataServerId, link: u64) {
        let version = self.group.version();
        self.group.send(to, PeerMessage::Refused { version, link }, Bytes::new());
    }

    /// Takes the role that the newest configuration gives.
    fn adopt(&mut self, cx: &mut Context<'_>) {
        let me = self.group.me;
        if !self.group.copy.exists() || self.group.copy.pg_num == 0 {
            // What holds nothing holds it under any number of groups.
            self.group.copy.pg_num = self.group.config().pg_num;
        }
        let config = self.group.config();
        let member = config.member(me.server).is_some_and(|member| me.is(member));
        let leads = member && config.primary == Some(me.server) && config.in_sync_member(me.server).is_some();
        self.group.copy.committed = self.committed();
        let old = std::mem::replace(&mut self.role, Role::Outside);
        if !leads {
            self.group.payloads = lost::Payloads::default();
        }
        self.role = match old {
            Role::Primary(mut primary) if leads => {
                if !primary.handle_config(&mut self.group, cx) {
                    primary.resign(&mut self.group);
                    let since = primary.since();
                    primary = Box::new(Primary::new(&mut self.group, cx));
                    primary.keep_since(since);
                }
                Role::Primary(primary)
            }
            old => {
                if let Role::Primary(mut primary) = old {
                    primary.resign(&mut self.group);
                }
                if leads {
                    Role::Primary(Box::new(Primary::new(&mut self.group, cx)))
                } else if member {
                    Role::Member(MemberRole::default())
                } else {
                    Role::Outside
                }
            }
        };
    }

    /// A complete set of others holds the group, or its pool is gone: what lies here is of no more use.
    fn remove_if_stray(&mut self, cx: &mut Context<'_>) {
        let config = self.group.config();
        let held_elsewhere = config.activated && config.certain().count() >= self.group.view.size;
        // What is newer than the configuration is of a cluster that knew more than this one.
        let is_known = self.group.copy.head().version <= config.version;
        let stray = config.member(self.group.me.server).is_none() && held_elsewhere && is_known;
        self.stray_since = self.stray_since.or(Some(cx.now)).filter(|_| stray);
        self.has_been_member |= config.member(self.group.me.server).is_some();
        // A server that has started again is no member for a moment, and goes on with what it has if it is called back.
        let may_be_called =
            self.group.copy.fill.is_some() || self.group.copy.exists() && !self.has_been_member;
        let is_recent =
            self.stray_since.is_some_and(|since| cx.now.since(since) < self.group.settings.grace_ms);
        let stray = stray && !(is_recent && may_be_called);
        if self.removed || self.is_paused() || self.group.stalled || !(stray || self.orphaned) {
            return;
        }
        if self.group.copy.exists()
            && let Err(error) = self.group.copy.remove(cx, !self.orphaned)
        {
            return self.group.note("removing a group that others hold", error);
        }
        self.removed = true;
        self.group.outputs.push_back(Output::Removed);
    }
}
