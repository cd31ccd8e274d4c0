//! Machines that are ill, not dead: the leader finds them, keeps them out of the way, and names them with the cure.
//!
//! | module | job |
//! |---|---|
//! | `complaints` | warnings that hold while other processes repeat them |
//! | `disks` | data servers whose disks are far slower than the others' |
//! | `recalls` | mounts that keep what others wait for |

pub(super) mod complaints;
pub(super) mod disks;
pub(super) mod recalls;

use super::flow::{Flow, Next};
use super::journal::Kind;
use super::{ClientId, Turn};
use crate::state::layers::Disk;
use complaints::Subject;
use protocol::DataServerId;
use protocol::health::Report;
use protocol::meta::{MetaError, MetaReply};
use protocol::text::escape;

/// A report holds for so many milliseconds.
const REPORT_MS: u64 = 3_000;
/// So many elections within five minutes are a warning.
const ELECTIONS_MIN: usize = 3;

impl<D: Disk, T> Turn<'_, D, T> {
    pub(super) fn take_report(&mut self, client: ClientId, report: Report) -> Flow {
        if !self.core.is_leader() {
            return Err(self.not_leader());
        }
        let (session, now) = (self.session(client)?, self.now.ms);
        match report {
            Report::SlowSyncs(ms) => {
                let server = self.data_server(client);
                self.core.leader.disks.note(now, server, ms);
            }
            Report::Writing(silent_ms) => self.core.leader.recalls.note_writing(now, session, silent_ms),
            Report::Unreachable(server) => self.note_unreachable(client, server),
            Report::OverdueScrubs(groups) => {
                let server = self.data_server(client);
                let warning = format!(
                    "the scrubs of {groups} placement groups on data server {server} are overdue: raise 'zabfs config set scrub_share', and see 'zabfs scrub status'"
                );
                self.complain(Subject::OverdueScrubs(server), warning);
            }
            _ => return Err(MetaError::Refused("this server does not know the request".into())),
        }
        Ok(Next::Reply(MetaReply::Done))
    }

    pub(super) fn complain(&mut self, subject: Subject, warning: String) {
        if self.core.leader.complaints.note(self.now.ms, subject, warning.clone()) {
            tracing::warn!("{warning}");
            self.note(Kind::Repair, warning);
        }
    }

    /// It counts only while the leader itself hears the server.
    fn note_unreachable(&mut self, client: ClientId, server: DataServerId) {
        let info = self.core.machine.map().data_servers.get(&server).filter(|info| info.up);
        let info = info.filter(|_| !self.core.unresponsive(self.now.ms).contains_key(&server));
        let Some((info, client)) = info.zip(self.core.clients.get(&client)) else { return };
        let warning = format!(
            "data server {server} on host {} runs, but the client at {} cannot reach it: let UDP through to {}",
            escape(&info.host),
            client.address.ip(),
            info.address
        );
        self.complain(Subject::Unreachable(server), warning);
    }

    pub(super) fn expire_complaints(&mut self) {
        let up = self.core.machine.map().data_servers.iter().filter(|(_, info)| info.up).map(|(id, _)| *id);
        let complaints = &mut self.core.leader.complaints;
        if complaints.subjects().next().is_some() && complaints.expire(self.now.ms, &up.collect()) {
            self.core.planner.wake();
        }
    }

    pub(super) fn quorum_warnings(&self) -> Vec<String> {
        let zab::Health { elections, timeout_ms, slow, .. } = self.quorum.health();
        let slow = slow.into_iter().map(|(id, ms)| {
            format!(
                "metadata server {id} takes {ms} ms to store a change, far longer than the others: check its disk and its \
                 network, or replace it"
            )
        });
        let elections = (elections >= ELECTIONS_MIN).then(|| {
            format!(
                "the metadata servers held {elections} elections in five minutes, and now wait {timeout_ms} ms for a silent \
                 leader: check their load and network, or raise that with 'zabfs config set election_timeout'"
            )
        });
        slow.chain(elections).collect()
    }
}
