//! A data server in a world with accidents: its store's mark, and images of its disk.

use data_server::pg::Tick;
use data_server::store::{Op, SimDisk, Transaction};
use protocol::call::{Reply, Request, Response};
use protocol::history::Mark;
use protocol::history::store::Testimony;

use super::{ChunkServer, End, Groups, registration};
use crate::sim::actor::{Stage, Wish};
use crate::sim::world::CLONES;
use crate::simulation::rng::Rng;

const KEY: &[u8] = b"history";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// It keeps no mark, as before protocol 25.
    Off,
    /// It registers if the leader has its mark.
    Judging,
    /// It asks for the leader's mark next.
    Due,
    Following,
}

impl Step {
    pub(super) fn note_session(&mut self) {
        if *self != Self::Off {
            *self = Self::Due;
        }
    }
}

pub(super) fn written(groups: &Groups) -> u64 {
    groups.replicas.values().map(|replica| replica.holding().at.sequence).sum()
}

impl ChunkServer {
    pub(super) fn advance_start(&mut self, stage: &mut Stage<'_>) -> Result<(), String> {
        let groups = self.groups.as_ref().filter(|_| self.history != Step::Off && self.is_attached());
        let Some(groups) = groups else { return Ok(()) };
        let (written, now) = (written(groups), Tick(stage.time));
        if self.starts.is_due(&groups.map, written, now)
            && groups
                .store
                .submit(&Transaction { ops: vec![self.starts.next_record()], use_reserve: true })
                .is_ok()
        {
            groups.store.checkpoint().map_err(|error| error.to_string())?;
            stage.wishes.push(Wish::Call(Request::Testify(Testimony::Advanced(self.starts.advance()))));
            self.starts.recorded(written, now);
        }
        Ok(())
    }

    pub(crate) fn mark(&self) -> Mark {
        let bytes = self.groups.as_ref().and_then(|groups| groups.store.get_meta(KEY).ok()?);
        bytes.and_then(|bytes| postcard::from_bytes(&bytes).ok()).unwrap_or_default()
    }

    pub(super) fn compare(&mut self, step: Step, stage: &mut Stage<'_>) {
        self.history = step;
        self.link.compare(self.mark(), stage);
    }

    pub(crate) fn compared(
        &mut self,
        call: u64,
        response: Response,
        stage: &mut Stage<'_>,
    ) -> Result<(), String> {
        let Ok(Reply::History(standing)) = response else {
            return self.answered(call, Err(response.err().ok_or("a mark gets another answer")?), stage);
        };
        let (Some(_), Some(groups)) = (self.link.waiting.remove(&call), &self.groups) else { return Ok(()) };
        if standing.objection.is_some() {
            self.link.drop_connection(stage);
        } else if self.history == Step::Judging {
            self.link.send(registration(groups, self.port, self.is_clean, self.starts.marks()), stage);
        } else if standing.mark != self.mark() {
            let value = postcard::to_vec(&standing.mark).map_err(|error| error.to_string())?.into();
            // A busy store takes the next one.
            _ = groups.store.submit(&Transaction {
                ops: vec![Op::PutMeta { key: KEY.to_vec(), value }],
                use_reserve: true,
            });
        }
        self.drive(stage, |groups| {
            groups.needs_progress = true;
            Ok(())
        })
    }

    pub(crate) fn image(&self) -> SimDisk {
        self.disk.process_killed()
    }

    /// Ends the process until it is switched on, and perhaps puts an image on its disk.
    pub(crate) fn switch_off(&mut self, image: Option<&SimDisk>, stage: &mut Stage<'_>) {
        self.end(End::Killed, stage);
        self.disk = image.unwrap_or(&self.disk).process_killed();
        (self.history, self.away_until, self.tick_at) = (Step::Judging, u64::MAX, stage.time);
    }

    pub(crate) fn switch_on(&mut self, at: u64) {
        self.away_until = self.away_until.min(at);
    }

    /// A copy of the machine at another address.
    pub(crate) fn cloned(&self, rng: &mut Rng) -> Self {
        Self {
            port: self.port + CLONES as u16,
            history: Step::Judging,
            disk: self.image(),
            ..Self::new(self.id.0, rng)
        }
    }
}
