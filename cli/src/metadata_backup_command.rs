//! `zabfs metadata backup` and `zabfs metadata restore`.

use crate::admin_client::Admin;
use crate::client_arguments::ClientArguments;
use crate::cluster_file;
use crate::{output_path, runtime};
use anyhow::{Context as _, anyhow, bail};
use clap::Args;
use metadata_server::backup::BackupError;
use metadata_server::backup::encryption::{BackupFile, Keys, Recipients};
use metadata_server::backup::format::Summary;
use metadata_server::backup::restore::{Home, Restore};
use metadata_server::backup::succession::Succession;
use protocol::history::Memory;
use protocol::identity::Identity;
use protocol::text::escape_path;
use protocol::{DataServerId, MetadataServerId, Timestamp};
use std::fs::{self, File};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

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
    /// Encrypt it to these public keys from age-keygen, or 'off' [default: the setting metadata_backup_recipient; off with --from]
    #[arg(long, value_name = "KEYS", conflicts_with = "verify")]
    recipient: Option<String>,
    /// With --verify: also decrypt it, with the private key in this file
    #[arg(long, value_name = "FILE", requires = "verify")]
    key: Option<PathBuf>,
}

/// The error without its source, which its message has already.
fn flat(error: BackupError) -> anyhow::Error {
    anyhow!("{error}")
}

/// The keys of `--key`.
pub(crate) fn load_keys(file: Option<&Path>) -> anyhow::Result<Keys> {
    Ok(file.map(Keys::load).transpose().map_err(flat)?.unwrap_or_default())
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
    /// The file with the private key of an encrypted backup
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
}

impl BackupCommand {
    /// Runs it.
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        if self.verify {
            let (keys, file) = (load_keys(self.key.as_deref())?, BackupFile::open(&self.file).map_err(flat)?);
            let is_encrypted = file.is_encrypted();
            println!("{} is whole: {}", escape_path(&self.file), file.verify(&keys).map_err(flat)?);
            match (is_encrypted, &self.key) {
                (true, Some(_)) => println!("It is encrypted, and this key opens it."),
                (true, None) => {
                    println!("It is encrypted, so only its checksum was compared; --key tries a private key.")
                }
                (false, Some(_)) => bail!("it is not encrypted"),
                (false, None) => {}
            }
            return Ok(());
        }
        let (summary, is_encrypted) = self.write()?;
        if self.from.is_none() {
            crate::silent_mounts::warn(&crate::silent_mounts::all(&self.client), "the backup lacks");
        }
        let how = match (is_encrypted, &self.from) {
            (true, _) => ", encrypted",
            // The cluster's setting does not apply.
            (false, Some(_)) => ", in clear, since there is no --recipient",
            (false, None) => "",
        };
        let message = format!("{} is written: {summary}{how}", escape_path(&self.file));
        if output_path::is_stdout(&self.file) {
            eprintln!("{message}")
        } else {
            println!("{message}")
        }
        Ok(())
    }

    /// Also returns whether it is encrypted.
    fn write(&self) -> anyhow::Result<(Summary, bool)> {
        if self.file.exists() && !self.force && !output_path::is_stdout(&self.file) {
            bail!("{} is there already; --force replaces it", self.file.display());
        }
        if output_path::is_stream(&self.file) {
            return self.stream();
        }
        self.write_to(&self.file, self.force)
    }

    fn write_to(&self, file: &Path, replaces: bool) -> anyhow::Result<(Summary, bool)> {
        // The parser of the flags would quote a private key that is given by mistake.
        let recipients = self.recipient.as_deref().map(str::parse::<Recipients>).transpose();
        let recipients = recipients.map_err(|why| anyhow!("cannot use --recipient: {why}"))?;
        let summary = match &self.from {
            Some(dir) => admin::salvage(dir, file, replaces, &recipients.unwrap_or_default())?,
            None => runtime::block_on_local(async {
                Ok(Admin::new(&self.client)?.back_up(file, replaces, recipients.as_ref()).await?)
            })?,
        };
        Ok((summary, BackupFile::open(file)?.is_encrypted()))
    }

    /// Nothing is sent before all of it is verified in a temporary file.
    fn stream(&self) -> anyhow::Result<(Summary, bool)> {
        let dir = tempfile::tempdir().context("cannot make a temporary directory; set TMPDIR")?;
        let whole = dir.path().join("backup");
        let summary = self.write_to(&whole, true)?;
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
}

impl RestoreCommand {
    /// Runs it.
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let cluster = cluster_file::load(&self.dir.join("cluster.json"))?;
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
        (succession.reprieve_s, succession.keys) = (Succession::REPRIEVE_S, load_keys(self.key.as_deref())?);
        let made = restore.run_as(succession).map_err(|error| match error {
            BackupError::NotEmpty { .. } => anyhow!("{error}"),
            error => anyhow!("{error}; nothing was restored"),
        })?;
        println!("restored: {}", made.backup);
        println!(
            "generation {}, revision {}: {} sessions ended, {} files in chunks have the size that the backup knows",
            made.generation.number, made.revision, made.sessions, made.files
        );
        for dir in &made.set_aside {
            println!("what was there before is in {}", escape_path(dir));
        }
        made.reprieve_advice().into_iter().for_each(|advice| println!("{advice}"));
        println!("start all metadata servers; data servers and mounts come back by themselves");
        Ok(())
    }
}

pub(crate) fn now() -> Timestamp {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp { seconds: since.as_secs() as i64, nanoseconds: since.subsec_nanos() }
}
