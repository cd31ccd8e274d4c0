//! The leader serves what machines ask about themselves, and warns of certificates that expire and backups that are late.

mod adoption;
mod growth;
mod maintenance;
mod membership;
mod prep;
mod rows;
mod shutdown;
mod stopping;

pub(crate) use growth::Expansion;
pub(crate) use maintenance::{hosts, maintain, maintenance_warnings, servers_in_maintenance};
pub(crate) use membership::{change_metadata_servers, metadata_members, not_leader};
pub(crate) use prep::{certificates_of, record_events, record_issued, rejoin, schedule_backups};
pub(crate) use rows::{expiry, journal, metadata_hosts, reserved, restored_at};
pub(crate) use shutdown::{Shutdown, end_shutdown};
pub(crate) use stopping::{Stopping, is_stop_planned, shutdown_warnings};

use crate::cluster::access::known_servers;
use crate::cluster::history::{self, Lineage};
use crate::cluster::{Context, Flow, Step, settings};
use crate::replica::{AnyReplica, ClientId, Kind, Next, confirm};
use crate::state::{StoreError, View};
use adoption::{adopt_store, take_back};
use prep::{check_in, note_backup, release_machine, reserve_certificate, retire, take_out};
use protocol::fleet::{Adoption, DISKS_MAX, EVENTS_PAGE_MAX, Hosts, Orders, Reply, Request};
use protocol::identity::{NAME_BYTES_MAX, Role};
use protocol::meta::MetaError;
use protocol::settings::{BACKUP_INTERVAL, retention_seconds};
use protocol::{access, call};
use stopping::prepare_shutdown;

/// A backup is late after two intervals and so many seconds.
const BACKUP_GRACE_S: i64 = 60;
/// Certificates that expire soon: more are not named.
const EXPIRING_SAID_MAX: usize = 8;

/// Whether others than administrators may send it.
pub(super) fn is_for_machines(request: &Request) -> bool {
    !matches!(request, Request::Expiries(_) | Request::BackedUp | Request::TakeBack(_))
}

fn reply(reply: Reply) -> call::Reply {
    call::Reply::Access(access::Reply::Fleet(reply))
}

fn done<V>(_: V) -> Step {
    Step::Answer(reply(Reply::Done))
}

/// Whether backups are scheduled, and none has been made for too long.
fn is_backup_late(state: &dyn View, now: i64) -> Result<bool, StoreError> {
    let Some(interval) = retention_seconds(settings::values(state)?.of(BACKUP_INTERVAL)) else {
        return Ok(false);
    };
    let backups = rows::backups(state)?;
    Ok(now - backups.scheduled.max(backups.last.unwrap_or(0)) > 2 * interval.cast_signed() + BACKUP_GRACE_S)
}

/// When the last backup was made, whether the next is late, and how many certificates expire soon.
pub(crate) fn fleet_figures(replica: &AnyReplica<'_>, now: i64) -> (Option<i64>, bool, usize) {
    let state = replica.machine.committed();
    (
        rows::backups(&state).ok().and_then(|backups| backups.last),
        is_backup_late(&state, now).unwrap_or(false),
        rows::expiring(&state, now).map_or(0, |expiring| expiring.len())
            + replica.lifetimes.count_ending(now),
    )
}

/// This server leads, and the sender's certificate is not revoked.
pub(super) fn begin_fleet(cx: &mut Context<'_>, client: ClientId, request: Request) -> Flow {
    let asking = cx.replica.clients.get(&client).ok_or(MetaError::NotAttached)?;
    let (name, is_limited) = (asking.peer.name.clone(), asking.scope.is_some());
    let role = asking.peer.role;
    let asker = (role != Role::Admin).then_some(name.as_str());
    match request {
        Request::CheckIn(Some(certificate)) if certificate.holder.name == name => {
            cx.change(|txn| check_in(txn, &certificate), done)
        }
        Request::CheckIn(_) => Err(MetaError::Refused("only joined machines check in".into())),
        Request::Reserve(role, key) => {
            let servers = known_servers(cx);
            cx.change(|txn| reserve_certificate(txn, &name, role, &key, servers), done)
        }
        Request::TakeOut(server) => cx.change(|txn| take_out(txn, server, asker), done),
        Request::Retire(server) => {
            let obstacle = crate::cluster::cold::removal_obstacle(cx, server);
            cx.change(
                |txn| retire(txn, server, asker).and(obstacle.map_or(Ok(()), crate::state::refused)),
                done,
            )
        }
        Request::Leave => {
            let members = metadata_members(cx).members.iter().map(|member| member.id.0).collect();
            let machine = access::machine_of(&name).unwrap_or(&name);
            let event = |names: &Vec<String>| {
                (Kind::Machine, format!("{machine} has left; revoked: {}", names.join(", ")))
            };
            cx.change_and_note(|txn| release_machine(txn, &name, &members), event, done)
        }
        Request::BackedUp => cx.change(note_backup, done),
        Request::Adopt(Adoption { ref certificate, .. }) | Request::Store(_, ref certificate)
            if certificate.len() > NAME_BYTES_MAX =>
        {
            Err(MetaError::Refused("no certificate has so long a name".into()))
        }
        Request::Adopt(adoption) => {
            let machine = access::machine_of(&adoption.owner).unwrap_or_default();
            let text = format!("{machine} has taken over the disk of data server {}", adoption.server);
            cx.change_and_note(|txn| adopt_store(txn, &adoption, asker), |()| (Kind::Machine, text), done)
        }
        Request::TakeBack(server) => {
            let text = format!("the store of data server {server} is taken back");
            cx.change_and_note(|txn| take_back(txn, server), |()| (Kind::Repair, text), done)
        }
        Request::Retired { server, present } => {
            let is_up = |id| cx.replica.machine.map().data_servers.get(id).is_some_and(|info| info.up);
            if !present.iter().take(DISKS_MAX).all(is_up) {
                return Err(MetaError::Refused("its data may be on a disk that is not back yet".into()));
            }
            cx.change(|txn| history::forget_retired(txn, server, asker), done)
        }
        Request::Stop(what) => prepare_shutdown(cx, role, what),
        Request::Events { .. } | Request::Usage | Request::Store(..) if is_limited => {
            Err(MetaError::Refused("a certificate with limits does not see the whole cluster".into()))
        }
        Request::Expiries(Some(after)) if after.len() > NAME_BYTES_MAX => {
            Err(MetaError::Refused("no certificate has so long a name".into()))
        }
        Request::History(seen) => confirm(Step::with(move |lineage: &mut Lineage, cx| {
            Ok(Next::Answer(reply(Reply::History(lineage.judge_mark(cx, client, seen, true)?))))
        })),
        read => confirm(Step::then(move |cx| read_fleet(cx, &read))),
    }
}

/// After a quorum round.
fn read_fleet(cx: &mut Context<'_>, request: &Request) -> Flow {
    let read = || -> Result<Option<Reply>, StoreError> {
        let state = cx.replica.machine.committed();
        Ok(Some(match request {
            Request::Orders => {
                let orders =
                    Orders { settings: settings::values(&state)?, restored_at: restored_at(&state)? };
                Reply::Orders(orders)
            }
            Request::Hosts => {
                let (mut hosts, servers) = (Hosts::default(), &cx.replica.machine.map().data_servers);
                hosts.metadata = metadata_hosts(&state)?;
                hosts.data = servers.iter().map(|(id, info)| (*id, info.host.clone())).collect();
                Reply::Hosts(hosts)
            }
            Request::Rooms => Reply::Rooms(
                cx.servers.reports.iter().filter_map(|(id, report)| Some((*id, report.disk?))).collect(),
            ),
            Request::Store(server, name) => Reply::Store(adoption::store_state(
                &state,
                cx.replica.machine.map(),
                *server,
                name,
                crate::cluster::cold::may_lack_fragments(cx)?,
            )?),
            Request::Expiries(after) => Reply::Expiries(rows::expiry_page(&state, after.as_deref())?),
            Request::Events { after, limit } => {
                Reply::Events(rows::events(&state, *after, EVENTS_PAGE_MAX.min(*limit))?)
            }
            Request::Usage => {
                let mut usage = cx.namespace.usage(cx.replica)?;
                usage.last_backup = rows::backups(&state)?.last;
                Reply::Usage(usage)
            }
            _ => return Ok(None),
        }))
    };
    let found = read();
    let unknown = || MetaError::Refused("this server does not know the request".into());
    Ok(Next::Answer(reply(cx.replica.stored(found)?.ok_or_else(unknown)?)))
}

pub(super) fn fleet_warnings(cx: &Context<'_>) -> Vec<String> {
    let (state, now) = (cx.replica.machine.committed(), cx.now.wall.seconds);
    let expiring = rows::expiring(&state, now).unwrap_or_default().into_iter().take(EXPIRING_SAID_MAX);
    let expiring = expiring.map(|(name, expires)| {
        format!(
            "the certificate {name} expires within {} days, and has not been renewed: start its machine's servers or a \
             mount there, or run 'zabfs machine remove'",
            (expires - now) / 86_400 + 1
        )
    });
    let late = is_backup_late(&state, now).unwrap_or(false).then(|| {
        "the scheduled backup of the metadata is late: 'journalctl -u zabfs' on a metadata server says why".to_owned()
    });
    expiring.chain(cx.replica.lifetimes.warnings(now)).chain(late).collect()
}
