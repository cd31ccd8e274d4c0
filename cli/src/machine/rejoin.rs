//! `zabfs join` on a machine whose certificates have expired: it keeps its name, its keys, its servers and their data.

use super::join::admission;
use super::serve::{self, locks, wait_until_serving};
use super::{Machine, listed};
use crate::runtime;
use anyhow::{Context as _, ensure};
use protocol::access::{JoinRequest, Token};
use protocol::identity::Identity;
use std::process::ExitCode;
use std::time::SystemTime;

/// Whether one of its certificates has expired.
pub(super) fn is_due(machine: &Machine) -> bool {
    let is_expired = |identity: Identity| identity.days_left(SystemTime::now()) < 0;
    machine.identity_dirs().iter().any(|dir| Identity::load(dir).is_ok_and(is_expired))
}

pub(super) fn run(machine: &Machine, token: &Token, foreground: bool) -> anyhow::Result<ExitCode> {
    let dirs = machine.identity_dirs();
    let identities = dirs.iter().map(|dir| Identity::load(dir)).collect::<Result<Vec<_>, _>>()?;
    ensure!(
        identities.iter().all(|identity| identity.authority() == token.authority),
        "the token is for another cluster than this machine's; 'zabfs leave --force' lets it join that one"
    );
    let mut request = JoinRequest::default();
    (request.secret, request.machine) = (token.secret, machine.name.clone());
    let certificates: Vec<Vec<u8>> = identities.iter().map(Identity::certificate).collect();
    let joined =
        runtime::block_on_local(admission(token, &request, &certificates)).context("cannot rejoin")?.joined;
    for (dir, identity) in dirs.iter().zip(&identities) {
        let renewed = joined.certificates.iter().find(|(holder, _)| holder.name == identity.me().name);
        let _lock = machine.lock()?;
        identity
            .install_renewal(&renewed.context("the cluster has not renewed every certificate")?.1, dir)?;
    }
    machine.change_cluster_file(|entries| *entries = listed(&joined.servers, entries))?;
    let report = || {
        if machine.has_servers() {
            wait_until_serving(machine)?;
        }
        println!("{} has rejoined its cluster, with new certificates and all its data.", machine.name);
        Ok(())
    };
    if machine.has_servers() && !locks::is_served(machine) && (foreground || !serve::ensure_running(machine)?)
    {
        return serve::start(machine, foreground, report);
    }
    report().map(|()| ExitCode::SUCCESS)
}
