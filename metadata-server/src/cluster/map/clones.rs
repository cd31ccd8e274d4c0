//! Two processes that claim one data server. The first keeps its place for as long as it answers.

use crate::cluster::Context;
use crate::cluster::health::{self, Subject};
use protocol::DataServerId;
use protocol::failover::{RENEW_INTERVAL_MS, UNRESPONSIVE_MS};
use protocol::meta::{DataServerRegistration, MetaError};
use protocol::text::escape;
use std::collections::BTreeMap;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Claim {
    /// The first has fallen silent: the server has moved.
    Granted,
    Undecided,
    /// The first was heard after the second had appeared.
    Refused,
}

/// The start mark of each second process, and when it first asked. Pure.
#[derive(Debug, Default)]
pub(super) struct Claims(BTreeMap<DataServerId, (u64, u64)>);

impl Claims {
    /// A start of `server` asks from another address than the first process, which was last `heard` then.
    pub(super) fn judge(&mut self, now: u64, (server, start): (DataServerId, u64), heard: u64) -> Claim {
        let since =
            self.0.remove(&server).filter(|(known, _)| *known == start).map_or(now, |(_, since)| since);
        if now > heard + UNRESPONSIVE_MS {
            return Claim::Granted;
        }
        self.0.insert(server, (start, since));
        // A last heartbeat may have been on its way.
        if heard > since + 2 * RENEW_INTERVAL_MS { Claim::Refused } else { Claim::Undecided }
    }
}

/// Refuses a data server that runs at another address already.
pub(super) fn check_no_clone(
    cx: &mut Context<'_>,
    server: DataServerId,
    said: &DataServerRegistration,
) -> Result<(), MetaError> {
    let first = cx
        .replica
        .machine
        .map()
        .data_servers
        .get(&server)
        .filter(|info| info.up && info.address != said.address);
    let Some((first, clock)) = first.and_then(|info| Some((info, cx.replica.clocks.get(&info.session)?)))
    else {
        return Ok(());
    };
    let start = said.starts.last().copied().unwrap_or(said.incarnation);
    match cx.servers.claims.judge(cx.now.ms, (server, start), clock.heard) {
        Claim::Granted => Ok(()),
        Claim::Undecided => Err(MetaError::Overloaded),
        Claim::Refused => {
            let why = format!(
                "data server {server} runs at {} on host {}, and at {} too: one machine is a clone, and needs 'zabfs leave --force'",
                first.address,
                escape(&first.host),
                said.address
            );
            health::complain(cx, Subject::Clone(server), why.clone());
            Err(MetaError::Refused(why))
        }
    }
}
