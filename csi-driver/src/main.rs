//! zabfs volumes on Kubernetes (`docs/use/KUBERNETES.md`, `docs/internals/CSI.md`).
//!
//! | module | job |
//! |---|---|
//! | `controller` | creates, grows and deletes volumes for claims |
//! | `volumes` | a volume as a directory of the cluster; it knows no Kubernetes |
//! | `node` | CSI's Identity and Node services |
//! | `mounter` | owns the mount processes of a node |
//! | `setup` | the certificates of the chart's own servers, and their rotation |
//! | `disk_check` | keeps those servers from starting on the wrong disks |
//! | `updater` | replaces servers and mounters after an upgrade |

mod access;
mod controller;
mod disk_check;
mod events;
mod monitoring;
mod mount_options;
mod mounter;
mod mounts;
mod node;
mod setup;
mod socket;
mod updater;
mod volumes;

use anyhow::Context as _;
use clap::Parser;
use protocol::text::escape_message;
use std::process::ExitCode;
use tokio::signal::unix::{SignalKind, signal};
use tracing_subscriber::EnvFilter;

const DRIVER_DEFAULT: &str = "csi.zabfs";

/// zabfs volumes on Kubernetes. The Helm chart runs these commands
#[derive(Debug, Parser)]
#[command(name = "zabfs-csi", version)]
enum Command {
    /// Create, grow and delete volumes for claims
    Controller(controller::Arguments),
    /// Serve CSI's Identity and Node calls for kubelet
    Node(node::Arguments),
    /// Run this node's mounts, for as long as pods use them
    Mounter(mounter::Arguments),
    /// Make the certificates of the chart's own servers once, and the directory of the volumes
    Setup(setup::Arguments),
    /// Wait until a server of the chart may start on its disk
    CheckDisk(disk_check::Arguments),
    /// Replace outdated servers one at a time, and retire outdated mounters
    Updater(updater::Arguments),
}

fn main() -> ExitCode {
    let command = Command::parse();
    let filter = EnvFilter::try_from_env("ZABFS_LOG").unwrap_or_else(|_| EnvFilter::new("info"));
    tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).init();
    match run(command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("zabfs-csi: {}", escape_message(&format!("{error:#}")));
            ExitCode::FAILURE
        }
    }
}

fn run(command: Command) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(async {
        match command {
            Command::Controller(arguments) => controller::run(arguments).await,
            Command::Node(arguments) => node::run(arguments).await,
            Command::Mounter(arguments) => mounter::run(arguments).await,
            Command::Setup(arguments) => setup::run(arguments).await,
            Command::CheckDisk(arguments) => disk_check::run(arguments).await,
            Command::Updater(arguments) => updater::run(arguments).await,
        }
    });
    // A thread may wait for a mount whose servers are gone.
    runtime.shutdown_background();
    result
}

/// Catches SIGTERM and SIGINT from now on, and resolves at the first.
fn termination() -> anyhow::Result<impl Future<Output = ()>> {
    let (mut term, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    Ok(async move {
        tokio::select! {
            _ = term.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}

async fn kubernetes() -> anyhow::Result<kube::Client> {
    kube::Client::try_default().await.context("cannot find Kubernetes' API server")
}
