//! What a client of the plain protocol does: two programs, each with one call under way at a time.

use std::collections::BTreeMap;

use protocol::meta::{
    LockHolderInfo, LockRequest, LockResource, MetaError, MetaReply, NewNode, Push, ReadOp, WriteOp,
};
use protocol::{EntryName, Errno, FileKind, InodeId, Layout, SessionId};

use super::linear::{LockOp, RegisterOp};
use super::oracle::Oracle;
use crate::simulation::rng::Rng;

/// Something that a program asks for.
#[derive(Clone, Debug)]
pub(crate) enum Ask {
    Read(ReadOp),
    Write(WriteOp),
}

/// How it ended.
#[derive(Clone, Debug)]
#[allow(clippy::large_enum_variant, reason = "the large one is the common one")]
pub(crate) enum Outcome {
    Reply(MetaReply),
    Error(MetaError),
    /// The session ended: it happened, or not.
    Unknown,
}

/// What a program sees of its client.
pub(crate) struct Scene<'a> {
    pub(crate) client: u32,
    pub(crate) session: SessionId,
    pub(crate) time: u64,
    pub(crate) rng: &'a mut Rng,
    pub(crate) oracle: &'a mut Oracle,
    /// New work is wanted.
    pub(crate) is_busy_time: bool,
}

/// Registers that all clients share, and locks.
pub(crate) const REGISTERS: u32 = 3;
pub(crate) const LOCKS: u32 = 2;

fn name(text: &str) -> EntryName {
    EntryName::new(text.as_bytes()).expect("a short plain name")
}

fn node(kind: FileKind) -> NewNode {
    NewNode { kind, mode: 0o700, uid: 1, gid: 1, rdev: 0, target: Vec::new() }
}

fn bytes_of(reply: &MetaReply) -> Option<(InodeId, Vec<u8>)> {
    match reply {
        MetaReply::View(view) => match &view.layout {
            Layout::Inline(bytes) => {
                let mut bytes = bytes.clone();
                bytes.resize(view.attr.size as usize, 0);
                Some((view.attr.inode, bytes))
            }
            Layout::Chunks => None,
        },
        _ => None,
    }
}

fn numbers(bytes: &[u8]) -> Vec<u64> {
    let number = |chunk: &[u8]| {
        let mut eight = [0; 8];
        eight[..chunk.len()].copy_from_slice(chunk);
        u64::from_le_bytes(eight)
    };
    bytes.chunks(8).map(number).collect()
}

// ---- registers --------------------------------------------------------------------------------------------------

/// Writes and reads numbers in files that everybody shares.
#[derive(Default)]
pub(crate) struct Registers {
    inodes: BTreeMap<u32, InodeId>,
    under_way: Option<(u32, RegisterStep, u64)>,
}

#[derive(Clone, Copy, Debug)]
enum RegisterStep {
    Find,
    Make,
    Write(u64),
    Read,
}

impl Registers {
    pub(crate) fn next(&mut self, scene: &mut Scene<'_>) -> Option<Ask> {
        if !scene.is_busy_time {
            return None;
        }
        let register = scene.rng.below(u64::from(REGISTERS)) as u32;
        let (step, ask) = match self.inodes.get(&register) {
            None => {
                let ask = ReadOp::Lookup { parent: InodeId::ROOT, name: name(&format!("r{register}")) };
                (RegisterStep::Find, Ask::Read(ask))
            }
            Some(inode) if scene.rng.chance(500) => {
                let value = scene.oracle.fresh_value();
                let data = value.to_le_bytes().to_vec();
                let op =
                    WriteOp::WriteInline { inode: *inode, offset: Some(0), data, kill_privileges: false };
                (RegisterStep::Write(value), Ask::Write(op))
            }
            Some(inode) => (RegisterStep::Read, Ask::Read(ReadOp::View { inode: *inode, known: 0 })),
        };
        self.under_way = Some((register, step, scene.time));
        Some(ask)
    }

    /// A write that is under way may happen, or not.
    pub(crate) fn session_ended(&mut self, oracle: &mut Oracle) {
        if let Some((register, RegisterStep::Write(value), invoked)) = self.under_way.take() {
            oracle.register_call(register, RegisterOp::Write(value), invoked, None);
        }
    }

    /// Goes on after an answer; what is to be asked next, if it is not done.
    pub(crate) fn done(&mut self, scene: &mut Scene<'_>, outcome: &Outcome) -> Result<Option<Ask>, String> {
        let Some((register, step, invoked)) = self.under_way.take() else {
            return Err("an answer that nobody waits for".to_owned());
        };
        let now = Some(scene.time);
        match (step, outcome) {
            (RegisterStep::Find | RegisterStep::Make, Outcome::Reply(MetaReply::Entry(attr))) => {
                self.inodes.insert(register, attr.inode);
            }
            (RegisterStep::Find, Outcome::Error(MetaError::Errno(Errno::ENOENT))) => {
                self.under_way = Some((register, RegisterStep::Make, invoked));
                let (parent, name) = (InodeId::ROOT, name(&format!("r{register}")));
                let op = WriteOp::Create { parent, name, node: node(FileKind::File), handle: None };
                return Ok(Some(Ask::Write(op)));
            }
            (RegisterStep::Make, Outcome::Error(MetaError::Errno(Errno::EEXIST))) => {}
            (RegisterStep::Write(value), Outcome::Reply(MetaReply::Written { .. })) => {
                scene.oracle.register_call(register, RegisterOp::Write(value), invoked, now);
            }
            (RegisterStep::Write(value), Outcome::Unknown) => {
                scene.oracle.register_call(register, RegisterOp::Write(value), invoked, None);
            }
            (RegisterStep::Read, Outcome::Reply(reply)) => {
                let (_, bytes) = bytes_of(reply).ok_or_else(|| format!("a view with {reply:?}"))?;
                let value = numbers(&bytes).first().copied().unwrap_or(0);
                scene.oracle.register_call(register, RegisterOp::Read(value), invoked, now);
            }
            (_, Outcome::Unknown) => {}
            (step, outcome) => return Err(format!("register {register}: {step:?} answered by {outcome:?}")),
        }
        Ok(None)
    }
}

// ---- locks ------------------------------------------------------------------------------------------------------

/// Takes, holds and gives back named locks.
#[derive(Default)]
pub(crate) struct Locks {
    state: LockState,
}

#[derive(Clone, Copy, Debug, Default)]
enum LockState {
    #[default]
    Free,
    Asking {
        lock: u32,
        invoked: u64,
    },
    /// Queued; looks at its place at `look_at`.
    Waiting {
        lock: u32,
        invoked: u64,
        waiter: u64,
        look_at: u64,
        is_looking: bool,
    },
    Cancelling {
        lock: u32,
        invoked: u64,
        cancelled: u64,
    },
    Holding {
        lock: u32,
        until: u64,
    },
    Releasing {
        lock: u32,
        invoked: u64,
    },
}

fn resource(lock: u32) -> LockResource {
    LockResource::Named(name(&format!("l{lock}")))
}

impl Locks {
    /// When it wants to be asked for its next step, if that is not now.
    pub(crate) fn wakes_at(&self) -> Option<u64> {
        match self.state {
            LockState::Waiting { look_at, is_looking: false, .. } => Some(look_at),
            LockState::Holding { until, .. } => Some(until),
            _ => None,
        }
    }

    pub(crate) fn is_idle(&self) -> bool {
        matches!(self.state, LockState::Free)
    }

    pub(crate) fn next(&mut self, scene: &mut Scene<'_>) -> Option<Ask> {
        let time = scene.time;
        match self.state {
            LockState::Free if scene.is_busy_time => {
                let lock = scene.rng.below(u64::from(LOCKS)) as u32;
                self.state = LockState::Asking { lock, invoked: time };
                let request = LockRequest { owner: 1, exclusive: true, start: 0, end: u64::MAX, pid: 1 };
                let (wait, holder) = (scene.rng.chance(500), LockHolderInfo::default());
                Some(Ask::Write(WriteOp::Lock { resource: resource(lock), request, wait, holder }))
            }
            LockState::Waiting { lock, invoked, waiter, look_at, is_looking: false } if look_at <= time => {
                if scene.rng.chance(200) || !scene.is_busy_time {
                    self.state = LockState::Cancelling { lock, invoked, cancelled: time };
                    return Some(Ask::Write(WriteOp::CancelWait { resource: resource(lock), waiter }));
                }
                self.state = LockState::Waiting { lock, invoked, waiter, look_at, is_looking: true };
                Some(Ask::Read(ReadOp::WaitState { resource: resource(lock), waiter }))
            }
            LockState::Holding { lock, until } if until <= time => {
                self.state = LockState::Releasing { lock, invoked: time };
                scene.oracle.given_up(lock, scene.client);
                let (start, end) = (0, u64::MAX);
                Some(Ask::Write(WriteOp::Unlock { resource: resource(lock), owner: 1, start, end }))
            }
            _ => None,
        }
    }

    pub(crate) fn done(&mut self, scene: &mut Scene<'_>, outcome: &Outcome) -> Result<(), String> {
        let (session, time) = (scene.session.0, scene.time);
        let state = std::mem::take(&mut self.state);
        match (state, outcome) {
            (LockState::Asking { lock, invoked }, Outcome::Reply(MetaReply::Granted { token, .. })) => {
                self.hold(scene, lock, invoked, *token)?;
            }
            (LockState::Asking { lock, invoked }, Outcome::Reply(MetaReply::Queued { waiter })) => {
                let look_at = time + 1_000;
                self.state =
                    LockState::Waiting { lock, invoked, waiter: *waiter, look_at, is_looking: false };
            }
            (LockState::Asking { lock, invoked }, Outcome::Error(MetaError::Errno(Errno::EAGAIN))) => {
                scene.oracle.lock_call(lock, LockOp::Busy(session), invoked, Some(time));
            }
            (LockState::Waiting { lock, invoked, .. }, Outcome::Reply(MetaReply::Granted { token, .. })) => {
                self.hold(scene, lock, invoked, *token)?;
            }
            (LockState::Waiting { lock, invoked, waiter, .. }, Outcome::Reply(MetaReply::Queued { .. })) => {
                let look_at = time + 1_000;
                self.state = LockState::Waiting { lock, invoked, waiter, look_at, is_looking: false };
            }
            (LockState::Cancelling { lock, invoked, cancelled }, Outcome::Reply(MetaReply::Done)) => {
                scene.oracle.lock_call(lock, LockOp::Acquire(session), invoked, None);
                scene.oracle.lock_call(lock, LockOp::Release(session), cancelled, Some(time));
            }
            (LockState::Releasing { lock, invoked }, Outcome::Reply(MetaReply::Done)) => {
                scene.oracle.lock_call(lock, LockOp::Release(session), invoked, Some(time));
            }
            (state, Outcome::Unknown) => {
                self.state = state;
                self.session_ended(scene.client, scene.session, scene.oracle);
            }
            // A connection that was attached when the session's end was on its way: what is asked next tells it.
            (state @ LockState::Waiting { .. }, Outcome::Error(MetaError::Errno(Errno::ENOENT)))
                if scene.oracle.is_ending(scene.session) =>
            {
                self.state = state;
                self.session_ended(scene.client, scene.session, scene.oracle);
            }
            // The grant was told by a push while the question was on its way; or the push comes after it.
            (LockState::Holding { lock, until }, _) => self.state = LockState::Holding { lock, until },
            (state, outcome) => return Err(format!("lock: {state:?} answered by {outcome:?}")),
        }
        Ok(())
    }

    pub(crate) fn pushed(&mut self, scene: &mut Scene<'_>, push: &Push) -> Result<(), String> {
        if let Push::LockGranted { resource: what, waiter, token, .. } = push
            && let LockState::Waiting { lock, invoked, waiter: mine, is_looking, .. } = self.state
            && *waiter == mine
            && *what == resource(lock)
            && !is_looking
        {
            self.hold(scene, lock, invoked, *token)?;
        }
        Ok(())
    }

    fn hold(&mut self, scene: &mut Scene<'_>, lock: u32, invoked: u64, token: u64) -> Result<(), String> {
        let (session, time) = (scene.session, scene.time);
        scene.oracle.lock_call(lock, LockOp::Acquire(session.0), invoked, Some(time));
        scene.oracle.granted(lock, scene.client, session, token, invoked, time)?;
        self.state = LockState::Holding { lock, until: time + scene.rng.between(1, 3_000) };
        Ok(())
    }

    /// Whatever was asked may have happened; whatever was held goes.
    pub(crate) fn session_ended(&mut self, client: u32, session: SessionId, oracle: &mut Oracle) {
        match std::mem::take(&mut self.state) {
            LockState::Asking { lock, invoked }
            | LockState::Waiting { lock, invoked, .. }
            | LockState::Cancelling { lock, invoked, .. } => {
                oracle.lock_call(lock, LockOp::Acquire(session.0), invoked, None);
                oracle.lock_call(lock, LockOp::Release(session.0), invoked, None);
            }
            LockState::Releasing { lock, invoked } => {
                oracle.lock_call(lock, LockOp::Release(session.0), invoked, None);
            }
            LockState::Holding { lock, .. } => oracle.given_up(lock, client),
            LockState::Free => {}
        }
    }
}
