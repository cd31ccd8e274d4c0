//! Facts about this machine and its system.

use super::{Action, Facts, Plan, Span};
use crate::env::{Credentials, Env, Space, Stat};
use crate::error::{Context as _, Result};
use crate::journal::{self, Entry};
use crate::machine::cluster_file::ClusterFile;
use crate::machine::state::{CLUSTER_FILE, MACHINE_FILE, Machine, SETTINGS_FILE, Server};
use metadata_server::backup::encryption::Keys;
use metadata_server::backup::inventory::Inventory;
use protocol::history::{self, Mark};
use protocol::identity::{Identity, PeerIdentity};
use protocol::settings::Values;
use protocol::text::escape_path;
use protocol::transport::HostPort;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

impl Env {
    /// `None` if there is no `machine.json`.
    pub(crate) fn machine(&self) -> Result<Option<Machine>> {
        let path = self.dir.join(MACHINE_FILE);
        let text = match self.host.read_json(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            text => text,
        };
        let parse = || Result::Ok(serde_json::from_str::<Machine>(&text?)?);
        Ok(Some(Machine {
            dir: self.dir.clone(),
            ..parse().context(format_args!("cannot read {}", escape_path(&path)))?
        }))
    }

    pub(crate) fn cluster_file(&self) -> Result<ClusterFile<HostPort>> {
        Ok(ClusterFile::read_from(&*self.host, &self.dir.join(CLUSTER_FILE))?.0)
    }

    /// The cluster's settings as this machine has last heard them; the defaults if it has not.
    pub(crate) fn settings(&self) -> Values {
        serde_json::from_str(&self.host.read(&self.dir.join(SETTINGS_FILE)).unwrap_or_default())
            .unwrap_or_default()
    }

    /// The machine's identity directories that have a certificate, the administrator's first.
    pub(super) fn identity_dirs(&self) -> Result<impl Iterator<Item = PathBuf>> {
        let all = self.machine()?.iter().flat_map(Machine::identity_dirs).collect::<Vec<_>>();
        Ok(all.into_iter().filter(|dir| self.host.exists(&dir.join("cert.pem"))))
    }

    /// The addresses of the metadata servers in `cluster.json`. A name that does not resolve counts only if none does.
    pub(super) fn listed_servers(&self) -> Result<Vec<SocketAddr>> {
        let (mut found, mut failures) = (Vec::new(), Vec::new());
        for entry in self.cluster_file()?.metadata {
            match self.host.resolve(&entry.address) {
                Ok(addresses) => found.extend(addresses),
                Err(error) => failures.push(error.to_string()),
            }
        }
        ensure!(!found.is_empty() || failures.is_empty(), "{}", failures.join("; "));
        Ok(found)
    }
}

impl Facts {
    fn of_path<T: 'static>(&self, name: &str, path: &Path, work: fn(&Env, &Path) -> Result<T>) -> Plan<&T> {
        self.observe(name, path.to_owned(), async move |env, path| work(env, &path))
    }

    /// The machine's directory, absolute.
    pub(crate) fn dir(&self) -> Plan<&PathBuf> {
        self.observe_once(Action::new("dir", (), async |env, ()| Ok(env.dir.clone())), Span::Run)
    }

    pub(crate) fn now(&self) -> Plan<SystemTime> {
        self.observe("now", (), async |env, ()| Ok(env.clock.now())).copied()
    }

    pub(crate) fn machine_if_any(&self) -> Plan<Option<&Machine>> {
        self.observe("machine", (), async |env, ()| env.machine()).map(Option::as_ref)
    }

    pub(crate) fn machine(&self) -> Plan<&Machine> {
        let Some(machine) = self.machine_if_any()? else {
            fail!("{} has no machine.json; run 'zabfs bootstrap' or 'zabfs join'", escape_path(self.dir()?))
        };
        Ok(machine)
    }

    pub(crate) fn cluster_file(&self) -> Plan<&ClusterFile<HostPort>> {
        self.observe("cluster file", (), async |env, ()| env.cluster_file())
    }

    /// The addresses of the metadata servers in `cluster.json`, as far as they resolve.
    pub(crate) fn listed_servers(&self) -> Plan<&Vec<SocketAddr>> {
        self.observe("listed servers", (), async |env, ()| Ok(env.listed_servers().unwrap_or_default()))
    }

    pub(crate) fn settings(&self) -> Plan<&Values> {
        self.observe("settings", (), async |env, ()| Ok(env.settings()))
    }

    /// The journal's entries.
    pub(crate) fn unfinished(&self) -> Plan<&Vec<Entry>> {
        self.observe("unfinished", (), async |env, ()| journal::read(env))
    }

    /// `None` if the file cannot be read.
    pub(crate) fn text(&self, path: &Path) -> Plan<Option<&str>> {
        self.of_path("text", path, |env, path| Ok(env.host.read(path).ok())).map(Option::as_deref)
    }

    pub(crate) fn stat(&self, path: &Path) -> Plan<Option<Stat>> {
        self.of_path("stat", path, |env, path| Ok(env.host.stat(path).ok())).copied()
    }

    pub(crate) fn exists(&self, path: &Path) -> Plan<bool> {
        Ok(self.stat(path)?.is_some())
    }

    pub(crate) fn device(&self, path: &Path) -> Plan<Option<u64>> {
        Ok(self.stat(path)?.map(|found| found.device))
    }

    /// Empty if the directory cannot be read.
    pub(crate) fn names(&self, dir: &Path) -> Plan<&Vec<OsString>> {
        self.of_path("names", dir, |env, dir| Ok(env.host.list(dir).unwrap_or_default()))
    }

    pub(crate) fn absolute(&self, path: &Path) -> Plan<&PathBuf> {
        self.of_path("absolute", path, |env, path| Ok(env.host.absolute(path)?))
    }

    /// The path without symbolic links if it exists, and else only absolute.
    pub(crate) fn resolved(&self, path: &Path) -> Plan<&PathBuf> {
        self.of_path("resolved", path, |env, path| {
            Ok(env.host.canonical(path).or_else(|_| env.host.absolute(path))?)
        })
    }

    pub(crate) fn space(&self, path: &Path) -> Plan<Space> {
        self.of_path("space", path, |env, path| Ok(env.host.space(path)?)).copied()
    }

    pub(crate) fn is_mountpoint(&self, path: &Path) -> Plan<bool> {
        self.of_path("is mountpoint", path, |env, path| Ok(env.host.is_mountpoint(path)?)).copied()
    }

    pub(crate) fn is_on_zabfs(&self, path: &Path) -> Plan<bool> {
        self.of_path("is on zabfs", path, |env, path| Ok(env.host.is_on_zabfs(path))).copied()
    }

    pub(crate) fn is_locked(&self, path: &Path) -> Plan<bool> {
        self.of_path("is locked", path, |env, path| Ok(env.host.is_locked(path))).copied()
    }

    /// The operator's answer, who is asked once.
    pub(crate) fn accepts_root_disk(&self, path: &Path) -> Plan<bool> {
        let question = Action::new("accepts", path.to_owned(), async |env, path| {
            Ok(env.operator.accepts_root_disk(&path))
        });
        self.observe_once(question, Span::Run).copied()
    }

    /// False while the server's disk is not mounted, or dead.
    pub(crate) fn is_present(&self, server: &Server) -> Plan<bool> {
        self.exists(&server.identity_dir().join("cert.pem"))
    }

    /// The machine's identity directories that have a certificate, the administrator's first.
    pub(crate) fn identity_dirs(&self) -> Plan<&Vec<PathBuf>> {
        self.observe("identity dirs", (), async |env, ()| Ok(env.identity_dirs()?.collect()))
    }

    /// What the certificate in an identity directory says.
    pub(crate) fn holder(&self, tls: &Path) -> Plan<Option<&PeerIdentity>> {
        let read = |env: &Env, tls: &Path| {
            Ok(env.host.read(&tls.join("cert.pem")).ok().and_then(|pem| PeerIdentity::from_pem(&pem).ok()))
        };
        self.of_path("holder", tls, read).map(Option::as_ref)
    }

    pub(crate) fn credentials(&self, tls: &Path) -> Plan<&Credentials> {
        self.of_path("credentials", tls, |env, tls| env.host.credentials(tls))
    }

    pub(crate) fn identity(&self, tls: &Path) -> Plan<&Identity> {
        self.of_path("identity", tls, |env, tls| env.host.credentials(tls)?.identity())
    }

    /// The mark that `dir` remembers for the cluster of the certificate in `tls`.
    pub(crate) fn mark(&self, dir: &Path, tls: &Path) -> Plan<Mark> {
        let Some(text) = self.text(&dir.join(history::FILE))? else { return Ok(Mark::default()) };
        Ok(self.holder(tls)?.and_then(|holder| Mark::from_text(text, holder.cluster)).unwrap_or_default())
    }

    pub(crate) fn has_systemd(&self) -> Plan<bool> {
        self.observe("has systemd", (), async |env, ()| Ok(env.host.has_systemd())).copied()
    }

    /// Whether systemd runs, and its unit is this machine's.
    pub(crate) fn has_unit(&self) -> Plan<bool> {
        self.observe("has unit", (), async |env, ()| Ok(env.has_unit())).copied()
    }

    pub(crate) fn is_own_address(&self, ip: IpAddr) -> Plan<bool> {
        self.observe("is own address", ip, async |env, ip| Ok(env.host.is_own_address(ip))).copied()
    }

    pub(crate) fn resolve(&self, address: &HostPort) -> Plan<&Vec<SocketAddr>> {
        let lookup = Action::new("resolve", address.clone(), async |env, address| env.host.resolve(&address));
        self.observe_once(lookup, Span::Stage)
    }

    /// Fails if no server could listen on this UDP address.
    pub(crate) fn probe_port(&self, address: SocketAddr) -> Plan {
        self.observe("probe port", address, async |env, address| Ok(env.host.probe_port(address)?)).copied()
    }

    pub(crate) fn source_address(&self, peer: SocketAddr) -> Plan<Option<IpAddr>> {
        self.observe("source address", peer, async |env, peer| Ok(env.host.source_address(peer))).copied()
    }

    /// Reads a whole backup, once in a run.
    pub(crate) fn inventory(&self, backup: &Path, keys: &Keys) -> Plan<&Inventory> {
        self.observe_once(
            Action::new("inventory", (backup.to_owned(), keys.clone()), async |env, (file, keys)| {
                env.metadata.inventory(&file, &keys)
            }),
            Span::Run,
        )
    }

    /// Verifies a whole backup, once in a run.
    pub(crate) fn damage(&self, backup: &Path) -> Plan<&Option<String>> {
        self.observe_once(
            Action::new("damage", backup.to_owned(), async |env, file| env.metadata.damage(&file)),
            Span::Run,
        )
    }

    pub(crate) fn generation(&self, backup: &Path) -> Plan<Option<u64>> {
        self.of_path("generation", backup, |env, file| Ok(env.metadata.generation(file))).copied()
    }

    pub(crate) fn is_encrypted(&self, backup: &Path) -> Plan<bool> {
        self.of_path("is encrypted", backup, |env, file| Ok(env.metadata.is_encrypted(file))).copied()
    }

    /// Why the metadata server in `dir` must not start, if a restored cluster has revoked it.
    pub(crate) fn superseded(&self, dir: &Path) -> Plan<Option<&'static str>> {
        self.of_path("superseded", dir, |env, dir| Ok(env.metadata.superseded(dir))).copied()
    }
}
