//! A disk is known by what it holds: finding the stores on it, and making them this machine's.

use super::{check_reachable, free_address};
use crate::cluster::removal;
use crate::machine::certificates::{self, Key, other_owner};
use crate::machine::state::Server;
use crate::plan::{Catch as _, Facts, Plan, Wait, action};
use protocol::fleet::{Adoption, StoreState};
use protocol::identity::{PeerIdentity, Role, Trust, issuer_of};
use protocol::text::{escape, escape_path};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A data server that has just died counts as up until its session has expired.
const DOWN_TIMEOUT: Duration = Duration::from_secs(13);

/// The directory of a data server that has run.
pub(crate) struct Store {
    id: u32,
    pub(crate) dir: PathBuf,
    /// The name of its certificate.
    certificate: String,
}

impl Store {
    pub(crate) fn at(facts: &Facts, dir: &Path, cluster: &str) -> Plan<Option<Self>> {
        let holder = facts.holder(&dir.join("tls"))?;
        let Some(holder) =
            holder.filter(|holder| holder.role == Role::Data && holder.cluster.to_string() == cluster)
        else {
            return Ok(None);
        };
        let store =
            Self { id: holder.id, dir: facts.resolved(dir)?.clone(), certificate: holder.name.clone() };
        Ok(facts.exists(&dir.join("store"))?.then_some(store))
    }

    /// Those of this cluster on a disk. A directory that was renamed is somebody's copy.
    pub(crate) fn all_on(facts: &Facts, disk: &Path, cluster: &str) -> Plan<Vec<Self>> {
        let names = facts.names(disk)?.iter().filter(|name| name.as_encoded_bytes().starts_with(b"data-"));
        let mut all = Vec::new();
        for dir in names.map(|name| disk.join(name)).chain([disk.to_owned()]) {
            all.extend(
                Self::at(facts, &dir, cluster)?
                    .filter(|store| store.dir.ends_with(format!("data-{}", store.id))),
            );
        }
        all.sort_by_key(|store| store.id);
        Ok(all)
    }

    fn describe(&self) -> String {
        format!("{} is the store of data server {}", escape_path(&self.dir), self.id)
    }

    /// The message about a store that is barred and needed.
    fn advice(&self) -> String {
        format!(
            "{}, which was revoked or given up, and may have the only copy of some data; 'zabfs disk add {} --take-back' uses it \
             again, on a machine with a metadata server",
            self.describe(),
            escape_path(self.dir.parent().unwrap_or(&self.dir))
        )
    }

    fn state<'a>(&self, facts: &'a Facts) -> Plan<&'a StoreState> {
        let state = facts.cluster().store(self.id, &self.certificate, 0);
        state.during(format_args!("cannot ask about {}; rename it to do without it", escape_path(&self.dir)))
    }

    /// Gives it a certificate of this machine, for the key that it has. Returns false if the cluster has no use for it.
    fn adopt(&self, facts: &Facts, takes_back: bool) -> Plan<bool> {
        let (tls, shown) = (self.dir.join("tls"), self.describe());
        let key = Key::at(facts, &tls.join("key.pem"))?;
        // Its old certificate is revoked when the new one is reserved.
        let is_reserved = || match facts.cluster().at_leader(facts.cluster().leader()?) {
            Some(leader) => Plan::Ok(leader.signed(key.public.clone()).caught()?.is_ok()),
            None => Ok(false),
        };
        match self.state(facts)? {
            StoreState::Alive(host) => {
                facts.wait(Wait::new(("store", self.id), DOWN_TIMEOUT).every(Duration::from_millis(500)))?;
                fail!("{shown}, which runs on {}; if this is a copy, delete it", escape(host));
            }
            StoreState::Barred { .. } if !takes_back && is_reserved()? => {}
            StoreState::Barred { is_needed: true } if !takes_back => fail!("{}", self.advice()),
            StoreState::Barred { .. } if !takes_back => {
                facts.warn(format_args!(
                    "{shown}, which the cluster has given up; keep it until the cluster is healthy, because 'zabfs disk add \
                     --take-back' can use it again"
                ))?;
                return Ok(false);
            }
            _ => self
                .reserve(facts, &key, takes_back)
                .during(format_args!("{shown}, and cannot be taken over"))?,
        }
        let (_, certificate) = facts.cluster().signed(key.public)?;
        // The disk may have missed a rotation.
        let (authority, certificate) = (certificates::own_trust(facts)?.to_owned(), certificate.clone());
        let credentials = crate::env::Credentials { authority, certificate, key: key.pem.to_owned() };
        facts.once(action::install(&tls, credentials)).map(|()| true)
    }

    fn reserve(&self, facts: &Facts, key: &Key<'_>, takes_back: bool) -> Plan {
        let (owner, mut adoption) = (facts.cluster().sender()?, Adoption::default());
        (adoption.server, adoption.certificate, adoption.takes_back) =
            (self.id, self.certificate.clone(), takes_back);
        (adoption.owner, adoption.key) = (owner.name.clone(), key.public.clone());
        // Without an administrator, the store's own certificate proves that this machine has it, unless its authority is replaced.
        let (tls, oldest) =
            (self.dir.join("tls"), Trust::from_pem(certificates::own_trust(facts)?)?.oldest());
        let issuer =
            issuer_of(&PeerIdentity::der_of(facts.text(&tls.join("cert.pem"))?.unwrap_or_default())?)?;
        let needs_proof = owner.role != Role::Admin && !takes_back && issuer >= oldest;
        if needs_proof { facts.cluster().by(&tls) } else { facts.cluster() }.adopt(adoption)
    }

    /// Makes it one of this machine's disks, and returns that. A new one listens at `address`, which is known to be reachable.
    fn take(&self, facts: &Facts, takes_back: bool, address: Option<SocketAddr>) -> Plan<Option<Server>> {
        let own = facts.machine()?.disk(self.id);
        let server = match own {
            Some(own) if *facts.resolved(&own.dir)? == self.dir => own.clone(),
            Some(own) if facts.is_present(own)? => {
                fail!("{} is a copy of {}, which is in use", escape_path(&self.dir), escape_path(&own.dir))
            }
            Some(own) => Server { dir: self.dir.clone(), ..own.clone() },
            // Several machines' directories on one system may share a disk.
            None if facts.is_locked(&self.dir.join("store/lock"))? => return Ok(None),
            None => Server {
                id: self.id,
                dir: self.dir.clone(),
                listen: address.map_or_else(|| free_address(facts), Ok)?,
            },
        };
        let is_own = own.is_some() && other_owner(facts, &server)?.is_none();
        let is_barred = is_own
            && match self.state(facts).caught()? {
                Err(error) if takes_back => return Err(error.into()),
                state => matches!(state, Ok(StoreState::Barred { .. })),
            };
        if (!is_own || is_barred) && !self.adopt(facts, takes_back)? {
            ensure!(!is_barred, "--take-back uses it again, and 'zabfs disk replace {}' drops it", self.id);
            return Ok(None);
        }
        if own.is_none() && address.is_none() {
            check_reachable(facts, &server)?;
        }
        facts.update_machine(|machine| machine.put_disk(server.clone())).map(|()| Some(server))
    }
}

/// Makes the stores on a disk this machine's, and returns the first. That gets `address` if it is new.
pub(crate) fn take_all(
    facts: &Facts,
    disk: &Path,
    takes_back: bool,
    address: Option<SocketAddr>,
) -> Plan<Option<Server>> {
    let mut first = None;
    for store in Store::all_on(facts, disk, &facts.cluster_file()?.cluster)? {
        let taken = store.take(facts, takes_back, address.filter(|_| first.is_none()))?;
        first = first.or(taken);
    }
    Ok(first)
}

/// Refuses if the disk has a store that the cluster has given up, and that may complete data which cannot be read.
pub(crate) fn check_unneeded(facts: &Facts, disk: &Server) -> Plan {
    if let Some(store) = Store::at(facts, &disk.dir, &facts.cluster_file()?.cluster)? {
        ensure!(
            removal::is_needed(facts, store.id, &store.certificate).caught()? != Ok(true),
            "{}",
            store.advice()
        );
    }
    Ok(())
}

/// Finds missing disks at the machine's other mountpoints.
pub(crate) fn follow_moves(facts: &Facts) -> Plan {
    let (machine, mut moved) = (facts.machine()?, Vec::new());
    for disk in machine.disks() {
        if facts.is_present(disk)? {
            continue;
        }
        for dir in machine.disks().map(|other| other.mountpoint().join(format!("data-{}", disk.id))) {
            if let Some(store) =
                Store::at(facts, &dir, &facts.cluster_file()?.cluster)?.filter(|store| store.id == disk.id)
            {
                facts.warn(format_args!(
                    "the disk of data server {} has moved to {}",
                    disk.id,
                    escape_path(&store.dir)
                ))?;
                moved.push(Server { dir: store.dir.clone(), ..disk.clone() });
                break;
            }
        }
    }
    // All at once: a disk's old mountpoint may be the new one of the next.
    facts.update_machine(|machine| moved.iter().for_each(|disk| machine.put_disk(disk.clone())))
}
