//! `zabfs zookeeper`: choosing the directory that ZooKeeper clients see, and copying an ensemble's znodes into it.

mod adopt;
pub(crate) mod export;
mod import;
mod nulls;
mod report;
mod source;
mod verify;

use crate::client_arguments::ClientArguments;
use crate::znode_session::with_session;
use clap::Subcommand;
use protocol::settings::{Setting, ZOOKEEPER_PORT};
use protocol::text::escape;
use protocol::znode::export::Step;
use serde_json::json;
use std::path::PathBuf;
use std::process::ExitCode;

/// The certificates that are tried, in this order.
const ROLES: &[&str] = &["admin", "client"];

#[derive(Debug, Subcommand)]
pub(crate) enum ZooKeeperCommand {
    /// Make a directory the / of ZooKeeper clients; this cannot be undone
    ///
    /// The directory is created if it is missing. If it holds hard links or names that ZooKeeper forbids, they are
    /// listed and nothing is exported. Running it again changes nothing, or completes an export that was cut short.
    Export {
        /// From the root of the file system, not of a machine that has it mounted
        #[arg(default_value = export::DIRECTORY_DEFAULT)]
        directory: PathBuf,
        #[command(flatten)]
        client: ClientArguments,
    },
    /// Serve ZooKeeper clients on every joined machine with a metadata server, and export /zk unless a directory is exported
    ///
    /// The machines restart their metadata servers in turn. 'zabfs config set zookeeper_port off' closes the port again.
    Enable {
        /// The TCP port, which has no encryption
        #[arg(long, default_value_t = 2181, value_parser = clap::value_parser!(u16).range(1..))]
        port: u16,
        #[command(flatten)]
        client: ClientArguments,
    },
    /// Show which directory is exported
    Status {
        /// As JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        client: ClientArguments,
    },
    /// Copy the persistent znodes of a running ZooKeeper ensemble into the export, and verify the copy
    ///
    /// Data, ACLs, versions, times, zxids and sequence numbers are copied; ephemeral znodes and /zookeeper are not. The source
    /// is only read. Exits with 1 if a znode could not be copied or differs afterwards. It can be run again.
    Import(import::ImportCommand),
}

impl ZooKeeperCommand {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        match self {
            Self::Export { directory, client } => export::run(&client, &directory)?,
            Self::Enable { port, client } => {
                crate::config_command::configure(
                    &client,
                    Setting::named(ZOOKEEPER_PORT)?,
                    Some(&port.to_string()),
                )?;
                export::ensure_any(&client)?;
                println!(
                    "Within half a minute, the joined machines with a metadata server serve ZooKeeper clients on port {port}."
                );
            }
            Self::Status { json, client } => status(&client, json)?,
            Self::Import(command) => command.run()?,
        }
        Ok(ExitCode::SUCCESS)
    }
}

fn status(client: &ClientArguments, is_json: bool) -> anyhow::Result<()> {
    let export = with_session(client.resolve(ROLES)?, async |znodes, _| {
        let Some(export) = znodes.export(Step::Show).await? else { return Ok(None) };
        Ok(Some((export::path_of(znodes, export.directory).await?, export.is_served)))
    })?;
    match export {
        _ if is_json => {
            let directory = export.as_ref().map(|(path, _)| String::from_utf8_lossy(path));
            println!("{}", json!({ "directory": directory, "served": matches!(export, Some((_, true))) }));
        }
        Some((path, true)) => println!("{} is exported.", escape(&path)),
        Some((path, false)) => {
            println!(
                "The export of {0} is incomplete; 'zabfs zookeeper export {0}' completes it.",
                escape(&path)
            );
        }
        None => println!("No directory is exported; 'zabfs zookeeper export' exports one."),
    }
    Ok(())
}
