//! Clients' requests: judged, ordered, executed here, and sent to the members.

use std::collections::BTreeSet;

use bytes::Bytes;
use protocol::crc32c::crc32c;
use protocol::data::{DataError, DataReply, DataRequest, IO_MAX, ObjectContext};
use protocol::mask::WriteMask;
use protocol::replication::{GroupObject, LogEntry, LogOp, Position, Room, StreamBody, Unit};
use protocol::{InodeId, MapEpoch, RequestId, Truncation};

use super::cold::{self, Edit, Turn};
use super::commit::{HeldRead, Pending};
use super::peer::{Peer, Stage};
use super::retry::Retry;
use super::versions::{Change, Space};
use super::{Primary, Request};
use crate::pg::copy::OpBytes;
use crate::pg::group::{Group, touches};
use crate::pg::read;
use crate::pg::table::Seen;
use crate::pg::truncation;
use crate::pg::types::{Context, Output, RequestToken};
use crate::pg::versions::Versioning;
use crate::store::{BLOCK_BYTES, ObjectInfo, StoreError};

/// What became of a request.
enum Attempt {
    /// It is answered or ordered.
    Done,
    /// Its place in the window, the store or the map is not there yet.
    Later(Request),
    /// It has saved or pruned some versions, and lets others go first with the rest.
    Begun(Request),
}

/// Either an answer or a reason to wait.
pub(super) type Judged<T> = Result<T, Verdict>;

pub(super) enum Verdict {
    Refuse(DataError),
    Wait,
    Damaged { object: GroupObject, offset: u32, length: u32 },
    Fetch(Box<cold::Want>),
}

impl From<DataError> for Verdict {
    fn from(error: DataError) -> Self {
        Verdict::Refuse(error)
    }
}

impl Primary {
    /// Takes a request at whose arrival, or later, no other primary served.
    pub(super) fn admit(&mut self, g: &mut Group, cx: &mut Context<'_>, request: Request) {
        let waits_in_line = !self.queue.is_empty() && !matches!(request.body, DataRequest::Read { .. });
        if let Some(unit) = changed(&request.body).filter(|_| waits_in_line) {
            self.leases.are_in_the_way(cx.now, unit);
        }
        let token = request.token;
        let attempt = if waits_in_line { Attempt::Later(request) } else { self.attempt(g, cx, request) };
        if let Attempt::Later(request) | Attempt::Begun(request) = attempt {
            if self.queue.len() >= g.settings.queue_max {
                return refuse(g, token, DataError::Overloaded);
            }
            self.queue.push_back(request);
        }
    }

    /// Orders what waited for its place.
    pub(in crate::pg) fn drain_queue(&mut self, g: &mut Group, cx: &mut Context<'_>) {
        while let Some(request) = self.queue.pop_front() {
            match self.attempt(g, cx, request) {
                Attempt::Done => {}
                Attempt::Later(request) => return self.queue.push_front(request),
                Attempt::Begun(request) => return self.queue.push_back(request),
            }
        }
    }

    fn attempt(&mut self, g: &mut Group, cx: &mut Context<'_>, mut request: Request) -> Attempt {
        let before = (g.copy.head(), request.next_chunk);
        self.cold.carried = std::mem::take(&mut request.carried);
        let verdict = self.judge(g, cx, &mut request);
        request.carried = std::mem::take(&mut self.cold.carried);
        match verdict {
            Ok(()) => Attempt::Done,
            Err(Verdict::Wait) if (g.copy.head(), request.next_chunk) != before => Attempt::Begun(request),
            Err(Verdict::Wait) => Attempt::Later(request),
            Err(Verdict::Refuse(DataError::Full))
                if matches!(changed(&request.body), Some(Unit::Object(_)))
                    && cold::expects_room(self, g, cx) =>
            {
                refuse(
                    g,
                    request.token,
                    DataError::Unavailable("it waits for conversion to free space".to_owned()),
                );
                Attempt::Done
            }
            Err(Verdict::Refuse(error)) => {
                refuse(g, request.token, error);
                Attempt::Done
            }
            Err(Verdict::Fetch(want)) => {
                self.cold.fetches.park(g, cx.now, *want, request);
                Attempt::Done
            }
            Err(Verdict::Damaged { object, offset, length }) => {
                self.begin_repair(g, cx.now, object, offset, length, Some(request));
                Attempt::Done
            }
        }
    }

    fn judge(&mut self, g: &mut Group, cx: &mut Context<'_>, request: &mut Request) -> Judged<()> {
        if !self.serves(g, cx) {
            return Err(self.why_not_serving(g, cx).into());
        }
        if self.waits_for_split(g, &request.body) {
            return Err(Verdict::Wait);
        }
        if read::names_other_extent(g, &request.body) {
            return Err(DataError::NotPrimary { version: g.version() }.into());
        }
        if touched(&request.body).is_some_and(|unit| self.is_pulling(unit)) {
            return Err(Verdict::Wait);
        }
        if changed(&request.body).is_some_and(|unit| self.leases.are_in_the_way(cx.now, unit)) {
            return Err(Verdict::Wait);
        }
        let token = request.token;
        let stamp = match (&request.versioning, &request.body) {
            (None, _) | (Some(Versioning::Referable), DataRequest::Read { .. }) => None,
            (Some(Versioning::Stamp(stamp @ 1..)), body) if changed(body).is_some() => Some(*stamp),
            (Some(Versioning::Synced(stamp @ (None | Some(1..)))), DataRequest::Write { .. }) => *stamp,
            (Some(Versioning::At(revision)), DataRequest::Read { context, offset, length, .. }) => {
                return self.read_at(g, cx, token, (*revision, context), (*offset, *length));
            }
            (Some(Versioning::Barrier(fence)), DataRequest::Sync { .. }) => {
                self.catch_up(g, *fence).map(|()| None)?
            }
            (Some(Versioning::Prune(pruning)), DataRequest::Sync { .. }) => {
                self.catch_up(g, pruning.fence)?;
                self.prune(g, cx, pruning, &mut request.next_chunk).map(|()| None)?
            }
            (Some(Versioning::Survey(survey)), DataRequest::List { .. }) => {
                return self.survey_at(g, cx, token, survey);
            }
            (
                Some(Versioning::Revert(revert)),
                &DataRequest::Zero { request: id, ref context, offset, length },
            ) => {
                let bytes = self.reverted(g, cx, (revert, context), (offset, length))?;
                return self.modify(
                    g,
                    cx,
                    (token, false),
                    id,
                    (context, Some(revert.stamp)),
                    (offset, length),
                    Some(bytes),
                    None,
                );
            }
            (Some(other), _) => {
                return Err(DataError::Malformed(format!("{other:?} does not go with this request")).into());
            }
        };
        match &request.body {
            DataRequest::Read { context, offset, length, near, lease, .. } => self.read(
                g,
                cx,
                token,
                context,
                (*offset, *length),
                (*near, request.versioning.is_some(), *lease),
            ),
            DataRequest::Measure { context } => self.measure(g, cx, token, context),
            DataRequest::Write { request: id, context, offset, crc } => {
                let length = request.payload.len() as u32;
                if length == 0 || length > IO_MAX {
                    let why = format!("a write of {length} bytes; 1 to {IO_MAX} are possible");
                    return Err(DataError::Malformed(why).into());
                }
                let bytes = OpBytes { bytes: request.payload.clone(), crc: *crc };
                self.modify(
                    g,
                    cx,
                    (token, matches!(request.versioning, Some(Versioning::Synced(_)))),
                    *id,
                    (context, stamp),
                    (*offset, length),
                    Some(bytes),
                    request.mask.as_ref(),
                )
            }
            DataRequest::Zero { request: id, context, offset, length } => {
                self.modify(g, cx, (token, false), *id, (context, stamp), (*offset, *length), None, None)
            }
            DataRequest::Sync { written, .. } => {
                let is_there = |at: &Position| g.config().holds(*at);
                if !written.iter().flatten().all(is_there)
                    || written.iter().flatten().filter(|last| g.copy.report_lost_writes(**last)).count() > 0
                {
                    return Err(DataError::LostWrites.into());
                }
                self.begin_sync(g, token, DataReply::Synced);
                Ok(())
            }
            DataRequest::Scrub { .. } | DataRequest::List { .. } => {
                Err(DataError::Malformed("neither a scrub nor a list is an operation on objects".to_owned())
                    .into())
            }
            DataRequest::TrimInode { inode, chunk_size, truncations, floor, .. } => {
                let trim = Trim { inode: *inode, chunk_size: *chunk_size, truncations, floor: *floor };
                self.cold.await_promotions(Unit::Inode(*inode), self.committed)?;
                if let Some(stamp) = stamp {
                    self.save_trimmed(g, cx, (stamp, &mut request.next_chunk), &trim)?;
                }
                self.trim(g, cx, Some(token), &trim)?;
                cold::note_trim(&mut Turn { p: self, g, cx }, &trim);
                Ok(())
            }
        }
    }

    /// Whether it serves, and its index has every acknowledged change of the inode's objects.
    pub(in crate::pg) fn has_every_object(&self, g: &Group, cx: &Context<'_>, inode: InodeId) -> bool {
        self.serves(g, cx)
            && g.has_primary_lease(cx)
            && !g.is_undivided()
            && !self.is_pulling(Unit::Inode(inode))
    }

    fn why_not_serving(&self, g: &Group, cx: &Context<'_>) -> DataError {
        DataError::Unavailable(if !cx.leased() {
            "this server has lost contact with the metadata cluster".to_owned()
        } else {
            format!("a new primary is taking over in configuration {}", g.version())
        })
    }

    /// Executes a read now; the answer waits if it shows something that may still be lost.
    fn read(
        &mut self,
        g: &mut Group,
        cx: &mut Context<'_>,
        token: RequestToken,
        context: &ObjectContext,
        (offset, length): (u32, u32),
        (near, is_referable, lease): (bool, bool, bool),
    ) -> Judged<()> {
        self.catch_up(g, context.fence)?;
        if length > IO_MAX || offset.checked_add(length).is_none() {
            return Err(DataError::Malformed(format!("a read of {length} bytes at {offset}")).into());
        }
        let object = read::object(context);
        let found = cold::look(self, g, cx, context, (offset, length), (near, is_referable))?;
        let read::Found { payload, crc, changed, placed } = found;
        let leased = lease && self.leases.grant(cx.now, object);
        let reply = DataReply::Data { crc, at: Position::default(), member: None, changed, placed, leased };
        self.show(g, token, object, reply, payload)
    }

    fn measure(
        &mut self,
        g: &mut Group,
        cx: &mut Context<'_>,
        token: RequestToken,
        context: &ObjectContext,
    ) -> Judged<()> {
        self.catch_up(g, context.fence)?;
        let object = read::object(context);
        let length = match read::length(g, cx, context) {
            Ok(length) => length.min(u64::from(context.chunk_size)) as u32,
            Err(read::Failure::Refused(error)) => return Err(error.into()),
            Err(read::Failure::Store(error)) => return Err(trouble(g, object, (0, 0), error)),
        };
        self.show(g, token, object, DataReply::Measured { length }, Bytes::new())
    }

    /// Answers what was found of an object, when none of it can be lost any more.
    fn show(
        &mut self,
        g: &mut Group,
        token: RequestToken,
        object: GroupObject,
        reply: DataReply,
        payload: Bytes,
    ) -> Judged<()> {
        let unit = Unit::Object(object);
        let until = self.pending.iter().rev().find(|p| touches(p.unit, unit)).map_or(0, |p| p.sequence);
        let is_doubtful = self.committed < self.inherited
            && g.copy.log.units_after(self.committed).any(|changed| touches(changed, unit));
        let until = if is_doubtful { until.max(self.inherited) } else { until };
        if until <= self.committed {
            g.answer(token, reply, payload);
        } else if self.reads.len() >= g.settings.queue_max {
            return Err(DataError::Overloaded.into());
        } else {
            self.reads.push(HeldRead { until, token, reply, payload });
        }
        Ok(())
    }

    /// A write (with bytes) or the making of zeros.
    #[allow(clippy::too_many_arguments, reason = "the parts of two messages that are treated alike")]
    fn modify(
        &mut self,
        g: &mut Group,
        cx: &mut Context<'_>,
        (token, is_synced): (RequestToken, bool),
        request: RequestId,
        (context, stamp): (&ObjectContext, Option<u64>),
        (offset, length): (u32, u32),
        bytes: Option<OpBytes>,
        mask: Option<&WriteMask>,
    ) -> Judged<()> {
        self.catch_up(g, context.fence)?;
        if offset.checked_add(length).is_none_or(|end| end > context.chunk_size) {
            let why = format!("{length} bytes at {offset} do not fit into a chunk of {}", context.chunk_size);
            return Err(DataError::Malformed(why).into());
        }
        g.view.fences.judge(request.session, context.fence)?;
        match g.copy.table.seen(request) {
            Seen::New => {}
            Seen::Superseded => return Err(DataError::Superseded.into()),
            Seen::Ordered { allocated, at } => {
                let (object, payload) = (read::object(context), bytes.unwrap_or_default().bytes);
                self.check_retry(g, cx, &Retry { request, at, object, offset, length, payload })?;
                match is_synced {
                    true => self.begin_sync(g, token, synced_reply(allocated)),
                    false => self.answer_again(g, token, allocated, at),
                }
                return Ok(());
            }
        }
        let object = read::object(context);
        let info = g.copy.info(cx, object).map_err(|error| trouble(g, object, (offset, length), error))?;
        let grows = bytes.is_some() && needs_space(info, offset + length);
        self.check_writable(g, grows && self.is_full(cx))?;
        let newest = read::check_fresh(g, &context.truncations, object, info)?;
        let cut = info.filter(|info| info.truncate_seq < newest).map(|info| {
            let cut =
                truncation::cut(&context.truncations, info.truncate_seq, object.chunk, context.chunk_size);
            info.size.min(cut.map_or(u64::MAX, u64::from)) as u32
        });
        let creates_nothing = bytes.is_none() && info.is_none();
        if let Some(stamp) = g.view.fences.raise(object.inode, stamp).filter(|_| !creates_nothing) {
            let (chunk_size, info) = (context.chunk_size, info.unwrap_or_default());
            let change = Change { chunk: object, chunk_size, info, cut, bytes: offset..offset + length };
            self.save(g, cx, stamp, &change, Space::Ordinary)?;
        }
        let (size, is_punch) = (info.map_or(0, |info| info.size as u32), bytes.is_none());
        let edit = Edit {
            object,
            size,
            cut: cut.map(|size| (size, newest)),
            bytes: offset..offset + length,
            is_punch,
        };
        let coded = cold::prepare(&mut Turn { p: self, g, cx }, &edit)?;
        self.check_window(g, bytes.as_ref().map_or(0, |data| data.bytes.len()))?;
        let bytes = match (bytes, mask) {
            (Some(data), Some(mask)) => Some(merge(self, g, cx, context, offset, &data.bytes, mask)?),
            (bytes, _) => bytes,
        };
        let op = match &bytes {
            Some(_) => LogOp::Write { object, cut, truncate_seq: newest, offset, length },
            None => LogOp::Zero { object, cut, truncate_seq: newest, offset, length },
        };
        // Truncated, the file does not count any more what is cut only now.
        let kept = |cut: u32| u64::from(cut).next_multiple_of(BLOCK_BYTES as u64);
        let forgotten =
            cut.zip(info).map_or(0, |(cut, info)| info.allocated_bytes.saturating_sub(kept(cut)) as i64);
        let forgotten = forgotten + coded;
        let asked = Asked { request: Some(request), grows, forgotten, token: (!is_synced).then_some(token) };
        let allocated = self.order(g, cx, asked, op, bytes.unwrap_or_default())?;
        if is_synced {
            self.begin_sync(g, token, synced_reply(allocated + forgotten));
        }
        if allocated > 0 {
            cold::note_room(g);
        }
        if !creates_nothing {
            g.stats.changed(object, info, allocated);
        }
        Ok(())
    }

    pub(super) fn trim(
        &mut self,
        g: &mut Group,
        cx: &mut Context<'_>,
        token: Option<RequestToken>,
        &Trim { inode, chunk_size, truncations, floor }: &Trim<'_>,
    ) -> Judged<()> {
        self.check_writable(g, false)?;
        self.check_window(g, 0)?;
        let op = LogOp::Trim { inode, chunk_size, truncations: truncations.to_vec(), floor };
        let first = GroupObject { inode, chunk: 0 };
        let count = |g: &mut Group, cx: &mut Context<'_>| match g.copy.objects_of(cx, inode.0) {
            Ok(objects) => Ok(objects.len() as u64),
            Err(error) => Err(trouble(g, first, (0, 0), error)),
        };
        let before = count(g, cx)?;
        let asked = Asked { request: None, grows: false, forgotten: 0, token };
        let allocated = self.order(g, cx, asked, op, OpBytes::default())?;
        // It is ordered: counting wrongly would be no reason to refuse it.
        let removed = before - count(g, cx).unwrap_or(before).min(before);
        g.stats.trimmed(inode, removed, allocated);
        Ok(())
    }

    /// Gives the operation its place, executes it here and sends it to the members.
    pub(super) fn order(
        &mut self,
        g: &mut Group,
        cx: &mut Context<'_>,
        Asked { request, grows, forgotten, token }: Asked,
        op: LogOp,
        data: OpBytes,
    ) -> Judged<i64> {
        let sequence = g.copy.head().sequence + 1;
        let position = Position { version: g.version(), sequence };
        let mut entry = LogEntry { position, request, op, allocated: 0 };
        let unit = entry.op.unit();
        let span = match &entry.op {
            LogOp::Write { offset, length, .. } | LogOp::Zero { offset, length, .. } => (*offset, *length),
            LogOp::Trim { .. } | LogOp::Split { .. } => (0, 0),
        };
        let entries = vec![(entry.clone(), Some(data.clone()))];
        // What is acknowledged elsewhere may use the reserve, and what frees as much as it takes; this is neither yet.
        let skip = BTreeSet::new();
        let mut how = g.ordered(&skip);
        how.use_reserve = !grows;
        let submitted = match g.copy.execute(cx, entries, &how) {
            Ok(submitted) => submitted,
            Err(error) => {
                let object = match (&error, unit) {
                    (StoreError::Corrupt { key, .. }, _) => {
                        GroupObject { inode: InodeId(key.inode), chunk: key.chunk }
                    }
                    (_, Unit::Object(object)) => object,
                    (_, Unit::Inode(inode)) => GroupObject { inode, chunk: 0 },
                    (_, Unit::Group) => GroupObject { inode: InodeId(0), chunk: 0 },
                };
                return Err(trouble(g, object, span, error));
            }
        };
        entry.allocated = submitted.allocated_delta + forgotten;
        g.copy.settle_allocated(entry.allocated);
        let reply = match unit {
            Unit::Object(_) => {
                DataReply::Written { allocated: entry.allocated, at: position, written: position }
            }
            Unit::Inode(_) | Unit::Group => DataReply::Trimmed { allocated: entry.allocated },
        };
        let (bytes, mut tokens) = (data.bytes.len(), Vec::new());
        if let (LogOp::Trim { .. }, Some(token)) = (&entry.op, token) {
            // The metadata cluster forgets the truncations then: after a loss of power nobody would cut again.
            self.begin_sync(g, token, reply.clone());
        } else {
            tokens.extend(token);
        }
        self.pending.push_back(Pending { sequence, unit, bytes, reply, tokens });
        self.pending_bytes += bytes;
        g.payloads.keep(position, &data.bytes, &g.settings);
        assert!(self.pending.len() <= g.settings.window_ops, "a certain member can be sent what it lacks");
        self.send_to_members(g, &entry, &data);
        Ok(submitted.allocated_delta)
    }

    pub(super) fn send_to_members(&mut self, g: &mut Group, entry: &LogEntry, data: &OpBytes) {
        for peer in self.peers.values_mut().filter(|peer| peer.stage == Stage::Streaming) {
            let apply = match (&peer.fill, entry.op.unit()) {
                (Some(fill), Unit::Object(object)) => fill.covers(object),
                // A trim only removes; what it finds it may cut, and the rest is copied later anyway.
                (Some(_), Unit::Inode(_) | Unit::Group) | (None, _) => true,
            };
            let OpBytes { bytes: payload, crc } = if apply { data.clone() } else { OpBytes::default() };
            peer.stream(g, StreamBody::Append { entry: entry.clone(), apply, crc }, payload);
        }
    }

    /// The client knows of a fenced session: so must this server, before it orders anything for it.
    fn catch_up(&self, g: &mut Group, fence: MapEpoch) -> Judged<()> {
        if fence > g.view.epoch {
            g.outputs.push_back(Output::FetchMap);
            return Err(Verdict::Wait);
        }
        Ok(())
    }

    pub(super) fn is_full(&self, cx: &Context<'_>) -> bool {
        let is_full = |peer: &Peer| peer.room == Room::Full && !peer.waits_for_room();
        cx.store.room() == Room::Full || self.peers.values().any(is_full)
    }

    pub(super) fn check_writable(&self, g: &Group, full: bool) -> Judged<()> {
        if !self.has_quorum(g) {
            let (certain, least) = (g.config().certain().count(), g.view.min_size);
            let why = format!("{certain} replicas are up to date, {least} are needed for writing");
            return Err(DataError::Unavailable(why).into());
        }
        if full { Err(DataError::Full.into()) } else { Ok(()) }
    }

    pub(super) fn check_window(&self, g: &Group, bytes: usize) -> Judged<()> {
        self.check_window_for(g, 1, bytes)
    }

    /// Waits unless so many operations with so many bytes fit.
    pub(super) fn check_window_for(&self, g: &Group, ops: usize, bytes: usize) -> Judged<()> {
        let bytes_fit = self.pending.is_empty() || self.pending_bytes + bytes <= g.settings.window_bytes;
        if g.stalled || self.pending.len() + ops > g.settings.window_ops || !bytes_fit {
            return Err(Verdict::Wait);
        }
        Ok(())
    }
}

/// The reply to a [synced](Versioning::Synced) write.
fn synced_reply(allocated: i64) -> DataReply {
    DataReply::Written { allocated, at: Position::default(), written: Position::default() }
}

/// Who asked for an operation, and whether it needs space.
pub(super) struct Asked {
    pub(super) request: Option<RequestId>,
    pub(super) grows: bool,
    /// Bytes here that its file does not count any more, less the coded ones that it counts already.
    pub(super) forgotten: i64,
    pub(super) token: Option<RequestToken>,
}

/// As in [`DataRequest::TrimInode`].
pub(super) struct Trim<'a> {
    pub(super) inode: InodeId,
    pub(super) chunk_size: u32,
    pub(super) truncations: &'a [Truncation],
    pub(super) floor: u64,
}

/// Turns a masked write into a plain one. It is ordered in the same step, so no other write comes between the read and it, and
/// the members and the log never see a mask.
fn merge(
    primary: &Primary,
    g: &mut Group,
    cx: &mut Context<'_>,
    context: &ObjectContext,
    offset: u32,
    data: &[u8],
    mask: &WriteMask,
) -> Judged<OpBytes> {
    let span = (offset, data.len() as u32);
    let current = cold::look(primary, g, cx, context, span, (false, false))?.payload;
    let bytes = mask.merge(&current, data);
    Ok(OpBytes { crc: crc32c(&bytes), bytes })
}

/// Whether a write up to `end` may need space: not in an object without holes that has all of it already.
fn needs_space(info: Option<ObjectInfo>, end: u32) -> bool {
    let block = BLOCK_BYTES as u64;
    info.is_none_or(|info| {
        let whole = info.size.next_multiple_of(block);
        info.allocated_bytes < whole || u64::from(end) > whole
    })
}

/// What an error of the store means for the request.
pub(super) fn trouble(
    g: &mut Group,
    object: GroupObject,
    (offset, length): (u32, u32),
    error: StoreError,
) -> Verdict {
    match error {
        StoreError::Busy => {
            g.stall();
            Verdict::Wait
        }
        StoreError::Full { .. } => Verdict::Refuse(DataError::Full),
        StoreError::BadChecksum { .. } | StoreError::Invalid(_) => {
            Verdict::Refuse(DataError::Malformed(error.to_string()))
        }
        StoreError::Corrupt { block, .. } => {
            g.note("serving a request", error);
            let block_start = block * BLOCK_BYTES as u32;
            let start = offset.min(block_start);
            let end = (offset + length).max(block_start + BLOCK_BYTES as u32);
            Verdict::Damaged { object, offset: start, length: end - start }
        }
        StoreError::Failed(_) | StoreError::Damaged(_) | StoreError::Refused(_) => {
            let why = error.to_string();
            g.note("serving a request", error);
            Verdict::Refuse(DataError::Unavailable(why))
        }
    }
}

pub(super) fn refuse(g: &mut Group, token: RequestToken, error: DataError) {
    g.outputs.push_back(Output::Reply { token, response: Err(error), payload: Bytes::new() });
}

/// What a request changes.
fn changed(body: &DataRequest) -> Option<Unit> {
    match body {
        DataRequest::Write { .. } | DataRequest::Zero { .. } | DataRequest::TrimInode { .. } => touched(body),
        _ => None,
    }
}

/// What a request looks at or changes.
fn touched(body: &DataRequest) -> Option<Unit> {
    match body {
        DataRequest::Read { context, .. }
        | DataRequest::Measure { context }
        | DataRequest::Write { context, .. }
        | DataRequest::Zero { context, .. } => Some(Unit::Object(read::object(context))),
        DataRequest::TrimInode { inode, .. } => Some(Unit::Inode(*inode)),
        DataRequest::Sync { .. } | DataRequest::Scrub { .. } | DataRequest::List { .. } => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_writes_into_what_is_there_need_no_space() {
        let info =
            |size, allocated_bytes| Some(ObjectInfo { size, allocated_bytes, ..ObjectInfo::default() });
        assert!(needs_space(None, 10));
        assert!(!needs_space(info(5000, 8192), 5000));
        assert!(!needs_space(info(5000, 8192), 8192), "the last block has room");
        assert!(needs_space(info(5000, 8192), 8193));
        assert!(needs_space(info(5000, 4096), 10), "it has a hole");
    }
}
