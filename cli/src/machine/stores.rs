//! A disk is known by what it holds: finding the stores on it, and making them this machine's.

use super::commands::free_address;
use super::{Machine, Server};
use crate::admin::{Admin, LOOK_EVERY, WRONG_KIND};
use anyhow::{Context as _, bail};
use protocol::DataServerId;
use protocol::fleet::{Adoption, Reply, Request, StoreState};
use protocol::identity::{PeerIdentity, PendingKey, Role};
use protocol::text::{escape, escape_path};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// A data server that has just died counts as up until its session has expired.
const DOWN_TIMEOUT: Duration = Duration::from_secs(13);

/// The directory of a data server that has run.
#[derive(Clone, Debug)]
pub(super) struct Store {
    pub(super) id: u32,
    pub(super) dir: PathBuf,
    certificate: String,
}

impl Store {
    pub(super) fn at(dir: &Path, cluster: &str) -> Option<Self> {
        let identity = PeerIdentity::of_directory(&dir.join("tls")).ok()??;
        let is_own = identity.role == Role::Data
            && identity.cluster.to_string() == cluster
            && dir.join("store").exists();
        is_own.then_some(Self { id: identity.id, dir: dir.canonicalize().ok()?, certificate: identity.name })
    }

    /// Those of this cluster on a disk. A directory that was renamed is somebody's copy.
    pub(super) fn all_on(disk: &Path, cluster: &str) -> Vec<Self> {
        let entries = std::fs::read_dir(disk).into_iter().flatten().flatten().map(|entry| entry.path());
        let found = entries.chain([disk.to_owned()]).filter_map(|dir| Self::at(&dir, cluster));
        let mut all: Vec<_> =
            found.filter(|store| store.dir.ends_with(format!("data-{}", store.id))).collect();
        all.sort_by_key(|store| store.id);
        all
    }

    /// Asks the leader, and waits for the end of a session.
    async fn state(&self, admin: &Admin) -> anyhow::Result<StoreState> {
        let began = Instant::now();
        loop {
            match admin.fleet(Request::Store(DataServerId(self.id), self.certificate.clone())).await? {
                Reply::Store(StoreState::Alive(_)) if began.elapsed() < DOWN_TIMEOUT => {
                    tokio::time::sleep(LOOK_EVERY * 5).await
                }
                Reply::Store(state) => return Ok(state),
                _ => bail!(WRONG_KIND),
            }
        }
    }

    /// Gives it a certificate of this machine, for the key that it has. Returns false if the cluster has no use for it.
    async fn adopt(&self, machine: &Machine, takes_back: bool) -> anyhow::Result<bool> {
        let (admin, tls) = (Admin::new(&machine.client())?, self.dir.join("tls"));
        let shown = format!("{} is the store of data server {}", escape_path(&self.dir), self.id);
        match self.state(&admin).await? {
            StoreState::Alive(host) => {
                bail!("{shown}, which runs on {}; if this is a copy, delete it", escape(&host))
            }
            StoreState::Barred { is_needed: true } if !takes_back => {
                bail!(
                    "{shown}, which was revoked or given up, and may have the only copy of some data; --take-back uses it again"
                )
            }
            StoreState::Barred { .. } if !takes_back => {
                eprintln!(
                    "zabfs: warning: {shown}, which the cluster has given up; delete it to free its space"
                );
                return Ok(false);
            }
            _ => {}
        }
        let (key, mut adoption) = (PendingKey::open(&tls.join("key.pem"))?, Adoption::default());
        (adoption.server, adoption.certificate, adoption.takes_back) =
            (self.id, self.certificate.clone(), takes_back);
        (adoption.owner, adoption.key) = (admin.endpoint.me().name.clone(), key.public());
        // Without an administrator, the store's own certificate proves that this machine has it.
        let asker = if admin.endpoint.me().role == Role::Admin || takes_back {
            machine.client()
        } else {
            machine.client_as(tls.clone())
        };
        let adopted = Admin::new(&asker)?.fleet(Request::Adopt(adoption)).await;
        // The revocation of that certificate may come before the answer.
        if !adopted.as_ref().is_err_and(crate::admin::is_revoked) {
            adopted.with_context(|| format!("{shown}, and cannot be taken over"))?;
        }
        let Reply::Certified(_, certificate) = admin.fleet(Request::Sign(key.public())).await? else {
            bail!(WRONG_KIND)
        };
        key.install(&protocol::text::read(&tls.join("ca.pem"))?, &certificate, &tls)?;
        Ok(true)
    }
}

/// Makes the stores on a disk this machine's, and returns their servers. It may be repeated.
pub(super) async fn take_all(
    machine: &mut Machine,
    disk: &Path,
    takes_back: bool,
) -> anyhow::Result<Vec<Server>> {
    let mut taken = Vec::new();
    for store in Store::all_on(disk, &machine.cluster_file()?.cluster) {
        let own = machine.disks().find(|disk| disk.id == store.id).cloned();
        let is_in_place =
            own.as_ref().is_some_and(|own| own.dir.canonicalize().is_ok_and(|dir| dir == store.dir));
        if let Some(own) = own.as_ref().filter(|own| !is_in_place && own.is_present()) {
            bail!("{} is a copy of {}, which is in use", escape_path(&store.dir), escape_path(&own.dir));
        }
        let listen = own.as_ref().map_or_else(|| free_address(machine), |own| Ok(own.listen))?;
        let is_certified =
            own.is_some() && protocol::access::machine_of(&store.certificate) == Some(&machine.name);
        let is_barred = async || {
            anyhow::Ok(matches!(
                Admin::new(&machine.client())?
                    .fleet(Request::Store(DataServerId(store.id), store.certificate.clone()))
                    .await?,
                Reply::Store(StoreState::Barred { .. })
            ))
        };
        if (is_certified && !(takes_back && is_barred().await?)) || store.adopt(machine, takes_back).await? {
            let server =
                own.filter(|_| is_in_place).unwrap_or(Server { id: store.id, dir: store.dir, listen });
            machine.update(|machine| machine.put_disk(server.clone()))?;
            taken.push(server);
        }
    }
    Ok(taken)
}

/// Finds missing disks at the machine's other mountpoints.
pub(super) fn follow_moves(machine: &mut Machine) -> anyhow::Result<()> {
    let places: Vec<PathBuf> = machine.disks().map(|disk| disk.mountpoint().to_owned()).collect();
    for disk in machine.disks().filter(|disk| !disk.is_present()).cloned().collect::<Vec<_>>() {
        let cluster = machine.cluster_file()?.cluster;
        let mut found =
            places.iter().filter_map(|place| Store::at(&place.join(format!("data-{}", disk.id)), &cluster));
        if let Some(store) = found.find(|store| store.id == disk.id) {
            tracing::warn!("the disk of data server {} has moved to {}", disk.id, escape_path(&store.dir));
            machine.update(|machine| machine.put_disk(Server { dir: store.dir, ..disk }))?;
        }
    }
    Ok(())
}
