//! The node plugin: CSI's Identity and Node services, and kubelet's registration calls.
//!
//! | module | job |
//! |---|---|
//! | `grpc`, `authority`, `messages`, `requests` | the wire, and the checks of requests |
//! | `plugin` | staging and publishing |
//! | `staged_mount` | starting, replacing and ending a volume's mount |
//! | `records` | its state, on the node's disk |
//! | `probes` | system calls that may wait for ever |
//! | `watch` | Events about dead and stopped mounts |
//! | `retirement` | deleting the mounters of earlier versions |

mod authority;
mod grpc;
mod messages;
mod plugin;
mod probes;
mod records;
mod requests;
mod retirement;
mod staged_mount;
mod watch;

use crate::access::Access;
use crate::events::Events;
use crate::monitoring::{Metrics, MonitoringFlags};
use crate::socket;
use anyhow::Context as _;
use clap::Args;
use plugin::Plugin;
use std::path::PathBuf;
use std::sync::Arc;

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// The name of the CSIDriver
    #[arg(long, default_value = crate::DRIVER_DEFAULT)]
    driver: String,
    /// This node's name
    #[arg(long, env = "NODE_NAME")]
    node: String,
    /// The driver's directory on this node, with csi.sock and the mounts. kubelet and the mounter must see it at this path
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// kubelet's directory plugins_registry [default: do not register]
    #[arg(long, value_name = "DIR")]
    registry: Option<PathBuf>,
    /// Evict pods whose mount has died, if a controller replaces them
    #[arg(long, conflicts_with = "no_kubernetes")]
    evict: bool,
    /// The Helm release whose retired mounters it deletes from this node
    #[arg(long, value_name = "NAME", conflicts_with = "no_kubernetes")]
    release: Option<String>,
    /// Only log Events, and do without the API server
    #[arg(long)]
    no_kubernetes: bool,
    #[command(flatten)]
    access: Access,
    #[command(flatten)]
    monitoring: MonitoringFlags,
}

pub(crate) async fn run(arguments: Arguments) -> anyhow::Result<()> {
    let termination = crate::termination()?;
    let dir = std::fs::create_dir_all(&arguments.dir).and_then(|()| arguments.dir.canonicalize());
    let dir = dir.context("cannot make the driver's directory")?;
    let _lock = socket::lock(&dir.join("node.lock"))?;
    let client = if arguments.no_kubernetes { None } else { Some(crate::kubernetes().await?) };
    let plugin = Arc::new(Plugin {
        events: Events::new(client.clone(), &arguments.driver, &arguments.node),
        metrics: Metrics::start(&arguments.monitoring).await?,
        endpoint: arguments.dir.join("csi.sock"),
        driver: arguments.driver,
        node: arguments.node,
        dir,
        access: arguments.access,
        probes: Default::default(),
        turns: Default::default(),
    });
    if let Some((client, release)) = client.clone().zip(arguments.release) {
        tokio::spawn(retirement::run(plugin.clone(), client, release));
    }
    tokio::spawn(watch::Watch::new(plugin.clone(), client.filter(|_| arguments.evict))?.run());

    // kubelet calls the endpoint as soon as the second socket appears.
    let registration =
        arguments.registry.map(|registry| registry.join(format!("{}-reg.sock", plugin.driver)));
    let sockets: Vec<PathBuf> = [plugin.endpoint.clone()].into_iter().chain(registration).collect();
    let serve = |path: &PathBuf| anyhow::Ok(Box::pin(grpc::serve(plugin.clone(), socket::listen(path)?)));
    let servers = sockets.iter().map(serve).collect::<Result<Vec<_>, _>>()?;
    let result = tokio::select! {
        (ended, ..) = futures_util::future::select_all(servers) => ended,
        () = termination => Ok(()),
    };
    sockets.iter().rev().for_each(|path| _ = std::fs::remove_file(path));
    result
}
