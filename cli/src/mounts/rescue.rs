//! `zabfs rescue`.

use crate::client_arguments::ClientArguments;
use crate::runtime;
use crate::znode_session::until_signal;
use anyhow::{Context as _, bail, ensure};
use clap::{Args, Subcommand};
use fs_client::client::{CacheMode, Client};
use fs_client::rescue::Saved;
use protocol::identity::Identity;
use protocol::text::{escape, escape_message, escape_path};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

const INTERRUPTED: &str = "interrupted; run it again";
/// How long an interrupted restore tries to end its session.
const CLOSE_PATIENCE: Duration = Duration::from_secs(2);

#[derive(Debug, Subcommand)]
pub(crate) enum RescueCommand {
    /// List the work that this user's mounts have saved on this machine
    List {
        #[command(flatten)]
        place: Place,
        /// As JSON
        #[arg(long)]
        json: bool,
    },
    /// Bring saved work into the cluster, and delete the copy if all of it is there
    ///
    /// A file that has changed since is never overwritten, and no removal is repeated. Each is named, the copy stays, and
    /// the exit status is 1.
    Restore {
        #[command(flatten)]
        place: Place,
        /// Only say what would be restored
        #[arg(long)]
        dry_run: bool,
        /// Restore an exclusive mount's work, because no other mount has used its directory since
        #[arg(long)]
        no_successor: bool,
        /// As 'zabfs rescue list' shows it, or its directory
        name: PathBuf,
    },
    /// Delete saved work for good
    Delete {
        #[command(flatten)]
        place: Place,
        /// Only say what would be deleted
        #[arg(long)]
        dry_run: bool,
        /// As 'zabfs rescue list' shows it, or its directory
        name: PathBuf,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Place {
    #[command(flatten)]
    client: ClientArguments,
    /// Look there too, as for a mount that ran in a container; may be repeated
    #[arg(long, value_name = "DIR")]
    rescue_dir: Vec<PathBuf>,
}

impl RescueCommand {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        match self {
            Self::List { place, json } => list(&place.all()?, json)?,
            Self::Restore { place, name, dry_run, no_successor } => {
                let saved = place.find(&name)?;
                ensure!(
                    no_successor || !saved.is_exclusive(),
                    "{0} is the work of an exclusive mount, and could damage what a successor has written. Run 'zabfs rescue \
                     delete {0}', or add --no-successor if no other mount has used the directory since",
                    escape_path(saved.name())
                );
                restore(&place.client, saved, dry_run)?;
            }
            Self::Delete { place, name, dry_run } => delete(place.find(&name)?, dry_run)?,
        }
        Ok(ExitCode::SUCCESS)
    }
}

impl Place {
    fn all(&self) -> anyhow::Result<Vec<Saved>> {
        for directory in &self.rescue_dir {
            directory.read_dir().with_context(|| format!("cannot read {}", escape_path(directory)))?;
        }
        Ok(Saved::all(&self.rescue_dir))
    }

    fn find(&self, name: &Path) -> anyhow::Result<Saved> {
        let mut named: Vec<_> = self.all()?.into_iter().filter(|saved| saved.name() == name).collect();
        ensure!(named.len() < 2, "several directories are named {}; give the whole path", escape_path(name));
        let unknown =
            || format!("{} is no saved work of this user; see 'zabfs rescue list'", escape_path(name));
        named.pop().or_else(|| Saved::at(name)).with_context(unknown)
    }
}

fn list(all: &[Saved], json: bool) -> anyhow::Result<()> {
    let time = |saved: &Saved| humantime::format_rfc3339_seconds(saved.time()).to_string();
    if json {
        let row = |saved: &Saved| {
            serde_json::json!({
                "name": saved.name().to_string_lossy(),
                "path": saved.path().to_string_lossy(),
                "time": time(saved),
                "cluster": saved.cluster(),
                "mountpoint": saved.mountpoint(),
                "files": saved.files(),
                "exclusive": saved.is_exclusive(),
            })
        };
        println!("{}", serde_json::to_string_pretty(&all.iter().map(row).collect::<Vec<_>>())?);
    } else if all.is_empty() {
        println!("no work is saved");
    } else {
        for saved in all {
            let files =
                saved.files().map_or("to be copied by hand".to_owned(), |count| format!("{count} files"));
            let note = if saved.is_exclusive() { " of an exclusive mount" } else { "" };
            println!(
                "{}  {}  {files}{note}  in {}",
                escape_path(saved.name()),
                time(saved),
                escape_path(saved.path())
            );
        }
    }
    Ok(())
}

fn restore(arguments: &ClientArguments, saved: Saved, is_dry: bool) -> anyhow::Result<()> {
    let identity = arguments.resolve(&["client", "admin"])?.identity;
    let loaded = Identity::load(&identity)
        .with_context(|| format!("cannot use the certificate in {}", escape_path(&identity)))?;
    let (cluster, name) = (loaded.me().cluster.to_string(), escape_path(saved.name()).to_string());
    if let Some(own) = saved.cluster().filter(|own| *own != cluster) {
        bail!("{name} belongs to cluster {}, not to {cluster}", escape(own));
    }
    let builder = Client::builder(arguments.directory().unwrap_or_default()).servers(&arguments.metadata);
    let root = loaded.scope().subtree.clone().unwrap_or_else(|| "/".to_owned());
    let restored = runtime::block_on_local(async {
        let client = builder
            .identity(identity)
            .root(root)
            .cache(CacheMode::Strict)
            .name("zabfs-rescue")
            .connect()
            .await?;
        let Some(restored) = until_signal(saved.restore(&client, is_dry)).await else {
            _ = tokio::time::timeout(CLOSE_PATIENCE, client.close()).await;
            bail!(INTERRUPTED);
        };
        let closed = until_signal(client.close()).await.context(INTERRUPTED)?;
        let restored = restored.with_context(|| format!("cannot restore {name}"))?;
        Ok(closed.map(|()| restored)?)
    })?;
    let verb = if is_dry { "would restore" } else { "restored" };
    restored.paths.iter().for_each(|path| println!("{verb} {}", escape_path(path)));
    restored.refused.iter().for_each(|refusal| eprintln!("not restored: {}", escape_message(refusal)));
    restored.unremoved.iter().for_each(|path| eprintln!("not removed: {}", escape_path(path)));
    ensure!(
        restored.refused.is_empty() && restored.unremoved.is_empty(),
        "the copy stays; deal with these by hand, then run 'zabfs rescue delete {name}'"
    );
    delete(saved, is_dry)
}

fn delete(saved: Saved, is_dry: bool) -> anyhow::Result<()> {
    let shown = escape_path(saved.path()).to_string();
    if is_dry {
        println!("would delete {shown}");
        return Ok(());
    }
    saved.delete().with_context(|| format!("cannot delete {shown}"))?;
    println!("deleted {shown}");
    Ok(())
}
