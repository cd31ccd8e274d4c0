//! `zabfs fs`: files without a mount, through the client library.

mod cluster;
mod local;
mod rules;
mod show;
mod store;
mod transfer;

use crate::client_arguments::ClientArguments;
use crate::runtime;
use crate::znode_session::{INTERRUPTED, until_signal};
use anyhow::{Context as _, bail};
use clap::{Args, Subcommand};
use fs_client::client::{CacheMode, Client, Rename};
use protocol::text::{escape_message, escape_path};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use transfer::TransferArguments;

#[derive(Debug, Subcommand)]
pub(crate) enum FsCommand {
    /// List directories
    Ls(With<show::Ls>),
    /// Print the contents of files
    Cat(With<Paths>),
    /// Copy local files and trees into the cluster
    ///
    /// A file gets its name only when it is complete, and everything is on stable storage when the command succeeds. '-' is
    /// standard input.
    Put(With<TransferArguments>),
    /// Copy files and trees of the cluster to this machine
    ///
    /// A file gets its name only when it is complete. '-' is standard output.
    Get(With<TransferArguments>),
    /// Remove files, or whole trees
    Rm(With<Rm>),
    /// Create directories
    Mkdir(With<Mkdir>),
    /// Rename a file or directory, or move some into a directory
    Mv(With<Mv>),
    /// Show the attributes of files
    Stat(With<show::Stat>),
}

/// A command's own arguments, and the cluster.
#[derive(Debug, Args)]
pub(crate) struct With<T: Args> {
    #[command(flatten)]
    own: T,
    #[command(flatten)]
    client: ClientArguments,
    /// The cluster's directory that paths begin at and cannot leave; a certificate that is limited to one needs this
    #[arg(long, value_name = "PATH", default_value = "/")]
    subtree: String,
}

#[derive(Debug, Args)]
pub(crate) struct Paths {
    /// Paths in the cluster
    #[arg(value_name = "PATH", required = true)]
    paths: Vec<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct Rm {
    /// Remove directories with everything below them
    #[arg(short, short_alias = 'R', long)]
    recursive: bool,
    /// A path that does not exist is no error
    #[arg(short, long)]
    force: bool,
    #[command(flatten)]
    paths: Paths,
}

#[derive(Debug, Args)]
pub(crate) struct Mkdir {
    /// Create missing parents too; a directory that exists is no error
    #[arg(short, long)]
    parents: bool,
    #[command(flatten)]
    paths: Paths,
}

#[derive(Debug, Args)]
pub(crate) struct Mv {
    /// Fail instead of replacing a file
    #[arg(short, long)]
    no_clobber: bool,
    /// What to move
    #[arg(value_name = "SOURCE", required = true)]
    sources: Vec<PathBuf>,
    /// The new name, or a directory to move into
    target: PathBuf,
}

/// Counts and prints the errors after which a command goes on with its next path.
#[derive(Default)]
struct Failures(Cell<u64>);

impl Failures {
    fn line(&self, error: &anyhow::Error) -> String {
        self.0.update(|count| count + 1);
        format!("zabfs: {}", escape_message(&format!("{error:#}")))
    }

    /// Runs `work` for each path. Only a closed standard output ends that early.
    async fn each(
        &self,
        paths: &[PathBuf],
        work: impl AsyncFn(&Path) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        for path in paths {
            match work(path).await {
                Err(error) if is_broken_pipe(&error) => return Err(error),
                Err(error) => eprintln!("{}", self.line(&error)),
                Ok(()) => {}
            }
        }
        Ok(())
    }
}

pub(crate) fn is_broken_pipe(error: &anyhow::Error) -> bool {
    error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == ErrorKind::BrokenPipe)
}

impl FsCommand {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        match self {
            Self::Ls(command) => command.run(show::Ls::run),
            Self::Stat(command) => command.run(show::Stat::run),
            Self::Cat(command) => command.run(async |own, client, failures| {
                failures
                    .each(&own.paths, async |path| transfer::print(client, path, io::stdout()).await)
                    .await
            }),
            Self::Put(command) => command.run(TransferArguments::put),
            Self::Get(command) => command.run(TransferArguments::get),
            Self::Rm(command) => command.run(Rm::run),
            Self::Mv(command) => command.run(Mv::run),
            Self::Mkdir(command) => command.run(async |own, client, failures| {
                let create = async |path: &Path| match own.parents {
                    true => Ok(client.create_dir_all(path).await?),
                    false => Ok(client.create_dir(path).await?),
                };
                failures.each(&own.paths.paths, create).await
            }),
        }
    }
}

impl<T: Args> With<T> {
    /// Runs `body` with a client, and closes that whatever the result.
    fn run(
        &self,
        body: impl AsyncFnOnce(&T, &Client, &Failures) -> anyhow::Result<()>,
    ) -> anyhow::Result<ExitCode> {
        let identity = self.client.resolve(&["client", "admin"])?.identity;
        let builder = Client::builder(self.client.directory().unwrap_or_default());
        let builder = builder.servers(&self.client.metadata).identity(identity).root(&self.subtree);
        runtime::block_on_local(async {
            let (client, failures) =
                (builder.cache(CacheMode::Strict).name("zabfs-fs").connect().await?, Failures::default());
            let result =
                until_signal(body(&self.own, &client, &failures)).await.context(INTERRUPTED).flatten();
            let close = async {
                let _marking = cluster::MARKING.lock().await;
                client.close().await
            };
            let closed = until_signal(close).await.context(INTERRUPTED);
            match result {
                // As if SIGPIPE had ended it, which would have left the session open.
                Err(error) if is_broken_pipe(&error) => return Ok(ExitCode::from(128 + libc::SIGPIPE as u8)),
                result => result.and(closed)??,
            }
            Ok(if failures.0.get() == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
        })
    }
}

impl Rm {
    async fn run(&self, client: &Client, failures: &Failures) -> anyhow::Result<()> {
        let remove = async |path: &Path| {
            if self.recursive && path.file_name().is_none() {
                bail!("refusing to remove '{}'; name the directory itself", escape_path(path));
            }
            match client.remove_file(path).await {
                Err(error) if error.kind() == ErrorKind::NotFound && self.force => Ok(()),
                Err(error) if error.kind() == ErrorKind::IsADirectory && !self.recursive => {
                    bail!("{error}; -r removes a tree")
                }
                Err(error) if error.kind() == ErrorKind::IsADirectory => {
                    Ok(client.remove_dir_all(path).await?)
                }
                removed => Ok(removed?),
            }
        };
        failures.each(&self.paths.paths, remove).await
    }
}

impl Mv {
    async fn run(&self, client: &Client, failures: &Failures) -> anyhow::Result<()> {
        let is_into = client.metadata(&self.target).await.is_ok_and(|found| found.is_dir());
        if !is_into && self.sources.len() > 1 {
            bail!("'{}' is not a directory, which several sources need", escape_path(&self.target));
        }
        // Of two sources with one name, the second would replace the first.
        let names = RefCell::new(BTreeSet::new());
        let rename = async |source: &Path| {
            let target = source
                .file_name()
                .filter(|_| is_into)
                .map_or_else(|| self.target.clone(), |name| self.target.join(name));
            let is_first = names.borrow_mut().insert(target.clone());
            let mode = if self.no_clobber || !is_first { Rename::NoReplace } else { Rename::Replace };
            Ok(client.rename_with(source, client, target, mode).await?)
        };
        failures.each(&self.sources, rename).await
    }
}
