//! A preparation that is too long for one turn pauses, and goes on in a later one with the same draft.

use super::Prep;
use crate::state::key::Key;
use crate::state::{Draft, Result, Work, Writes};
use crate::tree::coordination::Noted;
use crate::tree::znode::Events;
use protocol::meta::{MetaError, Push};
use protocol::znode::Outcome;
use protocol::{InodeId, SessionId, Timestamp};
use std::collections::BTreeSet;

/// What an operation costs in rows, beside those that it reads below the draft.
const OPERATION_ROWS: usize = 16;

/// How far the loop that paused has come.
pub(crate) enum Progress {
    /// The outcomes of a multi's operations so far, and their bytes.
    Operations(Vec<Outcome>, usize),
    /// The next row of a session's ephemeral znodes, and how many are removed.
    Ephemerals(Key, usize),
}

#[derive(Default)]
pub(crate) struct Slice<'a> {
    /// The count of work at which it ends.
    end: Option<(&'a Work, u64)>,
    /// From the slice before.
    pub(crate) resumed: Option<Progress>,
    paused: Option<Progress>,
}

/// A [`Prep`] between two slices.
pub(crate) struct Paused {
    progress: Progress,
    writes: Writes,
    pub(crate) bytes: usize,
    revision: u64,
    time: Timestamp,
    pushes: Vec<(SessionId, Push)>,
    cookies: (u64, u64),
    events: Events,
    created: BTreeSet<InodeId>,
    needs_format: bool,
    noted: Noted,
}

impl<'a> Prep<'a> {
    pub(crate) fn begin_slice(&mut self, paused: Option<Box<Paused>>, work: &'a Work, rows: u64) {
        self.slice.end = Some((work, work.total().saturating_add(rows)));
        let Some(paused) = paused else { return };
        assert_eq!(paused.revision, self.revision, "nothing is proposed while a preparation pauses");
        self.draft = Draft::resume(self.draft.base(), paused.writes, paused.bytes);
        (self.time, self.leader_time) = (paused.time, paused.time);
        (self.cookies, self.last_cookie) = paused.cookies;
        (self.pushes, self.events, self.created) = (paused.pushes, paused.events, paused.created);
        (self.needs_format, self.noted) = (paused.needs_format, paused.noted);
        self.slice.resumed = Some(paused.progress);
    }

    /// Counts an operation that is done. Returns whether the next has to wait for another slice.
    pub(crate) fn is_slice_over(&self) -> bool {
        self.slice.end.is_some_and(|(work, end)| {
            work.add(OPERATION_ROWS);
            work.total() >= end
        })
    }

    /// Always fails.
    pub(crate) fn pause<T>(&mut self, progress: Progress) -> Result<T> {
        self.slice.paused = Some(progress);
        Err(MetaError::Overloaded.into())
    }

    /// After a failure: the pushes of a refusal, or what a pause goes on with.
    pub(crate) fn into_paused(self) -> std::result::Result<Vec<(SessionId, Push)>, Box<Paused>> {
        let Some(progress) = self.slice.paused else { return Ok(self.pushes) };
        Err(Box::new(Paused {
            progress,
            bytes: self.draft.bytes(),
            writes: self.draft.into_writes(),
            revision: self.revision,
            time: self.time,
            pushes: self.pushes,
            cookies: (self.cookies, self.last_cookie),
            events: self.events,
            created: self.created,
            needs_format: self.needs_format,
            noted: self.noted,
        }))
    }
}
