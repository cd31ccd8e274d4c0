//! Whether a restore may begin, by what every metadata server says.

use crate::error::ErrorKind;
use crate::machine::state::Server;
use crate::plan::{Facts, Plan, Remote};
use protocol::history::Mark;
use std::collections::BTreeSet;
use std::net::SocketAddr;

/// The metadata servers that answer.
#[derive(Clone, Debug, Default)]
pub(super) struct Running {
    /// Each server with its revision.
    pub(super) servers: Vec<(u32, u64)>,
    /// One leads, and neither a store nor this machine has seen newer metadata.
    pub(super) works: bool,
    /// Any process has. That allows only a restore which discards nothing.
    pub(super) is_disputed: bool,
    /// One leads, and objects to its own use.
    pub(super) is_outdated: bool,
    /// Those that know no leader.
    pub(super) leaderless: Vec<u32>,
    /// One refuses this machine as revoked.
    pub(super) has_revoked: bool,
    /// One has another authority of this cluster, and so tells nothing.
    pub(super) has_other_authority: bool,
    /// The newest mark that a leader knows of.
    pub(super) newest: Mark,
}

impl Running {
    /// Asks the servers that this machine knows, and its `own`.
    pub(super) fn around(facts: &Facts, own: Option<&Server>) -> Plan<Self> {
        let servers =
            BTreeSet::from_iter(facts.listed_servers()?.iter().copied().chain(own.map(|own| own.listen)));
        let tls = facts.identity_dirs()?.first().ok_or("this machine has no certificate")?;
        let ask = |servers| Self::among(&facts.cluster(), servers, facts.mark(tls, tls)?);
        let mut running = ask(servers.iter().copied().collect())?;
        // An interrupted restore may have given only some of this machine's certificates their new authority.
        if let Some(own) = own.filter(|_| running.has_other_authority) {
            let others = servers.into_iter().filter(|server| *server != own.listen).collect();
            running.has_other_authority = ask(others)?.has_other_authority;
        }
        Ok(running)
    }

    pub(super) fn among(cluster: &Remote<'_>, servers: Vec<SocketAddr>, seen: Mark) -> Plan<Self> {
        let mut running = Self::default();
        for answer in cluster.survey(servers, seen)? {
            running.has_revoked |= answer.as_ref().is_err_and(|error| error.is_revoked());
            running.has_other_authority |=
                answer.as_ref().is_err_and(|error| error.kind() == ErrorKind::Outdated);
            let Ok((status, standing)) = answer else { continue };
            running.servers.push((status.answered_by.0, status.revision.0));
            running.works |= status.leader == Some(status.answered_by) && standing.objection.is_none();
            running.is_outdated |= standing.objection.is_some();
            running.leaderless.extend(status.leader.is_none().then_some(status.answered_by.0));
            running.is_disputed |= standing.is_disputed;
            running.newest = running.newest.max(standing.newest);
        }
        Ok(running)
    }

    /// A server refuses a leader that lacks what it has committed. Returns a warning.
    pub(super) fn admit_follower(&self, own: u32) -> Result<Option<String>, String> {
        let advice = |id| {
            format!(
                "metadata server {id} may have newer metadata than the others; run 'zabfs machine restore --survivor' on its machine"
            )
        };
        let newest = self.servers.iter().max_by_key(|(_, revision)| *revision);
        let is_ahead =
            |(_, most): &&(u32, u64)| !self.works && self.servers.iter().any(|(_, revision)| revision < most);
        match self.leaderless.first().filter(|_| self.is_outdated) {
            Some(id) if *id == own => {
                Err(format!("{}, which is this one, or give that up with --force", advice(id)))
            }
            dissenter => Ok(dissenter.or(newest.filter(is_ahead).map(|(id, _)| id)).map(advice)),
        }
    }

    /// Two quorums of one cluster must never run at once.
    pub(super) fn admit(&self, own: Option<u32>, is_survivor: bool, is_forced: bool) -> Result<(), String> {
        let positions: Vec<_> = self
            .servers
            .iter()
            .map(|(id, revision)| format!("server {id} has revision {revision}"))
            .collect();
        Err(match () {
            () if self.has_revoked => "the cluster runs without this machine, and has revoked it; run 'zabfs leave --force', and join anew".into(),
            () if self.has_other_authority => {
                "a metadata server of this cluster runs with another authority. If this machine has missed a rotation, run 'zabfs join \
                 TOKEN' here. Otherwise first run 'zabfs machine restore --follow' on that server's machine".into()
            }
            () if self.works && is_survivor && !self.is_disputed => "the cluster has a leader, so nothing needs to be restored; see 'zabfs machine remove' and 'zabfs machine rebuild'".into(),
            () if self.works && !is_survivor && !is_forced => {
                "the cluster works, and a restore discards every change since the backup; --force does it anyway. For one \
                 machine, see 'zabfs machine rebuild' and 'zabfs join --replace'".into()
            }
            () if self.servers.iter().any(|(id, _)| Some(*id) != own) => format!(
                "other metadata servers run ({}). Restore on one machine, with --survivor on that with the highest revision, after \
                 'zabfs machine restore --follow' on each of the others",
                positions.join(", ")
            ),
            () => return Ok(()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_server_with_newer_metadata_is_named_and_does_not_follow() {
        let mut running = Running {
            servers: vec![(1, 5), (2, 9)],
            is_outdated: true,
            leaderless: vec![2],
            ..Running::default()
        };
        let names_it = |running: &Running, own| {
            running.admit_follower(own).is_ok_and(|said| said.is_some_and(|said| said.contains("server 2")))
        };
        assert!(running.admit_follower(2).is_err() && names_it(&running, 1));
        running.is_outdated = false;
        assert!(names_it(&running, 2));
        running.works = true;
        assert_eq!(running.admit_follower(2), Ok(None));
    }
}
