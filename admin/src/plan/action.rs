//! Changes of this machine and its system. Each is durable when it has succeeded, and safe to repeat.

use super::{Action, Catch as _, Facts, Next, Plan, Span, Wait};
use crate::env::files::{PUBLIC, PUBLIC_DIR, SECRET, SECRET_DIR, tolerate};
use crate::env::{Credentials, Env, Lock};
use crate::error::{Context as _, Error, ErrorKind, Result};
use crate::machine::cluster_file::{ClusterFile, ServerEntry};
use crate::machine::state::{CLUSTER_FILE, MACHINE_FILE, Machine};
use metadata_server::backup::restore::{Restore, Restored};
use metadata_server::backup::succession::Succession;
use protocol::access::{AuthorityPem, Holder};
use protocol::history::{self, Mark};
use protocol::identity::{Authority, ClusterId, PeerIdentity, PendingKey, Trust};
use protocol::text::escape_path;
use protocol::transport::HostPort;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The beginning of the names of the directories that hold a metadata server's earlier states.
const ASIDE: &str = "before-restore-";

fn on_path(name: &str, path: &Path, work: fn(&Env, &Path) -> Result) -> Action {
    Action::new(name, path.to_owned(), async move |env, path| work(env, &path))
}

pub(crate) fn create_dir(dir: &Path) -> Action {
    on_path("create dir", dir, |env, dir| env.host.create_dirs(dir, SECRET_DIR))
}

/// Removes a file, or a directory with its contents.
pub(crate) fn delete(path: &Path) -> Action {
    on_path("delete", path, |env, path| env.host.delete(path))
}

/// Removes a directory that is empty.
pub(crate) fn delete_empty(dir: &Path) -> Action {
    on_path("delete empty", dir, |env, dir| {
        tolerate(io::ErrorKind::NotFound, env.host.remove(dir))
            .context(format_args!("cannot remove {}", escape_path(dir)))?;
        env.host.delete(dir)
    })
}

pub(crate) fn rename(from: &Path, to: &Path) -> Action {
    Action::new("rename", (from.to_owned(), to.to_owned()), async |env, (from, to)| {
        env.host.relocate(&from, &to)
    })
}

/// Replaces a file of the machine, in turn with its mounts and servers.
pub(crate) fn write(path: &Path, text: String) -> Action {
    Action::new("write", (path.to_owned(), text), async |env, (path, text)| {
        let _turn = env.host.lock(&env.dir, true)?;
        env.host.replace(&path, &text, PUBLIC)
    })
}

/// Makes durable what an interrupted run has put into a directory.
pub(crate) fn sync(dir: &Path) -> Action {
    on_path("sync", dir, |env, dir| {
        env.host.sync(dir).context(format_args!("cannot sync {}", escape_path(dir)))
    })
}

/// Writes a new private key, unless the file exists.
pub(crate) fn create_key(path: &Path) -> Action {
    on_path("create key", path, |env, path| {
        env.host.create_dirs(path.parent().unwrap_or(path), SECRET_DIR)?;
        if env.host.exists(path) { Ok(()) } else { env.host.replace(path, &env.host.generate_key()?, SECRET) }
    })
}

/// The certificate comes last, since it marks the directory as complete.
fn store_authority(env: &Env, dir: &Path, pem: &AuthorityPem) -> Result {
    env.host.create_dirs(dir, SECRET_DIR)?;
    env.host.replace(&dir.join("ca.key"), &pem.key, SECRET)?;
    env.host.replace(&dir.join("ca.pem"), &pem.certificate, PUBLIC)
}

/// Writes the authority of a new cluster.
pub(crate) fn create_authority(dir: &Path) -> Action {
    on_path("create authority", dir, |env, dir| store_authority(env, dir, &env.host.generate_authority()?))
}

pub(crate) fn write_authority(dir: &Path, pem: &AuthorityPem) -> Action {
    let (dir, pem) = (dir.to_owned(), pem.clone());
    Action::keyed(format!("write authority {dir:?} {}", pem.certificate), async move |env| {
        store_authority(env, &dir, &pem)
    })
}

/// Makes a further authority, which its `predecessor` cross-signs. Nothing is written.
pub(crate) fn generate_authority(
    cluster: ClusterId,
    number: u32,
    predecessor: Option<&AuthorityPem>,
) -> Action<AuthorityPem> {
    let predecessor = predecessor.cloned();
    Action::keyed("generate authority".into(), async move |env| {
        let key = env.host.generate_key()?;
        let made = match predecessor {
            Some(old) => Authority::import(&old)?.successor(number, &key),
            None => Authority::replacement(cluster, number, &key),
        };
        Ok(made?.export())
    })
}

/// Has an authority sign what the certificate in an identity directory says, with `rekeys` for a new key.
pub(crate) fn reissue(tls: &Path, authority: &AuthorityPem, rekeys: bool) -> Action {
    let (tls, authority) = (tls.to_owned(), authority.clone());
    Action::keyed(format!("reissue {tls:?} {}", authority.certificate), async move |env| {
        let _turn = env.host.lock(&tls, true)?;
        let old = env.host.credentials(&tls)?;
        let key = if rekeys { env.host.generate_key()? } else { old.key };
        let public = PendingKey::from_pem(&key)?.public();
        let certificate = Authority::import(&authority)?
            .reissue(&PeerIdentity::der_of(&old.certificate)?, Some(&public))?;
        env.host.install(&tls, &Credentials { authority: authority.certificate, certificate, key })
    })
}

/// Replaces the `ca.pem` of an identity directory, if this one is later.
pub(crate) fn trust(tls: &Path, trust: &Trust) -> Action {
    let (tls, trust) = (tls.to_owned(), trust.clone());
    Action::keyed(format!("trust {tls:?} {}", trust.pem()), async move |env| {
        let _turn = env.host.lock(&tls, true)?;
        let is_later = env.host.credentials(&tls)?.identity()?.accepts(&trust);
        if is_later { env.host.replace(&tls.join("ca.pem"), trust.pem(), 0o644) } else { Ok(()) }
    })
}

/// Signs a certificate for `key` (PEM), or for a new key. Nothing is written.
pub(crate) fn certify(authority: &AuthorityPem, holder: &Holder, key: Option<&str>) -> Action<Credentials> {
    let (authority, holder, key) = (authority.clone(), holder.clone(), key.map(str::to_owned));
    Action::keyed(format!("certify {} {}", holder.name, key.is_some()), async move |env| {
        let key = key.map_or_else(|| env.host.generate_key(), Ok)?;
        let certificate =
            Authority::import(&authority)?.certify(&holder, &PendingKey::from_pem(&key)?.public())?;
        Ok(Credentials { authority: authority.certificate, certificate, key })
    })
}

/// Writes an identity directory.
pub(crate) fn install(tls: &Path, credentials: Credentials) -> Action {
    let tls = tls.to_owned();
    Action::keyed(format!("install {tls:?}"), async move |env| env.host.install(&tls, &credentials))
}

/// Replaces the certificate in an identity directory by a renewed one. Running processes pick it up.
pub(crate) fn renew(tls: &Path, certificate: String) -> Action {
    let tls = tls.to_owned();
    Action::keyed(format!("renew {tls:?}"), async move |env| {
        let _turn = env.host.lock(&tls, true)?;
        env.host.credentials(&tls)?.identity()?.check_renewal(&certificate)?;
        env.host.replace(&tls.join("cert.pem"), &certificate, 0o644)
    })
}

/// Replaces an older mark beside a certificate.
pub(crate) fn remember(tls: &Path, cluster: ClusterId, mark: Mark) -> Action {
    let (tls, file) = (tls.to_owned(), tls.join(history::FILE));
    Action::keyed(format!("remember {tls:?}"), async move |env| {
        let _turn = env.host.lock(&tls, false)?;
        let kept = env.host.read(&file).ok().and_then(|text| Mark::from_text(&text, cluster));
        if kept >= Some(mark) { Ok(()) } else { env.host.replace(&file, &mark.to_text(cluster), PUBLIC) }
    })
}

/// Writes the first `cluster.json` and `machine.json`. The second marks the setup as begun, so it comes last.
pub(crate) fn create_machine(machine: Machine, cluster: ClusterFile<HostPort>) -> Action {
    Action::new("create machine", (machine, cluster), async |env, (machine, cluster)| {
        env.host.replace_json(&env.dir.join(CLUSTER_FILE), &cluster)?;
        env.host.replace_json(&env.dir.join(MACHINE_FILE), &machine)
    })
}

/// Moves all of a stopped metadata server's directory but its certificate and earlier states into a new `before-restore-N`.
pub(crate) fn set_aside(dir: &Path) -> Action {
    on_path("set aside", dir, |env, dir| {
        let (host, marker, partial) =
            (&*env.host, dir.join(Restore::MARKER), dir.join(format!("{ASIDE}partial")));
        let work = || {
            // No server starts on half a state.
            host.create_dirs(&marker, PUBLIC_DIR)?;
            let stays = |name: &str| ["tls", Restore::MARKER].contains(&name) || name.starts_with(ASIDE);
            for name in host.list(dir)?.iter().filter(|name| !stays(&name.to_string_lossy())) {
                host.create_dirs(&partial, PUBLIC_DIR)?;
                host.relocate(&dir.join(name), &partial.join(name))?;
            }
            let free = (1..=u32::MAX)
                .map(|number| dir.join(format!("{ASIDE}{number}")))
                .find(|path| !host.exists(path));
            host.relocate(&partial, &free.unwrap_or_default())?;
            host.delete(&marker)
        };
        work().context(format_args!("cannot set the state in {} aside", escape_path(dir)))
    })
}

/// Writes a backup of what a stopped metadata server has.
pub(crate) fn salvage(dir: &Path, backup: &Path) -> Action {
    Action::new("salvage", (dir.to_owned(), backup.to_owned()), async |env, (dir, backup)| {
        env.metadata.salvage(&dir, &backup)
    })
}

pub(crate) fn restore(restore: Restore, succession: Succession) -> Action<Restored> {
    Action::keyed("restore".into(), async move |env| env.metadata.restore(&restore, succession))
}

/// What can be done about the servers' processes.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Service {
    /// Links the helpers of mount(8).
    LinkHelpers,
    /// Writes, enables and starts the unit.
    Install,
    Restart,
    Stop,
    Remove,
    /// Runs the servers below this process.
    ServeHere,
}

pub(crate) fn service(change: Service) -> Action {
    Action::new("service", change, async |env, change| {
        match change {
            Service::LinkHelpers => env.link_helpers(),
            Service::Install => env.install_unit()?,
            Service::Restart => env.restart_unit()?,
            Service::Stop => env.stop_unit()?,
            Service::Remove => env.remove_unit()?,
            Service::ServeHere => env.operator.serve(&env.dir),
        }
        Ok(())
    })
}

impl Env {
    /// Takes the lock `locks/NAME`. It fails as busy while another process has it.
    pub(crate) fn take_lock(&self, name: &str) -> Result<Lock> {
        let (dir, path) = (self.dir.join("locks"), lock_path(&self.dir, name));
        if !self.host.exists(&path) {
            let created = tolerate(io::ErrorKind::AlreadyExists, self.host.create_dir(&dir, PUBLIC_DIR))
                .and_then(|()| tolerate(io::ErrorKind::AlreadyExists, self.host.create(&path, "", PUBLIC)));
            created.context(format_args!("cannot write in {}; run this as root", escape_path(&dir)))?;
        }
        self.host.lock(&path, false).map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => {
                Error::new(ErrorKind::Busy, format_args!("{} is locked", escape_path(&path)))
            }
            _ => format!("cannot lock a file in {}: {error}", escape_path(&dir)).into(),
        })
    }
}

pub(crate) fn lock_path(dir: &Path, name: &str) -> PathBuf {
    dir.join("locks").join(name)
}

impl Facts {
    /// Holds the lock `locks/NAME` until the stage ends. It fails with `conflict` if another has it for all of `timeout`.
    pub(crate) fn hold(&self, name: &'static str, timeout: Duration, conflict: &str) -> Plan {
        let take = Action::new("lock", name, async |env, name| env.take_lock(name));
        match self.recall(take, (Span::Stage, Span::Pause), Next::Act).caught()? {
            Err(error) if error.kind() == ErrorKind::Busy => {
                self.wait(Wait::new(("lock", name), timeout).every(Duration::from_millis(20)))?;
                Err(Error::new(ErrorKind::Busy, conflict).into())
            }
            taken => Ok(taken.map(drop)?),
        }
    }

    /// Changes `machine.json`. A second application of `change` must change nothing.
    pub(crate) fn update_machine(&self, change: impl Fn(&mut Machine)) -> Plan {
        let old = self.machine()?;
        let mut new = old.clone();
        change(&mut new);
        if new == *old {
            return Ok(());
        }
        let mut again = new.clone();
        change(&mut again);
        assert_eq!(again, new, "a change of machine.json has to be repeatable");
        self.correct(Action::new("update machine", (old.clone(), new), async |env, (old, new)| {
            let _turn = env.host.lock(&env.dir, true)?;
            // If another process has changed the file, the planner decides anew.
            if env.machine()? == Some(old) {
                env.host.replace_json(&env.dir.join(MACHINE_FILE), &new)
            } else {
                Ok(())
            }
        }))
    }

    /// Changes `machine.json` once in a run, whatever other processes make of that afterwards.
    pub(crate) fn update_machine_once(&self, change: fn(&mut Machine)) -> Plan {
        let update = async move |env: &Env| {
            let _turn = env.host.lock(&env.dir, true)?;
            let mut machine = env.machine()?.ok_or("machine.json is gone")?;
            change(&mut machine);
            env.host.replace_json(&env.dir.join(MACHINE_FILE), &machine)
        };
        self.once(Action::keyed("update machine once".into(), update)).copied()
    }

    /// Changes the metadata servers in `cluster.json`, once in a run: the upkeep may change them again at any time.
    pub(crate) fn update_listing(
        &self,
        change: impl FnOnce(&mut Vec<ServerEntry<HostPort>>) + 'static,
    ) -> Plan {
        let update = async move |env: &Env| {
            let _turn = env.host.lock(&env.dir, true)?;
            let mut file = env.cluster_file()?;
            change(&mut file.metadata);
            env.host.replace_json(&env.dir.join(CLUSTER_FILE), &file)
        };
        self.once(Action::keyed("update listing".into(), update)).copied()
    }
}
