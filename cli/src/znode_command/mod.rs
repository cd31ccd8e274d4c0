//! `zabfs znode`: reads, changes and watches znodes through a zabfs session.

pub(crate) mod arguments;
mod output;
mod tree;
mod watch;

use crate::client_arguments::ClientArguments;
use crate::runtime::Termination;
use crate::znode_session::{INTERRUPTED, create_parents, until_signal, with_session};
use anyhow::{Context as _, bail};
use arguments::{AclArgument, explain, parse_acl, path_prefix, read_data, ttl, znode_path};
use bytes::Bytes;
use clap::{Args, Subcommand};
use fs_client::meta::znodes::{CreateOptions, Znodes};
use protocol::text::escape;
use protocol::znode::{ANY_VERSION, Lifetime, Stat, path};
use serde_json::Value;
use std::ffi::OsString;
use std::io::Write as _;
use std::process::ExitCode;

/// The certificates that are tried, in this order.
const ROLES: &[&str] = &["client", "admin"];

#[derive(Debug, Subcommand)]
pub(crate) enum ZnodeCommand {
    /// List a znode's children
    Ls(With<LsArguments>),
    /// Write a znode's data to standard output, byte for byte
    Get(With<PathArgument>),
    /// Show a znode's versions, times and ACL
    Stat(With<PathArgument>),
    /// Replace a znode's data
    Set(With<SetArguments>),
    /// Replace a znode's ACL
    SetAcl(With<SetAclArguments>),
    /// Create a znode and print its path
    Create(With<CreateArguments>),
    /// Delete a znode
    #[command(alias = "delete")]
    Rm(With<RmArguments>),
    /// Print a line "REVISION created|changed|deleted PATH" for each change of a znode or of its list of children
    ///
    /// A line "REVISION gap PATH" says that events after that revision have left the event log.
    Watch(With<watch::WatchArguments>),
}

#[derive(Debug, Args)]
pub(crate) struct With<A: Args> {
    #[command(flatten)]
    arguments: A,
    /// As JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    client: ClientArguments,
}

#[derive(Debug, Args)]
pub(crate) struct PathArgument {
    /// The znode
    #[arg(value_parser = znode_path)]
    path: String,
}

#[derive(Debug, Args)]
pub(crate) struct LsArguments {
    /// The znode
    #[arg(default_value = "/", value_parser = znode_path)]
    path: String,
    /// List the paths of all descendants
    #[arg(long, short = 'R', short_alias = 'r')]
    recursive: bool,
    /// Show versions, sizes and times too
    #[arg(long, short)]
    long: bool,
}

#[derive(Debug, Args)]
pub(crate) struct SetArguments {
    /// The znode
    #[arg(value_parser = znode_path)]
    path: String,
    /// The data, or - for standard input
    #[arg(default_value = "-", allow_negative_numbers = true)]
    data: OsString,
    /// Fail unless its data has this version
    #[arg(long, short, allow_negative_numbers = true)]
    version: Option<i32>,
}

#[derive(Debug, Args)]
pub(crate) struct SetAclArguments {
    /// The znode
    #[arg(value_parser = znode_path)]
    path: String,
    /// Entries SCHEME:ID:RIGHTS, separated by commas; the rights are letters from cdrwa
    #[arg(value_parser = parse_acl)]
    acl: AclArgument,
    /// Fail unless its ACL has this version
    #[arg(long, short, allow_negative_numbers = true)]
    version: Option<i32>,
}

#[derive(Debug, Args)]
pub(crate) struct CreateArguments {
    /// The new znode
    #[arg(value_parser = path_prefix)]
    path: String,
    /// The data, or - for standard input [default: null]
    #[arg(allow_negative_numbers = true)]
    data: Option<OsString>,
    /// Append the parent's next sequence number to the path
    #[arg(long, short)]
    sequential: bool,
    /// Keep running, and delete it when this command ends
    #[arg(long, short, group = "lifetime")]
    ephemeral: bool,
    /// Delete it after its last child
    #[arg(long, short, group = "lifetime")]
    container: bool,
    /// Delete it once it has been childless and unchanged for so long: milliseconds, or a duration such as 30s
    #[arg(long, short, value_name = "DURATION", value_parser = ttl, group = "lifetime")]
    ttl: Option<u64>,
    /// Create missing ancestors, empty and open to everyone
    #[arg(long, short)]
    parents: bool,
    /// Entries SCHEME:ID:RIGHTS, separated by commas; the rights are letters from cdrwa
    #[arg(long, default_value = "world:anyone:cdrwa", value_parser = parse_acl)]
    acl: AclArgument,
}

#[derive(Debug, Args)]
pub(crate) struct RmArguments {
    /// The znode
    #[arg(value_parser = znode_path)]
    path: String,
    /// Delete its descendants first
    #[arg(long, short, short_alias = 'R')]
    recursive: bool,
    /// Fail unless its data has this version
    #[arg(long, short, allow_negative_numbers = true)]
    version: Option<i32>,
}

impl ZnodeCommand {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        match self {
            Self::Ls(command) => command.print(ls),
            Self::Get(command) => command.print(get),
            Self::Stat(command) => command.print(stat),
            Self::Set(command) => {
                let data = read_data(command.arguments.data.clone())?;
                command.print(async |znodes, SetArguments { path, version, .. }, is_json| {
                    let (bytes, version) = (data.len(), version.unwrap_or(ANY_VERSION));
                    let stat = znodes
                        .set(path, Some(data), version)
                        .await
                        .map_err(|error| explain(error.into(), bytes))?;
                    Ok(changed(path, &stat, is_json))
                })
            }
            Self::SetAcl(command) => {
                command.print(async |znodes, SetAclArguments { path, acl, version }, is_json| {
                    let stat = znodes.set_acl(path, acl.0.clone(), version.unwrap_or(ANY_VERSION)).await?;
                    Ok(changed(path, &stat, is_json))
                })
            }
            Self::Create(command) => {
                let data = command.arguments.data.clone().map(read_data).transpose()?;
                let With { arguments, json, client } = command;
                with_session(client.resolve(ROLES)?, async |znodes, _| {
                    let bytes = data.as_ref().map_or(0, Bytes::len);
                    create(znodes, &arguments, data, json).await.map_err(|error| explain(error, bytes))
                })
            }
            Self::Rm(command) => command.print(rm),
            Self::Watch(With { arguments, json, client }) => {
                with_session(client.resolve(ROLES)?, async |znodes, _| {
                    until_signal(arguments.run(znodes, json)).await.unwrap_or(Ok(()))
                })
            }
        }?;
        Ok(ExitCode::SUCCESS)
    }
}

impl<A: Args> With<A> {
    /// Prints what `body` returns after closing the session, which a closed pipe would leave to expire.
    fn print(
        &self,
        body: impl AsyncFnOnce(&Znodes, &A, bool) -> anyhow::Result<Bytes>,
    ) -> anyhow::Result<()> {
        let output = with_session(self.client.resolve(ROLES)?, async |znodes, _| {
            until_signal(body(znodes, &self.arguments, self.json)).await.context(INTERRUPTED)?
        })?;
        let mut stdout = std::io::stdout().lock();
        stdout.write_all(&output).and_then(|()| stdout.flush()).context("cannot write to standard output")
    }
}

fn line(value: &Value) -> Bytes {
    format!("{value}\n").into()
}

fn changed(path: &str, stat: &Stat, is_json: bool) -> Bytes {
    if is_json { line(&output::stat_json(path, stat)) } else { Bytes::new() }
}

async fn ls(znodes: &Znodes, arguments: &LsArguments, is_json: bool) -> anyhow::Result<Bytes> {
    let paths = tree::list(znodes, &arguments.path, arguments.recursive).await?;
    // Names without --recursive, paths with it.
    let hidden = if arguments.recursive { 0 } else { path::join(&arguments.path, "").len() };
    if !arguments.long {
        let names = paths.iter().map(|path| &path[hidden..]);
        return Ok(match is_json {
            true => line(&names.collect()),
            false => names.map(|name| format!("{}\n", escape(name))).collect::<String>().into(),
        });
    }
    let found = tree::stats(znodes, paths).await?;
    Ok(match is_json {
        true => line(&found.iter().map(|(path, stat)| output::stat_json(path, stat)).collect()),
        false => {
            output::table(&Vec::from_iter(found.iter().map(|(path, stat)| (&path[hidden..], *stat)))).into()
        }
    })
}

async fn get(znodes: &Znodes, PathArgument { path }: &PathArgument, is_json: bool) -> anyhow::Result<Bytes> {
    let (data, stat) = znodes.get(path).await?;
    Ok(if is_json {
        line(&output::data_json(path, data.as_deref(), &stat))
    } else {
        data.unwrap_or_default()
    })
}

async fn stat(znodes: &Znodes, PathArgument { path }: &PathArgument, is_json: bool) -> anyhow::Result<Bytes> {
    let (acl, stat) = znodes.acl(path).await?;
    if !is_json {
        return Ok(output::stat_text(&stat, &acl).into());
    }
    let mut object = output::stat_json(path, &stat);
    object["acl"] = output::acl_json(&acl);
    Ok(line(&object))
}

async fn create(
    znodes: &Znodes,
    arguments: &CreateArguments,
    data: Option<Bytes>,
    is_json: bool,
) -> anyhow::Result<()> {
    let lifetime = match arguments {
        CreateArguments { ephemeral: true, .. } => Lifetime::Ephemeral,
        CreateArguments { container: true, .. } => Lifetime::Container,
        _ => arguments.ttl.map_or(Lifetime::Persistent, Lifetime::Ttl),
    };
    let path = match arguments.path.strip_suffix('/') {
        Some(path) if !arguments.sequential && !path.is_empty() => path,
        _ => &arguments.path,
    };
    let options = CreateOptions::default().acl(arguments.acl.0.clone()).lifetime(lifetime);
    let creating = async {
        if arguments.parents {
            create_parents(znodes, path).await?;
        }
        znodes.create(path, data, options.sequential(arguments.sequential)).await
    };
    let (mut termination, mut sessions) = (Termination::catch(), znodes.session().generations());
    let (path, stat) = until_signal(creating).await.context(INTERRUPTED)??;
    println!(
        "{}",
        if is_json { output::stat_json(&path, &stat).to_string() } else { escape(&path).to_string() }
    );
    if !arguments.ephemeral {
        return Ok(());
    }
    eprintln!("The znode exists until this command ends; Ctrl-C ends it.");
    tokio::select! {
        () = termination.received() => Ok(()),
        _ = sessions.changed() => bail!("{}: the session expired, which deleted the znode", escape(&path)),
    }
}

async fn rm(znodes: &Znodes, arguments: &RmArguments, is_json: bool) -> anyhow::Result<Bytes> {
    let (path, version) = (&arguments.path, arguments.version.unwrap_or(ANY_VERSION));
    if arguments.recursive {
        tree::delete_descendants(znodes, path, version).await?;
    }
    znodes.delete(path, version).await?;
    Ok(if is_json { line(&serde_json::json!({ "path": path })) } else { Bytes::new() })
}
