//! Changes of the [history](crate::state::history).

use crate::cluster::{Transaction, access, machines, placement};
use crate::state::history::{Aftermath, History, Reprieve, Term, Witness, acceptance_key};
use crate::state::key::{self, Key};
use crate::state::{Result, View, encode};
use protocol::access::machine_of;
use protocol::history::store::{ROSTER_MAX, has_passed};
use protocol::map::DataServerInfo;
use protocol::{DataServerId, SessionId};
use serde::Serialize;

fn put_row(txn: &mut dyn Transaction, key: Key, row: &impl Serialize) -> Result<()> {
    txn.put(key, encode(row));
    Ok(())
}

pub(super) fn begin_term(txn: &mut dyn Transaction, id: u64) -> Result<()> {
    let mut history = History::load(txn.draft())?;
    history.add_term(Term::beginning(txn.draft(), txn.revision(), id)?);
    put_row(txn, History::key(), &history)
}

pub(super) fn record_acceptance(txn: &mut dyn Transaction, server: DataServerId) -> Result<()> {
    let revision = txn.revision();
    put_row(txn, acceptance_key(server), &revision)
}

pub(super) fn record_witness(txn: &mut dyn Transaction, witness: Witness) -> Result<()> {
    let mut history = History::load(txn.draft())?;
    history.witness = Some(witness);
    put_row(txn, History::key(), &history)
}

/// Part of a restore: revokes the lost machines, and puts the others into maintenance.
pub(crate) fn begin_aftermath(txn: &mut dyn Transaction, aftermath: &Aftermath) -> Result<()> {
    aftermath.awaited.iter().try_for_each(|host| machines::maintain(txn, host, true))?;
    aftermath.revoked.iter().try_for_each(|name| access::set_revoked(txn, name, true))?;
    put_row(txn, Aftermath::key(), aftermath)
}

/// A copy of the store that lacks this mark counts as older from now on.
pub(super) fn advance_start(txn: &mut dyn Transaction, server: DataServerId, mark: u64) -> Result<()> {
    match txn.load(&key::map_start(server))? {
        Some(before) if has_passed(&[mark], before) => put_row(txn, key::map_start(server), &mark),
        _ => Ok(()),
    }
}

/// Enters the servers that the restored backup does not know as down, so that groups wait for them too.
pub(super) fn await_later_servers(
    txn: &mut dyn Transaction,
    roster: &[(DataServerId, DataServerInfo)],
) -> Result<()> {
    let (mut aftermath, mut is_changed) = (Aftermath::load(txn.draft())?, false);
    for (server, info) in roster.iter().take(ROSTER_MAX) {
        if aftermath.revoked.iter().any(|name| machine_of(name) == Some(&info.host))
            || txn.draft().get(&key::map_server(*server))?.is_some()
            || txn.draft().get(&key::map_removed(*server, info.store))?.is_some()
        {
            continue;
        }
        let info = DataServerInfo { up: false, session: SessionId(0), failure: None, ..info.clone() };
        txn.put(key::map_server(*server), encode(&info));
        placement::place_server(txn, *server, Some(&info), false)?;
        machines::maintain(txn, &info.host, true)?;
        aftermath.awaited.insert(info.host);
        is_changed = true;
    }
    if is_changed {
        placement::rebuild_crush(txn)?;
        put_row(txn, Aftermath::key(), &aftermath)?;
    }
    Ok(())
}

/// The last transaction of a restore. 0 ends the reprieve.
pub(crate) fn set_reprieve(txn: &mut dyn Transaction, seconds: u32) -> Result<()> {
    if seconds == 0 {
        txn.delete(Reprieve::key());
        return Ok(());
    }
    let until = txn.time().seconds + i64::from(seconds);
    let through = txn.revision();
    put_row(txn, Reprieve::key(), &Reprieve { through, until, seconds })
}

/// An awaited host is back.
pub(super) fn end_awaiting(txn: &mut dyn Transaction, host: &str) -> Result<()> {
    let mut aftermath = Aftermath::load(txn.draft())?;
    aftermath.awaited.remove(host);
    machines::maintain(txn, host, false)?;
    put_row(txn, Aftermath::key(), &aftermath)
}
