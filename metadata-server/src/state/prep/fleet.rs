//! Changes that machines ask for themselves, and the journal of events.

use super::access::Servers;
use super::pool::refused;
use super::version::cluster_version;
use super::{Prep, Result};
use crate::state::access::{self, TokenRow, authority_key, holder_key, token_key};
use crate::state::fleet::{self, Backups, Dates, Journal, WARNING_S, dates_key, event_key, expiry_key};
use crate::state::key;
use crate::state::layers::View;
use crate::state::record::encode;
use protocol::access::{Holder, JoinRequest, TokenTerms, revoked_message};
use protocol::fleet::{Certificate, DISKS_MAX, EVENTS_KEPT, Event, key_digest};
use protocol::identity::Role;
use protocol::map::DataServerInfo;
use protocol::version::FLEET;
use protocol::{DataServerId, MetadataServerId};
use std::collections::{BTreeMap, BTreeSet};

/// How many metadata servers keep their machine's name. The lowest numbers go first.
const HOSTS_MAX: usize = 256;

fn is_data_server(holder: &Holder, server: DataServerId) -> bool {
    (holder.role, holder.id) == (Some(Role::Data), server.0)
}

impl Prep<'_> {
    pub(super) fn require_fleet(&mut self) -> Result<()> {
        if cluster_version(&self.draft)? < FLEET {
            return refused(format!("this needs protocol version {FLEET}: run 'zabfs upgrade finish' first"));
        }
        self.raise_format();
        Ok(())
    }

    /// Records a certificate that is about to be signed.
    pub(super) fn record_issued(&mut self, holder: &Holder, key: Option<[u8; 32]>) -> Result<()> {
        self.draft.put(holder_key(&holder.name), encode(holder));
        if cluster_version(&self.draft)? < FLEET {
            return Ok(());
        }
        self.record_dates(holder, Dates { expires: self.time.seconds + holder.lifetime_s.cast_signed(), key })
    }

    fn record_dates(&mut self, holder: &Holder, dates: Dates) -> Result<()> {
        self.require_fleet()?;
        if let Some(old) = self.load::<Dates>(&dates_key(&holder.name))? {
            self.draft.delete(expiry_key(old.expires, &holder.name));
        }
        // A machine renews when two thirds are left.
        let warns_from = dates.expires - WARNING_S.min(holder.lifetime_s.cast_signed() / 3);
        self.draft.put(expiry_key(dates.expires, &holder.name), encode(&warns_from));
        self.draft.put(dates_key(&holder.name), encode(&dates));
        if let (Some(Role::Metadata), Some(machine)) = (holder.role, &holder.machine) {
            let mut hosts = fleet::metadata_hosts(&self.draft)?;
            hosts.insert(MetadataServerId(holder.id), machine.clone());
            if hosts.len() > HOSTS_MAX {
                hosts.pop_first();
            }
            self.draft.put(fleet::hosts_key(), encode(&hosts));
        }
        Ok(())
    }

    /// Records the end of a verified certificate, and the certificate itself if a restore has forgotten it.
    pub(crate) fn check_in(&mut self, certificate: &Certificate) -> Result<()> {
        let holder = &certificate.holder;
        if self.load::<Holder>(&holder_key(&holder.name))?.is_none_or(|known| known.role.is_none()) {
            self.adopt_certificate(holder)?;
        }
        let key = self.load::<Dates>(&dates_key(&holder.name))?.and_then(|dates| dates.key);
        self.record_dates(holder, Dates { expires: certificate.expires, key })
    }

    /// It belongs to the newest machine of its name, unless it would be that one's second of a role that machines have once. All
    /// other forgotten certificates count as having joined at the restore.
    fn adopt_certificate(&mut self, holder: &Holder) -> Result<()> {
        let (mut authority, mut holder) = (self.authority()?, holder.clone());
        let mut known = access::holders_on(&self.draft, holder.machine.as_deref().unwrap_or_default())?;
        known.retain(|other| !other.revoked);
        let newest = known.iter().map(|other| other.joined).max();
        known.retain(|other| Some(other.joined) == newest);
        let has = |role| known.iter().any(|other| other.role == role);
        let is_addition = has(Some(Role::Data)) && (holder.role == Some(Role::Data) || !has(holder.role));
        holder.joined = newest.filter(|_| is_addition).unwrap_or(fleet::restored_at(&self.draft)?);
        if let Some(role) = holder.role {
            let next = &mut authority.next_ids[role as usize];
            *next = holder.id.saturating_add(1).max(*next);
        }
        self.draft.put(authority_key(), encode(&authority));
        self.draft.put(holder_key(&holder.name), encode(&holder));
        Ok(())
    }

    /// The valid certificates of the machine that has the certificate `name`.
    pub(super) fn machine_with(&self, name: &str) -> Result<Vec<Holder>> {
        let all = fleet::machine_with(&self.draft, name)?;
        if all.is_empty() {
            return refused(format!(
                "the cluster does not know '{name}' as the certificate of a joined machine"
            ));
        }
        Ok(all)
    }

    /// A further certificate for the machine of `asker`.
    pub(crate) fn reserve_certificate(
        &mut self,
        asker: &str,
        role: Role,
        key: &[u8],
        servers: Servers,
    ) -> Result<()> {
        self.require_fleet()?;
        if !matches!(role, Role::Data | Role::Client) {
            return refused(format!("only 'zabfs join' gives a machine the role {role}"));
        }
        let (all, key) = (self.machine_with(asker)?, Some(key_digest(key)));
        let Some(model) = all.iter().find(|holder| holder.role.is_some_and(Role::is_server)) else {
            return refused("this machine has no server; 'zabfs leave', and join with the role data".into());
        };
        let known = access::holders_on(&self.draft, model.machine.as_deref().unwrap_or_default())?;
        let is_barred = |holder: &&Holder| {
            holder.joined == model.joined && holder.role == Some(Role::Client) && holder.revoked
        };
        if let Some(revoked) = known.iter().find(is_barred).filter(|_| role == Role::Client) {
            return refused(revoked_message(&revoked.name));
        }
        for holder in all.iter().filter(|holder| holder.role == Some(role)) {
            if role == Role::Client
                || self.load::<Dates>(&dates_key(&holder.name))?.is_some_and(|dates| dates.key == key)
            {
                return self.record_issued(holder, key);
            }
        }
        if all.iter().filter(|holder| holder.role == Some(role)).count() >= DISKS_MAX {
            return refused(format!("a machine has at most {DISKS_MAX} disks"));
        }
        let machine = model.machine.as_deref().unwrap_or_default();
        let mut holder = Holder::of_machine(machine, role, self.take_number(role, servers)?);
        holder.joined = model.joined;
        holder.lifetime_s = model.lifetime_s.min(TokenTerms::default().lifetime_of(role));
        self.record_issued(&holder, key)
    }

    /// Lets a machine have its verified certificates renewed. The token was [judged](TokenRow::judge) valid, and must allow as
    /// much as they do.
    pub(crate) fn rejoin(
        &mut self,
        request: &JoinRequest,
        mut token: TokenRow,
        certificates: &[Certificate],
    ) -> Result<Vec<Holder>> {
        self.require_fleet()?;
        let terms = &token.terms;
        let allows = |role: Role| terms.roles.contains(&role);
        for certificate in certificates {
            let holder = &certificate.holder;
            if access::is_revoked(&self.draft, &holder.name)? {
                return refused(format!(
                    "{}; run 'zabfs leave', and join anew",
                    revoked_message(&holder.name)
                ));
            }
            let is_allowed = match holder.role.unwrap_or(Role::Admin) {
                Role::Admin => allows(Role::Metadata),
                Role::Client if terms.read_only || terms.scope.is_limited() => {
                    (holder.read_only, &holder.scope) == (terms.read_only, &terms.scope)
                }
                Role::Client => true,
                role => allows(role),
            };
            if !is_allowed {
                return refused(format!("the token allows less than the certificate '{}'", holder.name));
            }
            let mut renewed = certificate.clone();
            renewed.expires = self.time.seconds + holder.lifetime_s.cast_signed();
            self.check_in(&renewed)?;
        }
        let holders: Vec<Holder> = certificates.iter().map(|one| one.holder.clone()).collect();
        token.joined.push((request.digest(), holders.iter().map(|holder| holder.name.clone()).collect()));
        self.draft.put(token_key(&request.secret.hash()), encode(&token));
        Ok(holders)
    }

    /// The certificates of a data server. `asker` is the certificate of a request that no administrator has sent.
    pub(super) fn certificates_of(&self, server: DataServerId, asker: Option<&str>) -> Result<Vec<Holder>> {
        let own = asker.map(|name| self.load::<Holder>(&holder_key(name))).transpose()?.flatten();
        let info: Option<DataServerInfo> = self.load(&key::map_server(server))?;
        let machine = own.as_ref().and_then(|own| own.machine.clone()).or(info.map(|info| info.host));
        let mut all = access::holders_on(&self.draft, &machine.unwrap_or_default())?;
        let is_own = |holder: &Holder| {
            own.as_ref().is_some_and(|own| own.machine.is_some() && own.joined == holder.joined)
        };
        all.retain(|holder| is_data_server(holder, server) && (asker.is_none() || is_own(holder)));
        if asker.is_some() && all.is_empty() {
            return refused(format!("only administrators and its own machine manage data server {server}"));
        }
        Ok(all)
    }

    pub(crate) fn take_out(&mut self, server: DataServerId, asker: Option<&str>) -> Result<()> {
        self.certificates_of(server, asker)?;
        self.set_in(server, false, false)
    }

    /// Also for one that has never registered.
    pub(crate) fn retire(&mut self, server: DataServerId, asker: Option<&str>) -> Result<()> {
        let certificates = self.certificates_of(server, asker)?;
        if self.draft.get(&key::map_server(server))?.is_some() {
            self.remove_server(server)?;
        }
        certificates.iter().try_for_each(|holder| self.set_revoked(&holder.name, true))
    }

    /// Revokes the certificates of the machine of `asker`, and returns their names. `members` are the metadata servers.
    pub(crate) fn release_machine(&mut self, asker: &str, members: &BTreeSet<u32>) -> Result<Vec<String>> {
        let all = self.machine_with(asker)?;
        for Holder { role, id, name, .. } in &all {
            match role {
                Some(Role::Metadata) if members.contains(id) => {
                    return refused(format!("this machine still has metadata server {id}"));
                }
                Some(Role::Data) if self.draft.get(&key::map_server(DataServerId(*id)))?.is_some() => {
                    return refused(format!("this machine still has data server {id}"));
                }
                _ => self.set_revoked(name, true)?,
            }
        }
        Ok(all.into_iter().map(|holder| holder.name).collect())
    }

    pub(super) fn schedule_backups(&mut self) -> Result<()> {
        let backups = Backups { scheduled: self.time.seconds, ..fleet::backups(&self.draft)? };
        self.draft.put(fleet::backups_key(), encode(&backups));
        Ok(())
    }

    pub(crate) fn note_backup(&mut self) -> Result<()> {
        self.require_fleet()?;
        let backups = Backups { last: Some(self.time.seconds), ..fleet::backups(&self.draft)? };
        self.draft.put(fleet::backups_key(), encode(&backups));
        Ok(())
    }

    /// Numbers and appends events, and drops the oldest. `said` is what the journal has said afterwards.
    pub(crate) fn record_events(
        &mut self,
        events: &[Event],
        said: BTreeMap<(String, String), String>,
    ) -> Result<()> {
        self.require_fleet()?;
        let mut last = fleet::journal(&self.draft)?.last;
        for mut event in events.iter().cloned() {
            last += 1;
            event.number = last;
            self.draft.put(event_key(last), encode(&event));
            if last > EVENTS_KEPT {
                self.draft.delete(event_key(last - EVENTS_KEPT));
            }
        }
        self.draft.put(fleet::journal_key(), encode(&Journal { last, said }));
        Ok(())
    }
}
