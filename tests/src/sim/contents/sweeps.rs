//! A metadata leader has data servers cut, measure, sync and prune objects: the counterpart of `metadata_server::trims`.

use std::collections::BTreeMap;

use bytes::Bytes;
use metadata_server::core::DataCalls;
use protocol::data::{DataReply, DataResponse};
use zab::PeerId;

use super::{Losses, Parcel, by_group};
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
    pub(crate) fn sweep(&mut self, server: PeerId, incarnation: u64, asked: DataCalls) -> Result<(), String> {
        let mut parts = Vec::new();
        for (to, _, call) in asked.calls {
            parts.extend(by_group(call.request)?.into_iter().map(|part| (to, part, call.versioning.clone())));
        }
        let (sweeps, number, ends_at) = (&mut self.ways.sweeps, asked.number, self.time + TIMEOUT_MS);
        let (first_call, replies) = (sweeps.next_call, vec![None; parts.len()]);
        sweeps.next_call += parts.len() as u64;
        sweeps.under_way.retain(|_, sweep| sweep.ends_at > self.time);
        sweeps.under_way.insert(first_call, Sweep { server, incarnation, number, ends_at, replies });
        if parts.is_empty() {
            self.schedule_in(
                1,
                Happening::Trimmed { server, incarnation, number, swept: Swept::Answered(Vec::new()) },
            );
        }
        for (call, (to, (pg, request), versioning)) in (first_call..).zip(parts) {
            let parcel = Box::new(Parcel::Request { call, pg, request, versioning });
            self.post(SWEEPER, DATA_SERVERS + to.0, parcel, Bytes::new());
        }
        // The core takes the first result.
        self.schedule(ends_at, Happening::Trimmed { server, incarnation, number, swept: Swept::Failed });
        Ok(())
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
