//! `zabfs metadata backup` and `zabfs metadata restore`.

use crate::admin::Admin;
use crate::client_arguments::ClientArguments;
use crate::cluster_file::ClusterFile;
use crate::{output_path, runtime};
use anyhow::{Context as _, anyhow, bail, ensure};
use clap::Args;
use metadata_server::backup::BackupError;
use metadata_server::backup::format::{BackupWriter, Summary, verify};
use metadata_server::backup::restore::{Home, Restore};
use metadata_server::backup::salvage::salvage;
use metadata_server::backup::succession::Succession;
use protocol::history::Memory;
use protocol::identity::Identity;
use protocol::text::escape_path;
use protocol::{DataServerId, MetadataServerId, Timestamp};
use std::fs::{self, File};
use std::io::BufWriter;
use std::os::fd::AsFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

/// A backup holds secrets, and may hold the authority's key.
const MODE: u32 = 0o600;
const FAREWELL_TIMEOUT: std::time::Duration = std::time::Duration::from_millis(200);

/// Write a backup of the whole metadata to a file, while the cluster works; or check one
#[derive(Debug, Args)]
pub(crate) struct BackupCommand {
    #[command(flatten)]
    client: ClientArguments,
    /// Where to; /dev/stdout works too
    file: PathBuf,
    /// Replace the file if it is there
    #[arg(long)]
    force: bool,
    /// Only read and check the file, without a cluster
    #[arg(long, conflicts_with = "force")]
    verify: bool,
    /// Of what one metadata server has that does not run: its directory, CLUSTERDIR/metadata-N. For when a majority of the
    /// metadata servers is lost for good
    #[arg(long, value_name = "SERVERDIR", conflicts_with = "verify")]
    from: Option<PathBuf>,
    /// It gives up rather than leave less free on the disk.
    #[arg(skip)]
    left_free: u64,
}

/// Make the directories of all metadata servers from a backup; none of them may run
#[derive(Debug, Args)]
pub(crate) struct RestoreCommand {
    /// The backup
    file: PathBuf,
    /// Directory of the cluster: cluster.json says which metadata servers there are, metadata-N/tls has their certificates
    #[arg(long, value_name = "CLUSTERDIR")]
    dir: PathBuf,
    /// Set aside the state that the directories hold, in before-restore-N
    #[arg(long)]
    replace: bool,
    /// A data server that is gone for good, so that no placement group waits for it; may be given several times
    #[arg(long, value_name = "ID")]
    lost_data: Vec<u32>,
}

/// Writes a backup of the cluster, or of the stopped server in the directory `from`. It replaces `file`.
pub(crate) fn write(client: &ClientArguments, file: &Path, from: Option<&Path>) -> anyhow::Result<Summary> {
    let (client, file, from) = (client.clone(), file.to_owned(), from.map(Path::to_owned));
    BackupCommand { client, file, force: true, verify: false, from, left_free: 0 }.write()
}

/// As [`write`] of the cluster, but it fails rather than leave less than `left_free` bytes on the disk.
pub(crate) fn write_leaving(
    client: &ClientArguments,
    file: &Path,
    left_free: u64,
) -> anyhow::Result<Summary> {
    BackupCommand {
        client: client.clone(),
        file: file.to_owned(),
        force: true,
        verify: false,
        from: None,
        left_free,
    }
    .write()
}

impl BackupCommand {
    /// Runs it.
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        if self.verify {
            let summary = verify(&self.file)?;
            println!("{} is whole: {}", escape_path(&self.file), describe(&summary));
            return Ok(());
        }
        let summary = self.write()?;
        let message = format!("{} is written: {}", escape_path(&self.file), describe(&summary));
        if output_path::is_stdout(&self.file) {
            eprintln!("{message}")
        } else {
            println!("{message}")
        }
        Ok(())
    }

    fn write(&self) -> anyhow::Result<Summary> {
        if self.file.exists() && !self.force && !output_path::is_stdout(&self.file) {
            bail!("{} is there already; --force replaces it", self.file.display());
        }
        if output_path::is_stream(&self.file) {
            return self.stream();
        }
        let partial = partial_name(&self.file)?;
        let written = match &self.from {
            Some(dir) => salvage_to(dir, &partial),
            None => runtime::block_on_local(self.fetch(&partial)),
        };
        let made = written.and_then(|()| self.keep(&partial));
        if made.is_err() {
            // It may not have been made at all.
            let _ = fs::remove_file(&partial);
        }
        made
    }

    /// Nothing is sent before all of it is verified in a temporary file.
    fn stream(&self) -> anyhow::Result<Summary> {
        let dir = tempfile::tempdir().context("cannot make a temporary directory; set TMPDIR")?;
        let whole = dir.path().join("backup");
        let summary = write(&self.client, &whole, self.from.as_deref())?;
        let send = || {
            let mut target = match output_path::is_stdout(&self.file) {
                true => File::from(std::io::stdout().as_fd().try_clone_to_owned()?),
                false => File::options().write(true).open(&self.file)?,
            };
            std::io::copy(&mut File::open(&whole)?, &mut target)?;
            match target.sync_all() {
                // A pipe has nothing to sync.
                Err(error) if error.kind() == std::io::ErrorKind::InvalidInput => Ok(()),
                synced => synced,
            }
        };
        send().with_context(|| format!("cannot write to {}", escape_path(&self.file)))?;
        Ok(summary)
    }

    async fn fetch(&self, partial: &Path) -> anyhow::Result<()> {
        let admin = Admin::new(&self.client)?;
        let fetched = self.receive(&admin, partial).await;
        // The leader serves only two backups at once, and each lasts as long as its connection.
        admin.endpoint.close("the backup has ended");
        let _ = tokio::time::timeout(FAREWELL_TIMEOUT, admin.endpoint.wait_idle()).await;
        fetched
    }

    async fn receive(&self, admin: &Admin, partial: &Path) -> anyhow::Result<()> {
        let mut rows = admin.backup().await?;
        let failed = || format!("cannot write {}", partial.display());
        let file =
            File::options().write(true).create_new(true).mode(MODE).open(partial).with_context(failed)?;
        let mut writer = BackupWriter::new(BufWriter::new(file), rows.head.clone()).with_context(failed)?;
        while let Some(chunk) = rows.next().await.map_err(|why| anyhow!(why))? {
            writer.push(&chunk)?;
            if self.left_free > 0 {
                let space = rustix::fs::statvfs(partial).with_context(failed)?;
                ensure!(
                    space.f_bavail * space.f_frsize >= self.left_free,
                    "the disk is too full for {}",
                    escape_path(&self.file)
                );
            }
        }
        sync(writer.finish()?.0).with_context(failed)
    }

    /// Reads everything back, and only then gives the file its name.
    fn keep(&self, partial: &Path) -> anyhow::Result<Summary> {
        let summary = verify(partial)?;
        if let Some(dir) = self.from.as_ref().filter(|_| summary.head.revision.0 == 0) {
            bail!("{} has no metadata: its server has never been part of a cluster", escape_path(dir));
        }
        if self.force {
            fs::rename(partial, &self.file)
                .with_context(|| format!("cannot replace {}", self.file.display()))?;
        } else {
            // Unlike a renaming this replaces nothing that came into being meanwhile.
            fs::hard_link(partial, &self.file)
                .with_context(|| format!("cannot make {}", self.file.display()))?;
            fs::remove_file(partial).with_context(|| format!("cannot remove {}", partial.display()))?;
        }
        let dir = parent(&self.file);
        File::open(dir)
            .and_then(|dir| dir.sync_all())
            .with_context(|| format!("cannot sync {}", dir.display()))?;
        Ok(summary)
    }
}

/// How long after a restore a newer backup can follow without a loss.
pub(crate) const REPRIEVE_S: u32 = 86_400;
/// The first format of the state that can record this.
const REPRIEVE_FORMAT: u32 = 12;

pub(crate) fn describe_reprieve(backup: &Summary) {
    if backup.head.state_format >= REPRIEVE_FORMAT {
        println!("If there is a newer backup, restore it within a day, and before any file is changed.");
    }
}

impl RestoreCommand {
    /// Runs it.
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let cluster = ClusterFile::load(&self.dir.join("cluster.json"))?;
        let mut homes = std::collections::BTreeMap::new();
        let mut of = None;
        for server in &cluster.metadata {
            let dir = self.dir.join(format!("metadata-{}", server.id));
            let tls = dir.join("tls");
            let identity = Identity::load(&tls)
                .with_context(|| format!("cannot use the certificate in {}", tls.display()))?;
            of.get_or_insert(identity.me().cluster);
            homes.insert(MetadataServerId(server.id), Home { dir, address: server.address });
        }
        let cluster = of.context("the cluster file names no metadata server")?;
        let lost = self.lost_data.into_iter().map(DataServerId).collect();
        let restore = Restore { file: self.file, cluster, homes, lost, replace: self.replace, now: now() };
        let (mut succession, others) = (Succession::default(), fs::read_dir(&self.dir)?.flatten());
        succession.seen = others
            .map(|entry| Memory::open(&entry.path().join("tls"), cluster).get())
            .max()
            .unwrap_or_default();
        succession.reprieve_s = REPRIEVE_S;
        let made = restore.run_as(succession).map_err(|error| match error {
            BackupError::NotEmpty { .. } => anyhow!("{error}"),
            error => anyhow!("{error}; nothing was restored"),
        })?;
        println!("restored: {}", describe(&made.backup));
        println!(
            "generation {}, revision {}: {} sessions ended, {} files in chunks have the size that the backup knows",
            made.generation.number, made.revision, made.sessions, made.files
        );
        for dir in made.set_aside {
            println!("what was there before is in {}", escape_path(&dir));
        }
        describe_reprieve(&made.backup);
        println!("start all metadata servers; data servers and mounts come back by themselves");
        Ok(())
    }
}

fn salvage_to(dir: &Path, partial: &Path) -> anyhow::Result<()> {
    let failed = || format!("cannot write {}", partial.display());
    let file = File::options().write(true).create_new(true).mode(MODE).open(partial).with_context(failed)?;
    let scratch = partial.with_extension("state");
    let made = salvage(dir, &scratch, BufWriter::new(file), now());
    // It may not have been made at all.
    let _ = fs::remove_file(&scratch);
    sync(made?.0).with_context(failed)
}

fn sync(file: BufWriter<File>) -> std::io::Result<()> {
    file.into_inner().map_err(|error| error.into_error())?.sync_all()
}

pub(crate) fn now() -> Timestamp {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp { seconds: since.as_secs() as i64, nanoseconds: since.subsec_nanos() }
}

pub(crate) fn describe(summary: &Summary) -> String {
    let (zab_epoch, counter) = summary.head.zxid;
    format!(
        "revision {} of generation {}, zxid {zab_epoch}.{counter}, {} entries, {} bytes",
        summary.head.revision, summary.head.generation, summary.rows, summary.bytes
    )
}

fn parent(file: &Path) -> &Path {
    file.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Beside the file, so that a renaming suffices.
fn partial_name(file: &Path) -> anyhow::Result<PathBuf> {
    let name = file.file_name().with_context(|| format!("{} is no name of a file", file.display()))?;
    let name = format!(".{}.partial-{}", name.to_string_lossy(), std::process::id());
    Ok(parent(file).join(name))
}
