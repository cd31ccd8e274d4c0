//! A disk is known by what it holds: finding the stores on it, and making them this machine's.

use super::commands::free_address;
use super::{Machine, Server, reachability};
use crate::admin::{self, Admin, LOOK_EVERY, WRONG_KIND};
use anyhow::{Context as _, bail, ensure};
use protocol::DataServerId;
use protocol::access::machine_of;
use protocol::fleet::{Adoption, Reply, Request, StoreState};
use protocol::identity::{PeerIdentity, PendingKey, Role};
use protocol::text::{escape, escape_path};
use std::fs::{File, TryLockError};
use std::net::SocketAddr;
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

    /// The message about a store that is barred and needed.
    fn advice(&self) -> String {
        format!(
            "{} is the store of data server {}, which was revoked or given up, and may have the only copy of some data; 'zabfs \
             disk add {} --take-back' uses it again, on a machine with a metadata server",
            escape_path(&self.dir),
            self.id,
            escape_path(self.dir.parent().unwrap_or(&self.dir))
        )
    }

    /// Whether a process of this system runs it.
    fn is_open(&self) -> bool {
        File::open(self.dir.join("store/lock"))
            .is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)))
    }

    /// Asks the leader, and waits so long for the end of a session.
    async fn state(&self, admin: &Admin, patience: Duration) -> anyhow::Result<StoreState> {
        let began = Instant::now();
        loop {
            let reply = admin.fleet(Request::Store(DataServerId(self.id), self.certificate.clone())).await;
            match reply.with_context(|| {
                format!("cannot ask about {}; rename it to do without it", escape_path(&self.dir))
            })? {
                Reply::Store(StoreState::Alive(_)) if began.elapsed() < patience => {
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
        let (key, shown) = (
            PendingKey::open(&tls.join("key.pem"))?,
            format!("{} is the store of data server {}", escape_path(&self.dir), self.id),
        );
        // An interrupted run has revoked its old certificate.
        let is_reserved = async || {
            anyhow::Ok(
                admin::glance(&admin.endpoint, &admin.leader_status().await?, Request::Sign(key.public()))
                    .await
                    .is_some(),
            )
        };
        match self.state(&admin, DOWN_TIMEOUT).await? {
            StoreState::Alive(host) => {
                bail!("{shown}, which runs on {}; if this is a copy, delete it", escape(&host))
            }
            StoreState::Barred { .. } if !takes_back && is_reserved().await? => {}
            StoreState::Barred { is_needed: true } if !takes_back => bail!(self.advice()),
            StoreState::Barred { .. } if !takes_back => {
                eprintln!(
                    "zabfs: warning: {shown}, which the cluster has given up; keep it until the cluster is healthy, because 'zabfs disk \
                     add --take-back' can use it again"
                );
                return Ok(false);
            }
            _ => self
                .reserve(machine, admin.endpoint.me(), &key, takes_back)
                .await
                .with_context(|| format!("{shown}, and cannot be taken over"))?,
        }
        let Reply::Certified(_, certificate) = admin.fleet(Request::Sign(key.public())).await? else {
            bail!(WRONG_KIND)
        };
        key.install(&protocol::text::read(&tls.join("ca.pem"))?, &certificate, &tls)?;
        Ok(true)
    }

    async fn reserve(
        &self,
        machine: &Machine,
        owner: &PeerIdentity,
        key: &PendingKey,
        takes_back: bool,
    ) -> anyhow::Result<()> {
        let mut adoption = Adoption::default();
        (adoption.server, adoption.certificate, adoption.takes_back) =
            (self.id, self.certificate.clone(), takes_back);
        (adoption.owner, adoption.key) = (owner.name.clone(), key.public());
        // Without an administrator, the store's own certificate proves that this machine has it.
        let asker = if owner.role == Role::Admin || takes_back {
            machine.client()
        } else {
            machine.client_as(self.dir.join("tls"))
        };
        match Admin::new(&asker)?.fleet(Request::Adopt(adoption)).await {
            // The revocation of that certificate may come before the answer.
            Err(error) if !admin::is_revoked(&error) => Err(error),
            _ => Ok(()),
        }
    }
}

/// Whether the cluster has given up a store that may complete data which cannot be read. No store is deleted unless this
/// says no. `None` if the leader does not tell.
pub(super) async fn is_needed(admin: &Admin, id: DataServerId, certificate: &str) -> Option<bool> {
    let ask = async || match admin.fleet(Request::Store(id, certificate.to_owned())).await {
        Ok(Reply::Store(state)) => Some(state == StoreState::Barred { is_needed: true }),
        _ => None,
    };
    if !ask().await? {
        return Some(false);
    }
    // Every store is needed while groups have not told of their stripes.
    crate::cold::stripes(admin).await.ok()?;
    ask().await
}

/// Refuses if one of this machine's disks has such a store.
pub(super) async fn check_unneeded(machine: &Machine, disk: &Server) -> anyhow::Result<()> {
    if let Some(store) = Store::at(&disk.dir, &machine.cluster_file()?.cluster) {
        let is_needed =
            is_needed(&Admin::new(&machine.client())?, DataServerId(store.id), &store.certificate).await;
        ensure!(is_needed != Some(true), store.advice());
    }
    Ok(())
}

/// The machine that has taken over a disk which this one still lists.
pub(super) fn other_owner(machine: &Machine, server: &Server) -> Option<String> {
    let owner = |dir: PathBuf| machine_of(&PeerIdentity::of_directory(&dir).ok()??.name).map(str::to_owned);
    let own = machine.identity_dir(Role::Client).and_then(owner)?;
    owner(server.identity_dir()).filter(|other| *other != own && *other != machine.name)
}

/// Makes the stores on a disk this machine's, and returns their servers. The first gets `address`, which is known to be reachable.
/// It may be repeated.
pub(super) async fn take_all(
    machine: &mut Machine,
    disk: &Path,
    takes_back: bool,
    mut address: Option<SocketAddr>,
) -> anyhow::Result<Vec<Server>> {
    let mut taken = Vec::new();
    for store in Store::all_on(disk, &machine.cluster_file()?.cluster) {
        let own = machine.disks().find(|disk| disk.id == store.id).cloned();
        let is_in_place =
            own.as_ref().is_some_and(|own| own.dir.canonicalize().is_ok_and(|dir| dir == store.dir));
        if let Some(own) = own.as_ref().filter(|own| !is_in_place && own.is_present()) {
            bail!("{} is a copy of {}, which is in use", escape_path(&store.dir), escape_path(&own.dir));
        } else if own.is_none() && store.is_open() {
            // Several machines' directories on one system may share a disk.
            continue;
        }
        let known = own.as_ref().map(|own| own.listen).or(address);
        let listen = known.map_or_else(|| free_address(machine), Ok)?;
        let server = own.clone().filter(|_| is_in_place).unwrap_or(Server {
            id: store.id,
            dir: store.dir.clone(),
            listen,
        });
        let is_own = own.is_some() && other_owner(machine, &server).is_none();
        let is_barred = is_own
            && match store.state(&Admin::new(&machine.client())?, Duration::ZERO).await {
                Err(error) if takes_back => return Err(error),
                state => matches!(state, Ok(StoreState::Barred { .. })),
            };
        let is_taken = (is_own && !is_barred) || store.adopt(machine, takes_back).await?;
        ensure!(
            is_taken || !is_barred,
            "--take-back uses it again, and 'zabfs disk replace {}' drops it",
            store.id
        );
        if is_taken {
            if known.is_none() {
                reachability::check(machine, &server).await?;
            }
            machine.update(|machine| machine.put_disk(server.clone()))?;
            taken.push(server);
            address = None;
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
