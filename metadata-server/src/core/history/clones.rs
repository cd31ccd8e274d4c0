//! Two processes that claim one data server. The first keeps its place for as long as it answers.

use protocol::DataServerId;
use protocol::failover::{RENEW_INTERVAL_MS, UNRESPONSIVE_MS};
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
