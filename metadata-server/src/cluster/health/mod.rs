//! Machines that are ill, not dead: the leader finds them, keeps them out of the way, and names them with the cure.
//!
//! | module | job |
//! |---|---|
//! | `complaints` | warnings that hold while other processes repeat them |
//! | `disks` | data servers whose disks are far slower than the others' |

mod complaints;
mod disks;

pub(crate) use complaints::{Complaints, Subject};
pub(crate) use disks::{Disks, REPORT_MS};

use crate::cluster::{Context, Flow, failover};
use crate::replica::{ClientId, Kind, Next};
use protocol::DataServerId;
use protocol::health::Report;
use protocol::meta::{MetaError, MetaReply};
use protocol::text::escape;

/// So many elections within five minutes are a warning.
const ELECTIONS_MIN: usize = 3;

impl Disks {
    pub(crate) fn take_report(&mut self, cx: &mut Context<'_>, client: ClientId, report: Report) -> Flow {
        cx.replica.session(client)?;
        match report {
            Report::SlowSyncs(ms) => {
                let server = cx.replica.data_server(client);
                self.note(cx.now.ms, server, ms);
            }
            Report::Unreachable(server) => note_unreachable(cx, client, server),
            Report::OverdueScrubs(groups) => {
                let server = cx.replica.data_server(client);
                let warning = format!(
                    "the scrubs of {groups} placement groups on data server {server} are overdue: raise 'zabfs config set scrub_share', and see 'zabfs scrub status'"
                );
                complain(cx, Subject::OverdueScrubs(server), warning);
            }
            _ => return Err(MetaError::Refused("this server does not know the request".into())),
        }
        Ok(Next::Reply(MetaReply::Done))
    }
}

pub(super) fn complain(cx: &mut Context<'_>, subject: Subject, warning: String) {
    if cx.complaints.note(cx.now.ms, subject, warning.clone()) {
        tracing::warn!("{warning}");
        cx.note(Kind::Repair, warning);
    }
}

/// It counts only while the leader itself hears the server.
fn note_unreachable(cx: &mut Context<'_>, client: ClientId, server: DataServerId) {
    let info = cx.replica.machine.map().data_servers.get(&server).filter(|info| info.up);
    let info = info.filter(|_| !failover::unresponsive(cx.replica, cx.now.ms).contains_key(&server));
    let Some((info, client)) = info.zip(cx.replica.clients.get(&client)) else { return };
    let warning = format!(
        "data server {server} on host {} runs, but the client at {} cannot reach it: let UDP through to {}",
        escape(&info.host),
        client.address.ip(),
        info.address
    );
    complain(cx, Subject::Unreachable(server), warning);
}

pub(crate) fn expire_complaints(cx: &mut Context<'_>) {
    let up = cx.replica.machine.map().data_servers.iter().filter(|(_, info)| info.up).map(|(id, _)| *id);
    let complaints = &mut *cx.complaints;
    if complaints.subjects().next().is_some() && complaints.expire(cx.now.ms, &up.collect()) {
        cx.replan();
    }
}

pub(super) fn quorum_warnings(cx: &Context<'_>, codes: &mut protocol::diagnosis::Codes) -> Vec<String> {
    let zab::Health { elections, timeout_ms, slow, hung, .. } = cx.quorum.health();
    let hung = hung.into_iter().map(|id| {
        format!(
            "the disk of metadata server {id} has not completed a sync for over 10 s, so that server stores no changes: check \
             the disk (its cables, 'dmesg'), or replace the server"
        )
    });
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
    let catching_up = cx.quorum.catching_up().into_iter().map(|(warning, code)| codes.note(code, warning));
    hung.chain(slow).chain(elections).chain(catching_up).collect()
}
