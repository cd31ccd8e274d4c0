//! A metadata leader has data servers cut and measure objects: the counterpart of `metadata_server::trims`.

use std::collections::BTreeMap;

use bytes::Bytes;
use metadata_server::core::Trim;
use protocol::data::{DataReply, DataRequest, DataResponse};
use zab::PeerId;

use super::{Losses, Parcel};
use crate::sim::world::{DATA_SERVERS, Happening, Swept, World};

/// Whom data servers answer, whichever leader asked.
pub(super) const SWEEPER: u32 = 799;
const TIMEOUT_MS: u64 = 2_000;

struct Sweep {
    server: PeerId,
    incarnation: u64,
    number: u64,
    ends_at: u64,
    replies: Vec<Option<DataReply>>,
}

/// Those under way, by their first call.
#[derive(Default)]
pub(super) struct Sweeps {
    under_way: BTreeMap<u64, Sweep>,
    next_call: u64,
}

impl Sweeps {
    /// What its leader is told, if this answer ends a sweep.
    fn answered(&mut self, call: u64, response: DataResponse) -> Option<Happening> {
        let (first, sweep) = self.under_way.range_mut(..=call).next_back()?;
        let reply = sweep.replies.get_mut((call - first) as usize)?;
        *reply = response.ok();
        let swept = match reply {
            Some(_) => Swept::Answered(sweep.replies.iter().cloned().collect::<Option<_>>()?),
            None => Swept::Failed,
        };
        let Sweep { server, incarnation, number, .. } = *sweep;
        Some(Happening::Trimmed { server, incarnation, number, swept })
    }
}

impl World {
    /// Asks the data servers.
    pub(crate) fn sweep(&mut self, server: PeerId, incarnation: u64, trim: &Trim) {
        let aim = |request: &DataRequest| match request {
            DataRequest::TrimInode { inode, pg, .. } => Some((*inode, *pg)),
            DataRequest::Measure { context } => {
                Some((context.object.inode, context.object.pg(context.pg_num)))
            }
            _ => None,
        };
        let (sweeps, number, ends_at) = (&mut self.ways.sweeps, trim.number, self.time + TIMEOUT_MS);
        let (first_call, replies) = (sweeps.next_call, vec![None; trim.requests.len()]);
        sweeps.next_call += trim.requests.len() as u64;
        sweeps.under_way.retain(|_, sweep| sweep.ends_at > self.time);
        sweeps.under_way.insert(first_call, Sweep { server, incarnation, number, ends_at, replies });
        for (call, (to, _, request)) in (first_call..).zip(trim.requests.iter().cloned()) {
            let Some((_, pg)) = aim(&request) else { continue };
            self.post(
                SWEEPER,
                DATA_SERVERS + to.0,
                Box::new(Parcel::Request { call, pg, request }),
                Bytes::new(),
            );
        }
        // The core takes the first result.
        self.schedule(ends_at, Happening::Trimmed { server, incarnation, number, swept: Swept::Failed });
    }

    pub(super) fn sweep_answered(&mut self, call: u64, response: DataResponse) -> Result<(), String> {
        let Some(ended) = self.ways.sweeps.answered(call, response) else { return Ok(()) };
        self.schedule_in(0, ended);
        // Where it hurts: the leader forgets the truncations now.
        if self.is_chaos && self.shape.losses == Some(Losses::PowerEverywhere) && self.rng.chance(30) {
            return self.cut_power(1..=self.shape.data_servers);
        }
        Ok(())
    }
}
