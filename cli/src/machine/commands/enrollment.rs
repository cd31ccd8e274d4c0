//! A further certificate for a machine that has joined.

use crate::admin::WRONG_KIND;
use crate::machine::Machine;
use anyhow::{Context as _, bail};
use protocol::access::Holder;
use protocol::fleet::{Reply, Request};
use protocol::identity::{PendingKey, Role};
use std::path::PathBuf;

/// An installed certificate. Until it is finished, a repetition gets the same one.
pub(in crate::machine) struct Enrollment {
    pub(super) holder: Holder,
    key: PathBuf,
}

impl Enrollment {
    pub(in crate::machine) fn finish(self) -> anyhow::Result<()> {
        std::fs::remove_file(&self.key).context("cannot remove the spare copy of a key")
    }
}

fn key_path(machine: &Machine, role: Role) -> PathBuf {
    machine.dir.join(format!("new-{role}.key"))
}

/// The next enrollment gets another certificate.
pub(super) fn forget_key(machine: &Machine, role: Role) -> anyhow::Result<()> {
    std::fs::remove_file(key_path(machine, role)).context("cannot remove the spare copy of a key")
}

/// `place` names the identity directory.
pub(in crate::machine) async fn enroll(
    machine: &Machine,
    role: Role,
    place: impl FnOnce(&Holder) -> anyhow::Result<PathBuf>,
) -> anyhow::Result<Enrollment> {
    let (admin, path) = (super::removal::connect(&machine.client()).await?.0, key_path(machine, role));
    let key = PendingKey::open(&path)?;
    admin.fleet(Request::Reserve(role, key.public())).await?;
    let Reply::Certified(holder, certificate) = admin.fleet(Request::Sign(key.public())).await? else {
        bail!(WRONG_KIND)
    };
    key.install(&authority_pem(machine)?, &certificate, &place(&holder)?)?;
    Ok(Enrollment { holder, key: path })
}

fn authority_pem(machine: &Machine) -> anyhow::Result<String> {
    let dir = machine.identity_dirs().into_iter().next().context("this machine has no certificate")?;
    Ok(protocol::text::read(&dir.join("ca.pem"))?)
}
