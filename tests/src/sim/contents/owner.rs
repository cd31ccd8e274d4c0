//! A client that makes a file, writes, appends to, cuts, reads and removes it as a mount does, one step at a time. When its
//! session ends it goes on with another, and finds out what became of the file.

use std::collections::VecDeque;

use bytes::Bytes;
use protocol::crc32c::crc32c;
use protocol::data::{DataError, DataReply, DataRequest, DataResponse, ObjectContext};
use protocol::meta::{MetaError, MetaReply, MetaRequest, MetaResponse, REACH_MAX, ReadOp, SetAttr, WriteOp};
use protocol::replication::Position;
use protocol::split::Extent;
use protocol::{EntryName, Errno, FileKind, FileView, InodeId, Layout, ObjectId, RequestId};

use super::file::{self, File, end_of};
use super::ledger::Block;
use super::session::{Heard, Session};
use super::{PATIENCE_MS, Parcel, is_passing};
use crate::sim::actor::{Stage, Wish};
use crate::sim::program::node;
use crate::sim::world::DATA_SERVERS;

#[derive(Clone, Copy, Debug)]
enum Step {
    Find,
    Create,
    Look,
    Resize(u64),
    Unlink,
    Hold,
    /// Commits the size, and with a reach asks for the right to append without.
    Lend {
        end: u64,
        reach: u64,
    },
    Commit(Block, u64),
    Release {
        dirty: bool,
    },
    Write(Block, u64, Kind),
    Sync(Block, u64),
    Read(Block),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Overwrite,
    /// Counts when it is committed.
    Extension,
    /// Counts if the session surely lived when data servers had it.
    Append,
}

/// See the module.
pub(crate) struct FileOwner {
    name: EntryName,
    think_ms: u64,
    pub(crate) session: Session,
    steps: VecDeque<Step>,
    /// Number of the step, the same in each attempt.
    sequence: u64,
    /// The call that asks the metadata leader for it.
    call: Option<u64>,
    send_at: u64,
    inode: Option<InodeId>,
    view: Option<FileView>,
    file: File,
    last_written: Position,
}

impl FileOwner {
    pub(super) fn new(id: u32, think_ms: u64) -> Self {
        Self {
            name: EntryName::new(format!("contents-{id}")).expect("a short plain name"),
            think_ms,
            session: Session::new(),
            steps: VecDeque::new(),
            sequence: 1,
            call: None,
            send_at: 0,
            inode: None,
            view: None,
            file: File::empty(),
            last_written: Position::default(),
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.steps.is_empty() && self.session.is_attached()
    }

    pub(crate) fn wakes_at(&self) -> u64 {
        self.send_at.min(self.session.wakes_at())
    }

    pub(crate) fn tick(&mut self, stage: &mut Stage<'_>) {
        self.session.keep(stage);
        if self.send_at > stage.time {
            return;
        }
        self.send_at = stage.time + PATIENCE_MS;
        if self.steps.is_empty() && stage.is_busy_time {
            self.steps.push_back(Step::Find);
        }
        let Some(step) = self.steps.front().copied().filter(|_| self.session.id.is_some()) else { return };
        match step {
            Step::Write(block, ..) | Step::Sync(block, _) | Step::Read(block) => {
                stage.wishes.extend(self.ask_data_server(step, block));
            }
            // A new connection is attached first.
            _ if !self.session.link.is_up || !self.session.link.waiting.is_empty() => {}
            _ => self.call = self.ask_leader(step).map(|request| self.session.link.send(request, stage)),
        }
    }

    /// What it does next with the file that it has just looked at.
    fn plan(&mut self, view: &FileView, stage: &mut Stage<'_>) {
        let (size, is_chunked) = (view.attr.size, view.layout == Layout::Chunks);
        let all: Vec<Block> = file::blocks().collect();
        let (below, beyond) = all.split_at(all.partition_point(|block| end_of(*block) <= size));
        let (block, number) = (stage.rng.pick(&all), stage.oracle.fresh_value());
        let sync = stage.rng.chance(500).then_some(Step::Sync(block, number));
        let release = Step::Release { dirty: false };
        match stage.rng.below(100) {
            0..2 => self.steps.push_back(Step::Unlink),
            2..5 => self.steps.push_back(Step::Resize(0)),
            5..35 => self.steps.push_back(Step::Resize(end_of(block))),
            35..55 if is_chunked => self.steps.extend(below.iter().copied().map(Step::Read)),
            55..65 if is_chunked && !beyond.is_empty() => {
                let appended = &beyond[..stage.rng.between(1, beyond.len() as u64) as usize];
                self.steps.extend([Step::Hold, Step::Lend { end: size, reach: size + REACH_MAX / 4 }]);
                for block in appended {
                    let number = stage.oracle.fresh_value();
                    self.steps.push_back(Step::Write(*block, number, Kind::Append));
                    self.steps.extend(sync.map(|_| Step::Sync(*block, number)));
                }
                let end = end_of(appended[appended.len() - 1]);
                self.steps.extend([Step::Lend { end, reach: 0 }, release]);
            }
            _ if is_chunked && below.contains(&block) => {
                self.steps.extend([Step::Write(block, number, Kind::Overwrite)].into_iter().chain(sync));
            }
            _ => {
                self.steps.extend([Step::Hold, Step::Write(block, number, Kind::Extension)]);
                self.steps.extend([Step::Commit(block, number), release].into_iter().chain(sync));
            }
        }
    }

    fn go_on(&mut self, stage: &mut Stage<'_>) {
        self.sequence += 1;
        self.send_at = stage.time + stage.rng.between(1, self.think_ms);
    }

    // ---- the metadata cluster -------------------------------------------------------------------------------------

    fn ask_leader(&mut self, step: Step) -> Option<MetaRequest> {
        let (parent, name) = (InodeId::ROOT, self.name.clone());
        let truncate_seq = self.view.as_ref().map_or(0, FileView::truncate_seq);
        let (allocated, kill_privileges) = (0, false);
        let op = match step {
            Step::Find => return Some(MetaRequest::Read(ReadOp::Lookup { parent, name })),
            Step::Look => return Some(MetaRequest::Read(ReadOp::Confirm { inode: self.inode?, known: 0 })),
            Step::Create => WriteOp::Create { parent, name, node: node(FileKind::File), handle: None },
            Step::Unlink => WriteOp::Unlink { parent, name },
            Step::Hold => WriteOp::Hold(self.inode?),
            Step::Release { dirty } => WriteOp::ReleaseHold { inode: self.inode?, dirty },
            Step::Resize(size) => {
                self.file.may_resize(size);
                let change = SetAttr { size: Some(size), ..SetAttr::default() };
                WriteOp::Setattr { inode: self.inode?, change }
            }
            Step::Commit(block, _) => {
                let (inode, end) = (self.inode?, end_of(block));
                self.file.may_resize(end.max(self.view.as_ref()?.attr.size));
                WriteOp::CommitWrite { inode, truncate_seq, end, allocated, kill_privileges }
            }
            Step::Lend { end, reach } => {
                let inode = self.inode?;
                WriteOp::CommitAppends { inode, truncate_seq, end, allocated, reach, kill_privileges }
            }
            Step::Write(..) | Step::Sync(..) | Step::Read(_) => return None,
        };
        Some(MetaRequest::Write { sequence: self.sequence, low_water: self.sequence, op })
    }

    /// A metadata server has answered.
    pub(crate) fn answered(
        &mut self,
        call: u64,
        response: MetaResponse,
        stage: &mut Stage<'_>,
    ) -> Result<(), String> {
        match self.session.answered(call, response, stage) {
            Heard::Expired => self.give_up(stage),
            Heard::Answer(response) if self.call == Some(call) && *response != Err(MetaError::Busy) => {
                let step = self.steps.pop_front().ok_or("an answer came to no step")?;
                self.go_on(stage);
                let taken = self.take_answer(step, *response, stage);
                taken.map_err(|what| format!("{step:?} of file {:?}: {what}", self.inode))?;
            }
            Heard::Answer(_) | Heard::Map { .. } | Heard::Nothing => {}
        }
        Ok(())
    }

    fn take_answer(
        &mut self,
        step: Step,
        response: MetaResponse,
        stage: &mut Stage<'_>,
    ) -> Result<(), String> {
        let ledger = &mut stage.oracle.ledger;
        match (step, response) {
            (Step::Find, Err(MetaError::Errno(Errno::ENOENT))) => {
                ledger.files.extend(self.inode.take().map(|inode| (inode, true)));
                self.file = File::empty();
                self.steps.push_back(Step::Create);
            }
            (Step::Find, Ok(MetaReply::Entry(attr))) => {
                self.inode = Some(attr.inode);
                ledger.files.insert(attr.inode, false);
                self.steps.push_back(Step::Look);
            }
            (Step::Look, Ok(MetaReply::Confirmed { view: Some(view), .. })) => {
                let in_chunks = if view.layout == Layout::Chunks { view.attr.size } else { 0 };
                self.file.shown(view.attr.size, in_chunks, ledger.trusts_only_syncs)?;
                self.plan(&view, stage);
                self.view = Some(view);
            }
            (Step::Hold, Ok(MetaReply::Held { view, fence })) => {
                (self.view, self.session.fence) = (Some(view), self.session.fence.max(fence));
            }
            (Step::Resize(size), Ok(_)) => self.file.resized(size),
            (Step::Commit(block, number), Ok(_)) => self.file.written(block, number),
            (Step::Create | Step::Unlink | Step::Lend { .. } | Step::Release { .. }, Ok(_)) => {}
            (_, other) => return Err(format!("it was answered {other:?}")),
        }
        Ok(())
    }

    /// What was under way happens, or not.
    fn give_up(&mut self, stage: &mut Stage<'_>) {
        self.steps.clear();
        self.go_on(stage);
    }

    // ---- data servers ---------------------------------------------------------------------------------------------

    fn ask_data_server(&mut self, step: Step, block: Block) -> Option<Wish> {
        let (view, (offset, length), sequence) = (self.view.as_ref()?, block.place(), self.sequence);
        let object = ObjectId { pool: view.pool, inode: view.attr.inode, chunk: block.object };
        let (pg, config) = self.session.map.locate(object)?;
        let context = ObjectContext {
            object,
            pg_num: config.pg_num,
            chunk_size: view.chunk_size,
            truncations: view.truncations.clone(),
            fence: self.session.fence,
            ticket: view.ticket,
        };
        let mut payload = Bytes::new();
        let request = match step {
            Step::Write(_, number, kind) => {
                if kind == Kind::Append {
                    self.file.may_resize(end_of(block));
                }
                self.file.may_write(block, number);
                payload = block.filled_with(number);
                let request = RequestId { session: self.session.id?, sequence, low_water: sequence };
                DataRequest::Write { request, context, offset, crc: crc32c(&payload) }
            }
            Step::Sync(..) => DataRequest::Sync {
                pgs: vec![Extent { pg, pg_num: config.pg_num }],
                written: vec![vec![self.last_written]],
            },
            _ => DataRequest::Read { context, offset, length, floor: None, near: false, lease: false },
        };
        let parcel = Box::new(Parcel::Request { call: sequence, pg, request });
        Some(Wish::Post(DATA_SERVERS + config.primary?.0, parcel, payload))
    }

    /// A data server has answered.
    pub(super) fn replied(
        &mut self,
        sequence: u64,
        response: DataResponse,
        bytes: &[u8],
        stage: &mut Stage<'_>,
    ) -> Result<(), String> {
        let Some(step) = self.steps.front().copied().filter(|_| sequence == self.sequence) else {
            return Ok(());
        };
        let has_lost_power = stage.oracle.ledger.trusts_only_syncs;
        match (step, response) {
            (Step::Write(_, _, Kind::Append), Ok(_)) if self.session.valid_until <= stage.time => {
                return Ok(());
            }
            (Step::Write(block, number, kind), Ok(DataReply::Written { written, .. })) => {
                self.last_written = written;
                if kind != Kind::Extension {
                    self.file.written(block, number);
                }
            }
            (Step::Sync(block, number), Ok(DataReply::Synced)) => self.file.synced(block, number),
            (Step::Sync(..), Err(DataError::LostWrites)) if has_lost_power => {}
            (Step::Read(block), Ok(DataReply::Data { .. })) => {
                let found = block.number_in(bytes).and_then(|n| self.file.found(block, n, has_lost_power));
                found.map_err(|what| format!("in file {:?} {what}", self.inode))?;
            }
            (Step::Write(_, _, Kind::Extension), Err(DataError::Full)) => {
                self.steps = [step, Step::Release { dirty: true }].into();
            }
            // Only the end of a session cuts the file behind its owner's back.
            (_, Err(DataError::StaleTruncation { .. })) => self.steps.truncate(1),
            (_, Err(DataError::Fenced)) => {
                self.session.expired(stage);
                self.steps.truncate(1);
            }
            (_, Err(error)) if is_passing(&error) => return Ok(()),
            (_, other) => return Err(format!("{step:?} of file {:?} was answered {other:?}", self.inode)),
        }
        stage.oracle.ledger.calls += 1;
        self.steps.pop_front();
        self.go_on(stage);
        Ok(())
    }
}
