//! `zabfs init` and `zabfs cert`: a cluster's certificate authority and the certificates of its processes.
//!
//! ```text
//! DIR/ca/{ca.pem,ca.key}       the authority; its key makes anyone anything, so guard this directory
//! DIR/ca/issued                one line "ROLE ID NAME" per certificate ever issued
//! DIR/metadata-1/tls/          ca.pem, cert.pem and key.pem (0600) of one process
//! DIR/data-1/tls/  DIR/admin/tls/  DIR/client/tls/
//! ```

use std::fs::{self, File, OpenOptions};
use std::io::{Read, Write};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use crate::access_command::{ClusterCertCommand, RotateCommand, ScopeFlags};
use crate::cluster_file::{ClusterFile, ServerEntry};
use crate::flag_values;
use anyhow::{Context, bail};
use clap::{Args, Subcommand};
use protocol::access::Scope;
use protocol::identity::{Authority, ClusterId, Identity, Limits, PeerIdentity, Role};
use protocol::text::{self, escape_path};
use protocol::transport::{Host, HostPort};

/// Where the authority lives below the cluster's directory.
const CA_DIRECTORY: &str = "ca";

/// Where a process's certificate lives below its own directory.
const TLS_DIRECTORY: &str = "tls";

/// Name of the cluster file.
const CLUSTER_FILE: &str = "cluster.json";

/// The list of issued certificates, in the authority's directory.
pub(crate) const ISSUED_FILE: &str = "issued";

/// Arguments of `zabfs init`.
#[derive(Debug, Args)]
pub(crate) struct InitCommand {
    /// The directory to create the authority and the certificates in
    #[arg(long)]
    dir: PathBuf,
    /// How many metadata servers get a certificate
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=99))]
    metadata: u32,
    /// How many data servers get a certificate
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(0..=9999))]
    data: u32,
    /// For how long the certificates are valid: days, or a duration such as 52w
    #[arg(long, default_value_t = DAYS, value_parser = flag_values::days(1..=DAYS_MAX))]
    days: u32,
    /// The IP address or host name that all servers listen on (edit DIR/cluster.json for one per machine)
    #[arg(long, default_value = "127.0.0.1")]
    address: Host,
    /// Metadata server N listens on this port + N, data server N on this port + 100 + N
    #[arg(long, default_value_t = 7100, value_parser = clap::value_parser!(u16).range(1..=55_000))]
    base_port: u16,
    /// Replicas of every chunk; without it as many as data servers, at most 3
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=7))]
    replicas: Option<u32>,
    /// Replace the keys of another cluster that are in DIR
    #[arg(long)]
    force: bool,
}

/// `zabfs cert …`
#[derive(Debug, Subcommand)]
pub(crate) enum CertCommand {
    /// Issue a certificate, or renew one under the same role, number and name
    Issue(IssueCommand),
    /// Replace the cluster's certificate authority, while the cluster serves
    RotateCa(RotateCommand),
    #[command(flatten)]
    Cluster(ClusterCertCommand),
}

/// Arguments of `zabfs cert issue`.
#[derive(Debug, Args)]
pub(crate) struct IssueCommand {
    /// The cluster's directory, which holds ca/
    #[arg(long)]
    dir: PathBuf,
    /// metadata, data, client or admin
    #[arg(long)]
    role: Role,
    /// The holder's number; without it that of NAME's last certificate, else the next free one
    #[arg(long)]
    id: Option<u32>,
    /// The holder's name; without it ROLE-ID
    #[arg(long)]
    name: Option<String>,
    /// A client that may only read
    #[arg(long)]
    read_only: bool,
    /// One that was limited to reading may write from now on
    #[arg(long, conflicts_with = "read_only")]
    read_write: bool,
    #[command(flatten)]
    scope: ScopeFlags,
    /// A client that may set quotas, and take, schedule and delete snapshots, below its --subtree
    #[arg(long, requires = "subtree", conflicts_with_all = ["read_only", "root_squash"])]
    manage: bool,
    /// For how long the certificate is valid: days, or a duration such as 52w
    #[arg(long, default_value_t = DAYS, value_parser = flag_values::days(1..=DAYS_MAX))]
    days: u32,
    /// Where to write ca.pem, cert.pem and key.pem; without it DIR/NAME/tls
    #[arg(long, value_name = "DIR2")]
    out: Option<PathBuf>,
    /// Replace a key that belongs to another identity, or change the subtree or root squashing of this one
    #[arg(long)]
    force: bool,
}

/// Ten years: nothing renews these certificates by itself, and a cluster that stops on a forgotten day helps nobody.
const DAYS: u32 = 3650;

/// The authority's own validity.
const DAYS_MAX: u32 = 7300;

impl InitCommand {
    /// Creates the authority and the certificates of a whole cluster.
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let cluster = self.create()?;
        println!(
            "Made cluster {cluster} in {}: certificates of {} metadata and {} data servers, an admin and a client.",
            escape_path(&self.dir),
            self.metadata,
            self.data,
        );
        println!(
            "Keep {} to yourself: whoever has it can be anyone in this cluster.",
            escape_path(&self.dir.join(CA_DIRECTORY).join("ca.key"))
        );
        println!(
            "Back {} up: without it nobody can renew certificates or restore a backup.",
            escape_path(&self.dir.join(CA_DIRECTORY))
        );
        Ok(ExitCode::SUCCESS)
    }

    /// Three metadata and three data servers on the loopback address.
    pub(crate) fn for_one_machine(dir: PathBuf, base_port: u16) -> Self {
        let address = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST).into();
        InitCommand {
            dir,
            metadata: 3,
            data: 3,
            days: DAYS,
            address,
            base_port,
            replicas: None,
            force: false,
        }
    }

    /// Creates everything and returns the cluster's id.
    pub(crate) fn create(&self) -> anyhow::Result<ClusterId> {
        let cluster = ClusterId::random()?;
        let ca = self.dir.join(CA_DIRECTORY);
        let servers = (1..=self.metadata).map(|id| (Role::Metadata, id));
        let servers = servers.chain((1..=self.data).map(|id| (Role::Data, id)));
        let holders: Vec<(Role, u32, String)> = servers
            .map(|(role, id)| (role, id, format!("{role}-{id}")))
            .chain([Role::Admin, Role::Client].map(|role| (role, 1, role.to_string())))
            .collect();
        let directory_of = |name: &str| self.dir.join(name).join(TLS_DIRECTORY);
        // The authority may be kept offline, so its absence does not show that the directory is unused.
        if !self.force && Authority::open(&ca).is_err() {
            for (role, id, name) in &holders {
                renewed_identity(&directory_of(name), (cluster, *role, *id, name))?;
            }
        }
        let authority = Authority::create(&ca, cluster)?;
        let mut issuer = Issuer::open(&ca, authority, self.days)?;
        for (role, id, name) in &holders {
            issuer.issue(*role, *id, name, (&Limits::NONE, &Scope::default()), &directory_of(name))?;
        }
        self.cluster_file(cluster.to_string()).save(&self.dir.join(CLUSTER_FILE))?;
        Ok(cluster)
    }
}

impl InitCommand {
    /// Where everything listens: metadata server N at the base port + N, data server N at the base port + 100 + N.
    fn cluster_file(&self, cluster: String) -> ClusterFile<HostPort> {
        let entry = |id: u32, offset: u32| ServerEntry {
            id,
            address: HostPort::new(self.address.clone(), self.base_port.saturating_add((offset + id) as u16)),
        };
        let metadata = (1..=self.metadata).map(|id| entry(id, 0)).collect();
        let data = (1..=self.data).map(|id| entry(id, 100)).collect();
        ClusterFile {
            cluster,
            pool_size: self.replicas.unwrap_or_else(|| self.data.clamp(1, 3)),
            metadata,
            data,
        }
    }
}

impl CertCommand {
    /// Runs the subcommand.
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        match self {
            CertCommand::Issue(issue) => issue.run(),
            CertCommand::RotateCa(rotation) => rotation.run(),
            CertCommand::Cluster(command) => command.run(),
        }
    }
}

impl IssueCommand {
    fn run(self) -> anyhow::Result<ExitCode> {
        let ca = self.dir.join(CA_DIRECTORY);
        let authority = Authority::open(&ca).with_context(|| {
            let cure = match self.dir.join("machine.json").exists() {
                true => {
                    "machines get and renew their certificates with `zabfs token create` and `zabfs join`"
                }
                false => "make one with `zabfs init`",
            };
            format!("{} holds no certificate authority; {cure}", self.dir.display())
        })?;
        let mut issuer = Issuer::open(&ca, authority, self.days)?;
        let id = match (self.id, &self.name) {
            (Some(id), _) => id,
            (None, Some(name)) => {
                issuer.known_id(self.role, name).unwrap_or_else(|| issuer.next_id(self.role))
            }
            (None, None) => issuer.next_id(self.role),
        };
        let name = self.name.unwrap_or_else(|| format!("{}-{id}", self.role));
        let out = self.out.unwrap_or_else(|| self.dir.join(&name).join(TLS_DIRECTORY));
        let renewed = match renewed_identity(&out, (issuer.authority.cluster(), self.role, id, &name)) {
            Err(_) if self.force => None,
            renewed => renewed?,
        };
        if !self.read_only && !self.read_write && renewed.is_some_and(|old| old.limits.read_only) {
            bail!(
                "the certificate in {} is read-only; say --read-only to renew it like that, or --read-write to lift the limit",
                out.display()
            );
        }
        let limits = Limits { read_only: self.read_only };
        let mut scope = self.scope.scope()?;
        if self.manage {
            scope = scope.managing().map_err(anyhow::Error::msg)?;
        }
        if !self.force
            && Identity::load(&out).is_ok_and(|old| old.scope().is_limited() && *old.scope() != scope)
        {
            bail!(
                "the certificate in {} has other limits; repeat its --subtree, --root-squash and --manage, or change them with --force",
                out.display()
            );
        }
        issuer.issue(self.role, id, &name, (&limits, &scope), &out)?;
        println!("Issued the certificate of {name} ({} {id}) into {}.", self.role, escape_path(&out));
        Ok(ExitCode::SUCCESS)
    }
}

/// The certificate in `dir` that issuing one for this identity would renew; `None` if `dir` holds no key.
///
/// # Errors
/// `dir` holds the key of another identity, or one whose owner cannot be determined.
fn renewed_identity(
    dir: &Path,
    (cluster, role, id, name): (ClusterId, Role, u32, &str),
) -> anyhow::Result<Option<PeerIdentity>> {
    let shown = dir.display();
    match PeerIdentity::of_directory(dir) {
        Err(error) => bail!("{shown} holds a key whose owner is unknown ({error}); --force replaces it"),
        Ok(Some(old)) if old.cluster != cluster => bail!(
            "{shown} holds the key of {old} in another cluster, {}; choose another directory, or replace the key \
             with --force",
            old.cluster
        ),
        Ok(Some(old)) if (old.role, old.id, old.name.as_str()) != (role, id, name) => bail!(
            "{shown} holds the key of {old}, and this would replace it with one of {name} ({role} {id}); renew it \
             with --role {} --id {} --name {}, choose another --name or --out, or replace it with --force",
            old.role,
            old.id,
            old.name
        ),
        Ok(old) => Ok(old),
    }
}

/// An authority with the list of what it issued, locked against other issuers.
struct Issuer {
    authority: Authority,
    validity: Duration,
    list: File,
    issued: Vec<(Role, u32, String)>,
}

impl Issuer {
    fn open(ca: &Path, authority: Authority, days: u32) -> anyhow::Result<Issuer> {
        let path = ca.join(ISSUED_FILE);
        let mut list = OpenOptions::new()
            .read(true)
            .append(true)
            .create(true)
            .open(&path)
            .with_context(|| format!("open {}", path.display()))?;
        list.lock().with_context(|| format!("lock {}", path.display()))?;
        let mut text = String::new();
        list.read_to_string(&mut text).with_context(|| format!("read {}", path.display()))?;
        let issued = text::normalize(&text)
            .lines()
            .filter(|line| !line.trim().is_empty())
            .map(|line| {
                parse_issued(line).with_context(|| {
                    format!(
                        "{} holds the line '{line}', which is not ROLE ID NAME; remove it",
                        path.display()
                    )
                })
            })
            .collect::<anyhow::Result<_>>()?;
        // An editor may have dropped the last line end, and new entries are appended.
        if !text.is_empty() && !text.ends_with(['\n', '\r']) {
            writeln!(list).with_context(|| format!("write {}", path.display()))?;
        }
        Ok(Issuer { authority, validity: Duration::from_secs(u64::from(days) * 86_400), list, issued })
    }

    /// The number under which `name` has a certificate of this role.
    fn known_id(&self, role: Role, name: &str) -> Option<u32> {
        self.issued
            .iter()
            .rev()
            .find(|(known, _, known_name)| *known == role && known_name == name)
            .map(|known| known.1)
    }

    fn next_id(&self, role: Role) -> u32 {
        let highest = self.issued.iter().filter(|known| known.0 == role).map(|known| known.1).max();
        highest.map_or(1, |id| id.saturating_add(1))
    }

    fn issue(
        &mut self,
        role: Role,
        id: u32,
        name: &str,
        limits: (&Limits, &Scope),
        out: &Path,
    ) -> anyhow::Result<()> {
        // Two processes under one number would take each other's place.
        if let Some((_, _, holder)) = self
            .issued
            .iter()
            .find(|(known, known_id, known_name)| *known == role && *known_id == id && known_name != name)
        {
            bail!("{role} {id} is {holder} already; choose another --id, or renew it with --name {holder}");
        }
        let issued = self.authority.issue_scoped(role, name, id, limits, self.validity)?;
        if self.known_id(role, name) != Some(id) {
            writeln!(self.list, "{role} {id} {name}").context("write the list of issued certificates")?;
            self.list.sync_data().context("sync the list of issued certificates")?;
            self.issued.push((role, id, name.to_owned()));
        }
        if let Some(parent) = out.parent() {
            fs::create_dir_all(parent).with_context(|| format!("create {}", parent.display()))?;
        }
        issued.write_to(out)?;
        Ok(())
    }
}

/// The certificates that the authority in the cluster's directory has issued.
pub(crate) fn issued(dir: &Path) -> anyhow::Result<Vec<(Role, u32, String)>> {
    let ca = dir.join(CA_DIRECTORY);
    Ok(Issuer::open(&ca, Authority::open(&ca)?, DAYS)?.issued)
}

fn parse_issued(line: &str) -> Option<(Role, u32, String)> {
    let mut words = line.split_whitespace();
    let (role, id, name) = (words.next()?.parse().ok()?, words.next()?.parse().ok()?, words.next()?);
    words.next().is_none().then(|| (role, id, name.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    enum Cli {
        Init(InitCommand),
        #[command(subcommand)]
        Cert(CertCommand),
    }

    fn run(dir: &Path, line: &str) -> anyhow::Result<()> {
        let line = format!("zabfs {line} --dir {}", dir.display());
        let code = match Cli::try_parse_from(line.split(' '))? {
            Cli::Init(init) => init.run()?,
            Cli::Cert(cert) => cert.run()?,
        };
        assert_eq!(code, ExitCode::SUCCESS);
        Ok(())
    }

    fn load(dir: &Path, name: &str) -> PeerIdentity {
        Identity::load(&dir.join(name).join("tls")).expect("loads").me().clone()
    }

    #[test]
    fn init_lays_out_a_cluster_whose_certificates_load() {
        let dir = tempfile::tempdir().expect("a directory");
        run(dir.path(), "init --metadata 3 --data 2").expect("it is done");
        let cluster = load(dir.path(), "metadata-1").cluster;
        for (name, role, id) in [
            ("metadata-3", Role::Metadata, 3),
            ("data-2", Role::Data, 2),
            ("admin", Role::Admin, 1),
            ("client", Role::Client, 1),
        ] {
            let me = load(dir.path(), name);
            assert_eq!((me.cluster, me.role, me.id, me.name.as_str()), (cluster, role, id, name));
        }
        let again = run(dir.path(), "init").unwrap_err().to_string();
        assert!(again.contains("exists already"), "{again}");
        assert_eq!(load(dir.path(), "metadata-1").cluster, cluster);
    }

    #[test]
    fn issue_numbers_names_limits_and_renews() {
        let dir = tempfile::tempdir().expect("a directory");
        run(dir.path(), "init --metadata 1 --data 1").expect("it is done");
        run(dir.path(), "cert issue --role client --name laptop --read-only").expect("it is done");
        let laptop = load(dir.path(), "laptop");
        assert_eq!(laptop.id, 2);
        assert_eq!(laptop.limits, Limits { read_only: true });

        run(dir.path(), "cert issue --role data").expect("it is done");
        assert_eq!(load(dir.path(), "data-2").id, 2);
        let refused = run(dir.path(), "cert issue --role client --name laptop").unwrap_err().to_string();
        assert!(refused.contains("--read-write"), "{refused}");
        run(dir.path(), "cert issue --role client --name laptop --read-only").expect("it is done");
        assert_eq!(load(dir.path(), "laptop").limits, Limits { read_only: true });
        run(dir.path(), "cert issue --role client --name laptop --read-write").expect("it is done");
        let renewed = load(dir.path(), "laptop");
        assert_eq!((renewed.id, renewed.limits), (2, Limits::NONE));

        let taken = run(dir.path(), "cert issue --role data --id 1 --name other").unwrap_err().to_string();
        assert!(taken.contains("data 1 is data-1 already"), "{taken}");
        assert!(run(dir.path(), "cert issue --role data --read-only").is_err());
        let nowhere = run(&dir.path().join("none"), "cert issue --role client").unwrap_err().to_string();
        assert!(nowhere.contains("holds no certificate authority"), "{nowhere}");
    }

    #[test]
    fn another_identitys_key_is_replaced_only_by_force() {
        let dir = tempfile::tempdir().expect("a directory");
        run(dir.path(), "init --metadata 1 --data 1").expect("it is done");
        let state = || {
            ["admin/tls/key.pem", "data-1/tls/key.pem", "ca/issued"]
                .map(|file| fs::read(dir.path().join(file)).expect("it is there"))
        };
        let before = state();
        let out = format!("--role client --name laptop --out {}/admin/tls", dir.path().display());
        for flags in [
            "--role client --name admin",
            "--role client --name data-1",
            "--role data --id 2 --name data-1",
            &out,
        ] {
            let refused = run(dir.path(), &format!("cert issue {flags}")).unwrap_err().to_string();
            assert!(refused.contains("holds the key of") && refused.contains("--force"), "{refused}");
            assert!(state() == before, "{flags} changed a file");
        }

        run(dir.path(), "cert issue --role admin --name admin --days 2w").expect("a renewal");
        let renewed = Identity::load(&dir.path().join("admin/tls")).expect("loads");
        assert_eq!(
            (renewed.me().id, renewed.days_left(std::time::SystemTime::now() + Duration::from_secs(1))),
            (1, 13)
        );
        run(dir.path(), "cert issue --role client --name admin --force").expect("it is done");
        assert_eq!(load(dir.path(), "admin").role, Role::Client);

        fs::remove_file(dir.path().join("data-1/tls/cert.pem")).expect("removed");
        let refused = run(dir.path(), "cert issue --role data --id 1").unwrap_err().to_string();
        assert!(refused.contains("owner is unknown"), "{refused}");
    }

    #[test]
    fn init_keeps_the_keys_of_a_cluster_whose_authority_is_offline() {
        let dir = tempfile::tempdir().expect("a directory");
        run(dir.path(), "init --metadata 1 --data 1").expect("it is done");
        let cluster = load(dir.path(), "admin").cluster;
        fs::remove_dir_all(dir.path().join("ca")).expect("removed");
        let refused = run(dir.path(), "init").unwrap_err().to_string();
        assert!(refused.contains("in another cluster"), "{refused}");
        assert_eq!(load(dir.path(), "admin").cluster, cluster);
        run(dir.path(), "init --force").expect("it is done");
        assert_ne!(load(dir.path(), "admin").cluster, cluster);
    }

    #[test]
    fn the_list_of_issued_certificates_survives_an_editor() {
        let dir = tempfile::tempdir().expect("a directory");
        run(dir.path(), "init --metadata 1 --data 1").expect("it is done");
        fs::write(dir.path().join("ca/issued"), "\u{feff}data 1 data-1\r\n\r\ndata 2  old \rdata 3 other")
            .expect("written");
        for id in [4, 5] {
            run(dir.path(), "cert issue --role data").expect("it is done");
            assert_eq!(load(dir.path(), &format!("data-{id}")).id, id);
        }
    }

    #[test]
    fn a_host_name_is_written_to_the_cluster_file_unresolved() {
        let dir = tempfile::tempdir().expect("a directory");
        run(dir.path(), "init --metadata 1 --data 1 --address localhost").expect("it is done");
        let file = crate::cluster_file::read(&dir.path().join(CLUSTER_FILE)).expect("reads");
        assert_eq!(file.metadata[0].address.to_string(), "localhost:7101");
    }
}
