//! Making and ending claims; barriers and service instances.

use super::changes::note_special;
use super::named::{leave_token, use_token};
use super::queue::{join_queue, leave_queue};
use super::{change_usage, check_value};
use crate::state::{Result, View, encode, key};
use crate::tree::coordination::read::NAMES_MAX;
use crate::tree::coordination::rows::{self, Claim, ClaimId, InstanceRow};
use crate::tree::{Prep, locks};
use bytes::Bytes;
use protocol::coordination::watch::ChangeKind;
use protocol::coordination::{Instance, Kind, Target, barrier_parties};
use protocol::meta::MetaReply;
use protocol::{EntryName, Errno, SessionId};

/// Most claims of the cluster.
const CLAIMS_MAX: u64 = 65_536;
/// Most claims of an ended session that one transaction releases.
const RELEASED_MAX: usize = 128;

pub(super) fn claim(prep: &mut Prep<'_>, id: ClaimId, target: &Target, wait: bool) -> Result<MetaReply> {
    if prep.draft.get(&rows::claim(id))?.is_some() {
        return Err(Errno::EEXIST.into());
    }
    if change_usage(prep, |usage| usage.claims += 1)?.claims > CLAIMS_MAX {
        return Err(Errno::ENOLCK.into());
    }
    let claim = match target {
        Target::Record(queue) => join_queue(prep, id, queue)?,
        Target::Barrier(barrier) => enter_barrier(prep, id, barrier)?,
        Target::Instance(service, name, instance) => register_instance(prep, service, name, instance)?,
        Target::Token(lock, token) => use_token(prep, id, lock, *token)?,
    };
    prep.draft.put(rows::claim(id), encode(&claim));
    match is_waiting(&claim) {
        false => Ok(MetaReply::Granted { token: prep.revision, fence: locks::fence(prep)? }),
        true if wait => Ok(MetaReply::Queued { waiter: prep.revision }),
        true => Err(Errno::EAGAIN.into()),
    }
}

pub(super) fn release_claim(prep: &mut Prep<'_>, id: ClaimId, consume: bool) -> Result<MetaReply> {
    let Some(claim) = prep.load::<Claim>(&rows::claim(id))? else { return Ok(MetaReply::Done) };
    match &claim {
        Claim::Consumer { queue, record } => leave_queue(prep, id, queue, *record, consume)?,
        Claim::Party { has_passed: true, .. } => {}
        Claim::Party { barrier, .. } => {
            let mut parties = parties(prep, barrier)?;
            parties.retain(|party| *party != id);
            put_parties(prep, barrier, &parties);
        }
        Claim::Instance { service, id } => {
            prep.draft.delete(rows::instance(service, id));
            note_instance(prep, ChangeKind::Deleted, service, id);
        }
        Claim::Token { lock, .. } => leave_token(prep, id, lock)?,
    }
    prep.draft.delete(rows::claim(id));
    change_usage(prep, |usage| usage.claims = usage.claims.saturating_sub(1))?;
    match is_waiting(&claim) {
        true => Ok(MetaReply::Done),
        false => Ok(MetaReply::Granted { token: prep.revision, fence: locks::fence(prep)? }),
    }
}

/// Releases the claims of a session that has ended. `false`: there are more.
pub(crate) fn release_claims(prep: &mut Prep<'_>, session: SessionId) -> Result<bool> {
    let prefix = key::prefix1(key::CLAIM, session.0);
    let found = prep.draft.scan(&prefix, &key::prefix_end(&prefix), RELEASED_MAX)?;
    for (row, _) in &found {
        if prep.is_release_full() {
            return Ok(false);
        }
        release_claim(prep, (session, key::number_at(row, 9).ok_or(Errno::EIO)?), false)?;
    }
    Ok(found.len() < RELEASED_MAX)
}

fn enter_barrier(prep: &mut Prep<'_>, id: ClaimId, barrier: &EntryName) -> Result<Claim> {
    let wanted = barrier_parties(barrier).ok_or(Errno::EINVAL)?;
    let mut parties = parties(prep, barrier)?;
    parties.push(id);
    let has_passed = parties.len() >= wanted as usize;
    let claim = Claim::Party { barrier: barrier.clone(), has_passed };
    if has_passed {
        parties.drain(..).for_each(|party| prep.draft.put(rows::claim(party), encode(&claim)));
    }
    put_parties(prep, barrier, &parties);
    Ok(claim)
}

fn parties(prep: &Prep<'_>, barrier: &EntryName) -> Result<Vec<ClaimId>> {
    Ok(prep.load(&rows::named(key::BARRIER, barrier))?.unwrap_or_default())
}

fn put_parties(prep: &mut Prep<'_>, barrier: &EntryName, parties: &[ClaimId]) {
    match parties {
        [] => prep.draft.delete(rows::named(key::BARRIER, barrier)),
        _ => prep.draft.put(rows::named(key::BARRIER, barrier), encode(&parties)),
    }
}

fn register_instance(
    prep: &mut Prep<'_>,
    service: &EntryName,
    id: &EntryName,
    instance: &Instance,
) -> Result<Claim> {
    check_value(&instance.value)?;
    let (prefix, row) = (rows::service(service), rows::instance(service, id));
    if prep.draft.get(&row)?.is_some() {
        return Err(Errno::EBUSY.into());
    }
    if prep.draft.scan(&prefix, &key::prefix_end(&prefix), NAMES_MAX)?.len() == NAMES_MAX {
        return Err(Errno::ENOSPC.into());
    }
    prep.draft.put(row, encode(&(instance, prep.time)));
    note_instance(prep, ChangeKind::Created, service, id);
    Ok(Claim::Instance { service: service.clone(), id: id.clone() })
}

pub(super) fn update_instance(prep: &mut Prep<'_>, claim: ClaimId, value: &Bytes) -> Result<()> {
    check_value(value)?;
    let Some(Claim::Instance { service, id }) = prep.load(&rows::claim(claim))? else {
        return Err(Errno::ESTALE.into());
    };
    let row = rows::instance(&service, &id);
    let (instance, _) = prep.load::<InstanceRow>(&row)?.ok_or(Errno::EIO)?;
    prep.draft.put(row, encode(&(Instance { value: value.clone(), ..instance }, prep.time)));
    note_instance(prep, ChangeKind::Changed, &service, &id);
    Ok(())
}

fn note_instance(prep: &mut Prep<'_>, kind: ChangeKind, service: &EntryName, id: &EntryName) {
    note_special(prep, kind, Kind::Service, service, Some(id));
}

fn is_waiting(claim: &Claim) -> bool {
    matches!(claim, Claim::Consumer { record: None, .. } | Claim::Party { has_passed: false, .. })
}
