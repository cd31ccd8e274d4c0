//! `zabfs machine restore`: one machine becomes the only voter of a restored cluster, and the others follow it.

use super::Here;
use super::address::point_to;
use super::removal::connect;
use crate::access_command::certificates;
use crate::address::Seeds;
use crate::admin::{Admin, LOOK_EVERY, WRONG_KIND};
use crate::cluster_file::ServerEntry;
use crate::machine::backups::Shelf;
use crate::machine::serve::locks;
use crate::machine::{Following, Machine, Server, install};
use crate::metadata_backup_command::{self as backup, describe, now};
use crate::{metadata_command, runtime};
use anyhow::{Context as _, bail, ensure};
use clap::{ArgGroup, Args};
use fs_client::meta::status::ask_leader;
use futures_util::future::join_all;
use metadata_server::backup::inventory::Inventory;
use metadata_server::backup::restore::{Home, Restore};
use protocol::MetadataServerId;
use protocol::access::{Holder, Reply, Request, TokenTerms};
use protocol::identity::{Authority, Identity, PendingKey, Role};
use protocol::meta::{ClusterStatus, MetaReply, MetaRequest};
use protocol::text::{escape, escape_path};
use protocol::transport::{Host, HostPort};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, UNIX_EPOCH};

/// For a metadata server that may be gone.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the restored server may take to lead, and the data servers to register with it.
const START_TIMEOUT: Duration = Duration::from_secs(120);
const REGISTER_TIMEOUT: Duration = Duration::from_secs(30);
/// Numbers of metadata servers that may have been given out since the backup.
const IDS_SINCE_BACKUP: u32 = 100;

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("source").args(["file", "latest", "survivor", "follow", "cancel"]).required(true))]
pub(crate) struct RestoreCommand {
    #[command(flatten)]
    here: Here,
    /// A backup. Every change of the metadata since then is lost
    file: Option<PathBuf>,
    /// Take this machine's newest scheduled backup
    #[arg(long)]
    latest: bool,
    /// Go on with what this machine's metadata server has, as most of the others are lost for good
    #[arg(long)]
    survivor: bool,
    /// Stop this machine's metadata server, and let it join the restored cluster when that is there. HOST restores; it is needed
    /// only if that has had no metadata server
    #[arg(long, value_name = "HOST", num_args = 0..=1)]
    #[allow(clippy::option_option, reason = "clap's form of a flag with an optional value")]
    follow: Option<Option<Host>>,
    /// Undo --follow, before any machine has restored
    #[arg(long)]
    cancel: bool,
    /// Machines that are lost for good, with their disks, separated by commas: nothing waits for them, and they are revoked
    #[arg(long, value_name = "MACHINES", value_delimiter = ',', conflicts_with_all = ["follow", "cancel"])]
    lost: Vec<String>,
    /// Restore a backup although the cluster works
    #[arg(long, conflicts_with_all = ["follow", "cancel", "survivor"])]
    force: bool,
}

impl RestoreCommand {
    pub(super) fn run(mut self) -> anyhow::Result<()> {
        let mut machine = self.here.open()?;
        self.lost = self.lost.iter().map(|name| name.trim().to_owned()).collect();
        if self.cancel {
            ensure!(
                machine.following != Some(Following::Entering),
                "this machine has begun to follow a restored cluster"
            );
            machine.update(|machine| {
                machine.following = machine.following.filter(|stage| *stage != Following::Waiting)
            })?;
            println!("This machine follows no restore.");
            return Ok(());
        }
        match self.follow.take() {
            Some(host) => begin_following(&mut machine, host),
            None => self.restore(&mut machine),
        }
    }

    fn restore(&self, machine: &mut Machine) -> anyhow::Result<()> {
        ensure!(machine.has_servers(), "run this on a machine that has servers");
        ensure!(!self.lost.contains(&machine.name), "{} is this machine, which is not lost", machine.name);
        let given = match self.latest {
            true => {
                let shelf = Shelf::of(machine)?;
                Some(
                    shelf
                        .list()
                        .pop()
                        .with_context(|| {
                            format!("{} has no scheduled backup; name a file", escape_path(&shelf.dir))
                        })?
                        .1,
                )
            }
            false => self.file.clone(),
        };
        given.iter().try_for_each(|file| self.inventory(machine, file).map(drop))?;
        runtime::block_on_local(self.check_alone(machine))?;
        if !locks::is_served(machine) {
            install::stop(machine)?;
        }
        let paused = locks::pause(machine)?;
        let restored =
            given.map_or_else(|| salvage(machine), Ok).and_then(|file| self.install(machine, &file));
        drop(paused);
        let started = super::start(machine);
        let hosts = restored?;
        started?;
        runtime::block_on_local(self.gather(machine, hosts))
            .context("the metadata is restored; once the servers run, see 'zabfs maintenance list' and 'zabfs machine list'")
    }

    fn inventory(&self, machine: &Machine, file: &Path) -> anyhow::Result<(Inventory, Authority)> {
        let inventory = Inventory::of(file)?;
        let pem = inventory
            .authority
            .as_ref()
            .context("the backup is from before machines could join; see 'zabfs metadata restore'")?;
        let (authority, own) = (Authority::import(pem)?, machine.cluster_file()?.cluster);
        ensure!(
            authority.cluster().to_string() == own,
            "the backup is of cluster {}, and this machine of {own}",
            authority.cluster()
        );
        if let Some(name) = self.lost.iter().find(|name| !inventory.machines.contains(*name)) {
            bail!("the backup knows no machine '{}'; nothing was restored", escape(name));
        }
        Ok((inventory, authority))
    }

    /// Two quorums of one cluster must never run at once.
    async fn check_alone(&self, machine: &Machine) -> anyhow::Result<()> {
        let (admin, own) =
            (Admin::new(&machine.client())?, machine.metadata.as_ref().map(|server| server.id));
        let mut addresses: BTreeSet<SocketAddr> =
            Seeds::resolve(&machine.cluster_file()?.metadata_addresses()).addresses.into_iter().collect();
        addresses.extend(machine.metadata.iter().map(|server| server.listen));
        let ask = async |address| match ask_leader(
            &admin.endpoint,
            &[address],
            &MetaRequest::Status,
            PROBE_TIMEOUT,
        )
        .await
        {
            Ok(MetaReply::Status(status)) => Some(status),
            _ => None,
        };
        let running: Vec<ClusterStatus> =
            join_all(addresses.into_iter().map(ask)).await.into_iter().flatten().collect();
        let leads = running.iter().any(|status| status.leader == Some(status.answered_by));
        ensure!(
            !(leads && self.survivor),
            "the cluster has a leader, so nothing needs to be restored; see 'zabfs machine remove'"
        );
        ensure!(
            !leads || self.force,
            "the cluster works, and a restore discards every change since the backup; --force does it anyway"
        );
        let position = |status: &ClusterStatus| {
            format!("server {} has revision {}", status.answered_by, status.revision)
        };
        ensure!(
            running.iter().all(|status| Some(status.answered_by.0) == own),
            "other metadata servers run ({}). Restore on one machine, with --survivor on that with the highest revision, after \
             'zabfs machine restore --follow' on each of the others",
            running.iter().map(position).collect::<Vec<_>>().join(", ")
        );
        Ok(())
    }

    /// Writes the metadata server's directory and this machine's files. Returns the hosts whose data servers are to return.
    fn install(&self, machine: &mut Machine, file: &Path) -> anyhow::Result<BTreeSet<String>> {
        let (inventory, authority) = self.inventory(machine, file)?;
        let server = machine.metadata.clone().unwrap_or_else(|| {
            let (id, disk) = (
                inventory.next_metadata_id + IDS_SINCE_BACKUP,
                machine.servers().next().expect("it has servers"),
            );
            let listen = SocketAddr::new(disk.listen.ip(), machine.first_data_port().saturating_sub(100));
            Server { id, dir: disk.dir.with_file_name(format!("metadata-{id}")), listen }
        });
        certify(machine, &authority, Role::Metadata, server.id, &server.identity_dir())?;
        certify(machine, &authority, Role::Admin, server.id, &machine.dir.join("admin/tls"))?;
        let (lost, returning): (Vec<_>, Vec<_>) =
            inventory.hosts.into_iter().partition(|(_, host)| self.lost.contains(host));
        let restore = Restore {
            file: file.to_owned(),
            cluster: Identity::load(&server.identity_dir())?.me().cluster,
            homes: [(MetadataServerId(server.id), Home { dir: server.dir.clone(), address: server.listen })]
                .into(),
            lost: lost.into_iter().map(|(id, _)| id).collect(),
            replace: true,
            now: now(),
        };
        // A data server that is marked out now would take along what only it has.
        let returning: BTreeSet<String> = returning.into_iter().map(|(_, host)| host).collect();
        let made = restore.run_with_maintenance(&returning)?;
        let taken = UNIX_EPOCH + Duration::from_secs(made.backup.head.taken.seconds.unsigned_abs());
        println!(
            "Restored the metadata of {}: {}.",
            humantime::format_rfc3339_seconds(taken),
            describe(&made.backup)
        );
        made.set_aside
            .iter()
            .for_each(|dir| println!("What this server had before is in {}.", escape_path(dir)));
        machine.change_cluster_file(Vec::clear)?;
        machine.update(|machine| (machine.metadata, machine.following) = (Some(server.clone()), None))?;
        point_to(machine, ServerEntry { id: server.id, address: server.listen.into() })?;
        Ok(returning)
    }

    /// Revokes the lost machines, and ends the maintenance of each host that is back.
    async fn gather(&self, machine: &Machine, mut absent: BTreeSet<String>) -> anyhow::Result<()> {
        let began = Instant::now();
        let admin = loop {
            match connect(&machine.client()).await {
                Ok((admin, _)) => break admin,
                Err(error) if began.elapsed() >= START_TIMEOUT => return Err(error),
                Err(_) => tokio::time::sleep(LOOK_EVERY * 5).await,
            }
        };
        let is_lost = |holder: &&Holder| {
            !holder.revoked && holder.machine.as_ref().is_some_and(|name| self.lost.contains(name))
        };
        for holder in certificates(&admin).await?.iter().filter(is_lost) {
            admin.access(&Request::Revoke { name: holder.name.clone(), unlisted: false }).await?;
        }
        let began = Instant::now();
        let status = loop {
            let status = admin.status().await?;
            let hosts = admin.hosts(&status).await.data;
            let is_back = |host: &String| {
                let mut own =
                    status.data.iter().filter(|server| hosts.get(&server.id) == Some(host)).peekable();
                own.peek().is_some() && own.all(|server| server.up || !server.in_cluster)
            };
            for host in absent.extract_if(.., is_back).collect::<Vec<_>>() {
                admin.maintain(&host, false).await?;
            }
            if absent.is_empty() || began.elapsed() >= REGISTER_TIMEOUT {
                break status;
            }
            tokio::time::sleep(LOOK_EVERY * 5).await;
        };
        println!(
            "{} leads the restored cluster. Mounts come back by themselves; programs must open their files again.",
            machine.name
        );
        for host in absent.iter().map(escape) {
            println!(
                "Data waits for the disks of {host}. Run 'zabfs maintenance off {host}' when they are back, or known to be lost."
            );
        }
        let running = status.data.iter().filter(|server| server.up).count();
        if !self.lost.is_empty() || status.pools.iter().any(|pool| running < pool.min_size as usize) {
            println!(
                "Join new machines with 'zabfs token create'; writes wait while a pool has fewer hosts than its min_size."
            );
        }
        Ok(())
    }
}

/// A backup of what this machine's stopped metadata server has. It stays beside the scheduled ones.
fn salvage(machine: &Machine) -> anyhow::Result<PathBuf> {
    let server =
        machine.metadata.as_ref().context("this machine has no metadata server; run this on one that has")?;
    ensure!(
        machine.following != Some(Following::Entering),
        "this machine has set its state aside to follow a restored cluster"
    );
    let file = server.dir.join(format!("survivor-{}.bak", now().seconds));
    backup::write(&machine.client(), &file, Some(&server.dir))?;
    Ok(file)
}

/// Issues a certificate that was lost with its disk.
fn certify(machine: &Machine, authority: &Authority, role: Role, id: u32, dir: &Path) -> anyhow::Result<()> {
    if dir.join("cert.pem").exists() {
        return Ok(());
    }
    let mut holder = Holder::of_machine(&machine.name, role, id);
    holder.lifetime_s = TokenTerms::default().lifetime_of(role);
    let key = PendingKey::open(&dir.join("key.pem"))?;
    Ok(key.install(&authority.export().certificate, &authority.certify(&holder, &key.public())?, dir)?)
}

fn begin_following(machine: &mut Machine, host: Option<Host>) -> anyhow::Result<()> {
    if machine.metadata.is_some() {
        machine.update(|machine| machine.following = machine.following.or(Some(Following::Waiting)))?;
    }
    if let Some(host) = host {
        // The leader's list replaces this entry.
        point_to(machine, ServerEntry { id: u32::MAX - 1, address: HostPort::new(host, 7101) })?;
    }
    if machine.has_servers() {
        super::start(machine)?;
    }
    if machine.metadata.is_none() {
        println!("This machine goes on by itself when the restored cluster is there.");
        return Ok(());
    }
    drop(locks::pause(machine)?);
    println!(
        "The metadata server is stopped. It joins the restored cluster when that is there, and keeps its state until then."
    );
    Ok(())
}

/// The next step of a machine that follows a restore, now that a leader has answered.
pub(in crate::machine) async fn follow(machine: &mut Machine, is_member: bool) -> anyhow::Result<()> {
    let Some(server) = machine.metadata.clone() else { return Ok(()) };
    if machine.following == Some(Following::Waiting) {
        if is_member {
            return Ok(());
        }
        let _paused = locks::pause(machine)?;
        set_aside(&server.dir)
            .with_context(|| format!("cannot set the state in {} aside", escape_path(&server.dir)))?;
        machine.update(|machine| machine.following = Some(Following::Entering))?;
    }
    if !server.is_present() {
        let Reply::Authority(pem) = Admin::new(&machine.client())?.access(&Request::ExportAuthority).await?
        else {
            bail!(WRONG_KIND)
        };
        certify(machine, &Authority::import(&pem)?, Role::Metadata, server.id, &server.identity_dir())?;
    }
    metadata_command::ensure_member(&machine.client(), MetadataServerId(server.id), Some(server.listen))
        .await?;
    tracing::info!("metadata server {} follows the restored cluster", server.id);
    machine.update(|machine| machine.following = None)
}

/// Moves all but the certificate and earlier states into a new `before-restore-N`.
fn set_aside(dir: &Path) -> std::io::Result<()> {
    std::fs::create_dir_all(dir)?;
    let names =
        std::fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name())).collect::<std::io::Result<Vec<_>>>()?;
    let aside = (1..=u32::MAX)
        .map(|number| dir.join(format!("before-restore-{number}")))
        .find(|path| !path.exists())
        .unwrap_or_default();
    for name in
        names.iter().filter(|name| *name != "tls" && !name.to_string_lossy().starts_with("before-restore-"))
    {
        std::fs::create_dir_all(&aside)?;
        std::fs::rename(dir.join(name), aside.join(name))?;
    }
    std::fs::File::open(dir)?.sync_all()
}
