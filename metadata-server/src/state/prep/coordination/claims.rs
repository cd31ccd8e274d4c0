//! Making and ending claims; barriers and service instances.

use super::check_value;
use crate::state::coordination::NAMES_MAX;
use crate::state::coordination::rows::{self, Claim, ClaimId, InstanceRow};
use crate::state::key;
use crate::state::layers::View;
use crate::state::prep::{Prep, Result};
use crate::state::record::encode;
use bytes::Bytes;
use protocol::coordination::watch::ChangeKind;
use protocol::coordination::{Instance, Kind, Target, barrier_parties};
use protocol::meta::MetaReply;
use protocol::{EntryName, Errno, SessionId};

/// Most claims of the cluster.
const CLAIMS_MAX: u64 = 65_536;
/// Most claims of an ended session that one transaction releases.
const RELEASED_MAX: usize = 128;

impl Prep<'_> {
    pub(super) fn claim(&mut self, id: ClaimId, target: &Target, wait: bool) -> Result<MetaReply> {
        if self.draft.get(&rows::claim(id))?.is_some() {
            return Err(Errno::EEXIST.into());
        }
        if self.change_usage(|usage| usage.claims += 1)?.claims > CLAIMS_MAX {
            return Err(Errno::ENOLCK.into());
        }
        let claim = match target {
            Target::Record(queue) => self.join_queue(id, queue)?,
            Target::Barrier(barrier) => self.enter_barrier(id, barrier)?,
            Target::Instance(service, name, instance) => self.register_instance(service, name, instance)?,
            Target::Token(lock, token) => self.use_token(id, lock, *token)?,
            _ => return Err(Errno::EINVAL.into()),
        };
        self.draft.put(rows::claim(id), encode(&claim));
        match is_waiting(&claim) {
            false => Ok(MetaReply::Granted { token: self.revision, fence: self.fence()? }),
            true if wait => Ok(MetaReply::Queued { waiter: self.revision }),
            true => Err(Errno::EAGAIN.into()),
        }
    }

    pub(super) fn release_claim(&mut self, id: ClaimId, consume: bool) -> Result<MetaReply> {
        let Some(claim) = self.load::<Claim>(&rows::claim(id))? else { return Ok(MetaReply::Done) };
        match &claim {
            Claim::Consumer { queue, record } => self.leave_queue(id, queue, *record, consume)?,
            Claim::Party { has_passed: true, .. } => {}
            Claim::Party { barrier, .. } => {
                let mut parties = self.parties(barrier)?;
                parties.retain(|party| *party != id);
                self.put_parties(barrier, &parties);
            }
            Claim::Instance { service, id } => {
                self.draft.delete(rows::instance(service, id));
                self.note_instance(ChangeKind::Deleted, service, id);
            }
            Claim::Token { lock, .. } => self.leave_token(id, lock)?,
        }
        self.draft.delete(rows::claim(id));
        self.change_usage(|usage| usage.claims = usage.claims.saturating_sub(1))?;
        match is_waiting(&claim) {
            true => Ok(MetaReply::Done),
            false => Ok(MetaReply::Granted { token: self.revision, fence: self.fence()? }),
        }
    }

    /// Releases the claims of a session that has ended. `false`: there are more.
    pub(in crate::state::prep) fn release_claims(&mut self, session: SessionId) -> Result<bool> {
        let prefix = key::prefix1(key::CLAIM, session.0);
        let found = self.draft.scan(&prefix, &key::prefix_end(&prefix), RELEASED_MAX)?;
        for (row, _) in &found {
            if self.is_release_full() {
                return Ok(false);
            }
            self.release_claim((session, key::number_at(row, 9).ok_or(Errno::EIO)?), false)?;
        }
        Ok(found.len() < RELEASED_MAX)
    }

    fn enter_barrier(&mut self, id: ClaimId, barrier: &EntryName) -> Result<Claim> {
        let wanted = barrier_parties(barrier).ok_or(Errno::EINVAL)?;
        let mut parties = self.parties(barrier)?;
        parties.push(id);
        let has_passed = parties.len() >= wanted as usize;
        let claim = Claim::Party { barrier: barrier.clone(), has_passed };
        if has_passed {
            parties.drain(..).for_each(|party| self.draft.put(rows::claim(party), encode(&claim)));
        }
        self.put_parties(barrier, &parties);
        Ok(claim)
    }

    fn parties(&self, barrier: &EntryName) -> Result<Vec<ClaimId>> {
        Ok(self.load(&rows::named(key::BARRIER, barrier))?.unwrap_or_default())
    }

    fn put_parties(&mut self, barrier: &EntryName, parties: &[ClaimId]) {
        match parties {
            [] => self.draft.delete(rows::named(key::BARRIER, barrier)),
            _ => self.draft.put(rows::named(key::BARRIER, barrier), encode(&parties)),
        }
    }

    fn register_instance(
        &mut self,
        service: &EntryName,
        id: &EntryName,
        instance: &Instance,
    ) -> Result<Claim> {
        check_value(&instance.value)?;
        let (prefix, row) = (rows::service(service), rows::instance(service, id));
        if self.draft.get(&row)?.is_some() {
            return Err(Errno::EBUSY.into());
        }
        if self.draft.scan(&prefix, &key::prefix_end(&prefix), NAMES_MAX)?.len() == NAMES_MAX {
            return Err(Errno::ENOSPC.into());
        }
        self.draft.put(row, encode(&(instance, self.time)));
        self.note_instance(ChangeKind::Created, service, id);
        Ok(Claim::Instance { service: service.clone(), id: id.clone() })
    }

    pub(super) fn update_instance(&mut self, claim: ClaimId, value: &Bytes) -> Result<()> {
        check_value(value)?;
        let Some(Claim::Instance { service, id }) = self.load(&rows::claim(claim))? else {
            return Err(Errno::ESTALE.into());
        };
        let row = rows::instance(&service, &id);
        let (instance, _) = self.load::<InstanceRow>(&row)?.ok_or(Errno::EIO)?;
        self.draft.put(row, encode(&(Instance { value: value.clone(), ..instance }, self.time)));
        self.note_instance(ChangeKind::Changed, &service, &id);
        Ok(())
    }

    fn note_instance(&mut self, kind: ChangeKind, service: &EntryName, id: &EntryName) {
        self.note_special(kind, Kind::Service, service, Some(id));
    }
}

fn is_waiting(claim: &Claim) -> bool {
    matches!(claim, Claim::Consumer { record: None, .. } | Claim::Party { has_passed: false, .. })
}
