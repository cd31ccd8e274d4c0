//! The leader serves what machines ask about themselves, and warns of certificates that expire and backups that are late.

use super::flow::{Flow, Next, Step};
use super::journal::Kind;
use super::{ClientId, Core, Turn};
use crate::cluster::settings::values;
use crate::cluster::{history, machines};
use crate::state::layers::{Disk, StoreError, View};
use crate::tree::quota::read;
use protocol::fleet::{Adoption, DISKS_MAX, EVENTS_PAGE_MAX, Hosts, Orders, Reply, Request, Usage};
use protocol::identity::{NAME_BYTES_MAX, Role};
use protocol::meta::MetaError;
use protocol::settings::{BACKUP_INTERVAL, retention_seconds};
use protocol::{InodeId, access, call};

/// A backup is late after two intervals and so many seconds.
const BACKUP_GRACE_S: i64 = 60;
/// Certificates that expire soon: more are not named.
const EXPIRING_SAID_MAX: usize = 8;

/// Whether others than administrators may send it.
pub(super) fn is_for_machines(request: &Request) -> bool {
    !matches!(request, Request::Expiries(_) | Request::BackedUp)
}

pub(super) fn reply(reply: Reply) -> call::Reply {
    call::Reply::Access(access::Reply::Fleet(reply))
}

fn done<V>(_: V) -> Step {
    Step::Answer(reply(Reply::Done))
}

/// Whether backups are scheduled, and none has been made for too long.
fn is_backup_late(state: &dyn View, now: i64) -> Result<bool, StoreError> {
    let Some(interval) = retention_seconds(values::values(state)?.of(BACKUP_INTERVAL)) else {
        return Ok(false);
    };
    let backups = machines::backups(state)?;
    Ok(now - backups.scheduled.max(backups.last.unwrap_or(0)) > 2 * interval.cast_signed() + BACKUP_GRACE_S)
}

impl<D: Disk, T> Core<D, T> {
    /// The first page of quotas.
    pub(crate) fn quotas(&self) -> Vec<protocol::quota::Report> {
        read::list(&self.machine.committed(), InodeId(0)).unwrap_or_default().0
    }

    /// When the last backup was made, whether the next is late, and how many certificates expire soon.
    pub(crate) fn fleet_figures(&self, now: i64) -> (Option<i64>, bool, usize) {
        let state = self.machine.committed();
        (
            machines::backups(&state).ok().and_then(|backups| backups.last),
            is_backup_late(&state, now).unwrap_or(false),
            machines::expiring(&state, now).map_or(0, |expiring| expiring.len()),
        )
    }
}

impl<D: Disk, T> Turn<'_, D, T> {
    /// This server leads, and the sender's certificate is not revoked.
    pub(super) fn begin_fleet(&mut self, client: ClientId, request: Request) -> Flow {
        let asking = self.core.clients.get(&client).ok_or(MetaError::NotAttached)?;
        let (name, is_limited) = (asking.peer.name.clone(), asking.scope.is_some());
        let role = asking.peer.role;
        let asker = (role != Role::Admin).then_some(name.as_str());
        match request {
            Request::CheckIn(Some(certificate)) if certificate.holder.name == name => {
                self.change(|prep| machines::check_in(prep, &certificate), done)
            }
            Request::CheckIn(_) => Err(MetaError::Refused("only joined machines check in".into())),
            Request::Reserve(role, key) => {
                let servers = self.servers();
                self.change(|prep| machines::reserve_certificate(prep, &name, role, &key, servers), done)
            }
            Request::TakeOut(server) => self.change(|prep| machines::take_out(prep, server, asker), done),
            Request::Retire(server) => self.change(|prep| machines::retire(prep, server, asker), done),
            Request::Leave => {
                let members = self.metadata_members().members.iter().map(|member| member.id.0).collect();
                let machine = access::machine_of(&name).unwrap_or(&name);
                let event = |names: &Vec<String>| {
                    (Kind::Machine, format!("{machine} has left; revoked: {}", names.join(", ")))
                };
                self.change_and_note(|prep| machines::release_machine(prep, &name, &members), event, done)
            }
            Request::BackedUp => self.change(|prep| machines::note_backup(prep), done),
            Request::Adopt(Adoption { ref certificate, .. }) | Request::Store(_, ref certificate)
                if certificate.len() > NAME_BYTES_MAX =>
            {
                Err(MetaError::Refused("no certificate has so long a name".into()))
            }
            Request::Adopt(adoption) => {
                let machine = access::machine_of(&adoption.owner).unwrap_or_default();
                let text = format!("{machine} has taken over the disk of data server {}", adoption.server);
                self.change_and_note(
                    |prep| machines::adopt_store(prep, &adoption, asker),
                    |()| (Kind::Machine, text),
                    done,
                )
            }
            Request::Retired { server, present } => {
                let is_up = |id| self.core.machine.map().data_servers.get(id).is_some_and(|info| info.up);
                if !present.iter().take(DISKS_MAX).all(is_up) {
                    return Err(MetaError::Refused("its data may be on a disk that is not back yet".into()));
                }
                self.change(|prep| history::forget_retired(prep, server, asker), done)
            }
            Request::Stop(what) => self.prepare_shutdown(role, what),
            Request::Events { .. } | Request::Usage | Request::Store(..) if is_limited => {
                Err(MetaError::Refused("a certificate with limits does not see the whole cluster".into()))
            }
            Request::Expiries(Some(after)) if after.len() > NAME_BYTES_MAX => {
                Err(MetaError::Refused("no certificate has so long a name".into()))
            }
            read => self.confirm(Step::ReadAccess(Box::new(access::Request::Fleet(read)))),
        }
    }

    /// After a quorum round.
    pub(super) fn read_fleet(&mut self, client: ClientId, request: &Request) -> Flow {
        if let Request::History(seen) = request {
            return self
                .judge_mark(client, *seen, true)
                .map(|standing| Next::Answer(reply(Reply::History(standing))));
        }
        let trash = if *request == Request::Usage { self.core.trash_size() } else { None };
        let read = || -> Result<Option<Reply>, StoreError> {
            let state = self.core.machine.committed();
            Ok(Some(match request {
                Request::Orders => {
                    let mut orders = Orders::default();
                    (orders.settings, orders.restored_at) =
                        (values::values(&state)?, machines::restored_at(&state)?);
                    Reply::Orders(orders)
                }
                Request::Hosts => {
                    let (mut hosts, servers) = (Hosts::default(), &self.core.machine.map().data_servers);
                    hosts.metadata = machines::metadata_hosts(&state)?;
                    hosts.data = servers.iter().map(|(id, info)| (*id, info.host.clone())).collect();
                    Reply::Hosts(hosts)
                }
                Request::Store(server, name) => {
                    Reply::Store(machines::store_state(&state, self.core.machine.map(), *server, name)?)
                }
                Request::Expiries(after) => Reply::Expiries(machines::expiry_page(&state, after.as_deref())?),
                Request::Events { after, limit } => {
                    Reply::Events(machines::events(&state, *after, EVENTS_PAGE_MAX.min(*limit))?)
                }
                Request::Usage => {
                    let (mut usage, (quotas, next)) = (Usage::default(), read::list(&state, InodeId(0))?);
                    (usage.quotas, usage.has_more_quotas, usage.trash) = (quotas, next.is_some(), trash);
                    usage.last_backup = machines::backups(&state)?.last;
                    Reply::Usage(usage)
                }
                _ => return Ok(None),
            }))
        };
        let found = read();
        let unknown = || MetaError::Refused("this server does not know the request".into());
        Ok(Next::Answer(reply(self.core.stored(found)?.ok_or_else(unknown)?)))
    }

    pub(super) fn fleet_warnings(&self) -> Vec<String> {
        let (state, now) = (self.core.machine.committed(), self.now.wall.seconds);
        let expiring =
            machines::expiring(&state, now).unwrap_or_default().into_iter().take(EXPIRING_SAID_MAX);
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
        expiring.chain(late).collect()
    }
}
