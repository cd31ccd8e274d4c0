//! Speaks for a server whose own thread hangs.
//!
//! That thread writes small records to the page cache and reads for recoveries, so a disk that does not answer can stop it. Its
//! session then ends by silence, and its groups go on without it; this says why.

use crate::config::DataServerConfig;
use crate::driver::session;
use protocol::identity::{Identity, Roles};
use protocol::transport::{Endpoint, TransportConfig};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;
use tokio::task::LocalSet;

/// How often the server's thread gives a sign, and how long one is waited for. A pause of the whole process is one such wait.
const BEAT: Duration = Duration::from_secs(1);
/// Beats after the session's timeout, by which the metadata cluster has noticed the silence.
const NOTICED_BEATS: u32 = 3;
/// How long the metadata servers are waited for.
const PATIENCE: Duration = Duration::from_secs(2);

/// Watches the thread that runs this, until it is dropped.
pub(crate) async fn watch(config: DataServerConfig, identity: Arc<Identity>) {
    let (signs, seen) = mpsc::sync_channel(1);
    let watching = move || {
        let first = config.session_timeout_ms / 1000 + NOTICED_BEATS;
        let mut silent = 0_u32;
        loop {
            match seen.recv_timeout(BEAT) {
                Ok(()) => silent = 0,
                Err(RecvTimeoutError::Timeout) => silent = silent.saturating_add(1),
                Err(RecvTimeoutError::Disconnected) => return,
            }
            // Again after twice the time: there may have been no leader.
            if silent.is_multiple_of(first) && (silent / first).is_power_of_two() {
                complain(&config, &identity, silent);
            }
        }
    };
    if let Err(error) = std::thread::Builder::new().name("watchdog".to_owned()).spawn(watching) {
        return tracing::warn!(
            "if this server hangs, it will not say why: no thread could be started: {error}"
        );
    }
    loop {
        // One that waits there is as good.
        let _ = signs.try_send(());
        tokio::time::sleep(BEAT / 2).await;
    }
}

fn complain(config: &DataServerConfig, identity: &Arc<Identity>, seconds: u32) {
    let why = format!(
        "it has been hanging for {seconds} s, most likely as the disk of {} does not answer; look after that (its cables, \
         'dmesg'). It goes on by itself when the disk does",
        config.dir.display()
    );
    // First, as the log may be on the same disk.
    let told = tell(config, identity, why.clone());
    tracing::error!("this data server serves nothing: {why}");
    if let Err(error) = told {
        tracing::warn!("the metadata cluster was not told so: {error}");
    }
}

fn tell(
    config: &DataServerConfig,
    identity: &Arc<Identity>,
    why: String,
) -> Result<(), Box<dyn std::error::Error>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    LocalSet::new().block_on(&runtime, async {
        let transport = TransportConfig { accept_roles: Roles::NONE, ..TransportConfig::default() };
        let endpoint = Endpoint::bind(SocketAddr::new(config.listen.ip(), 0), identity.clone(), transport)?;
        let endpoint = endpoint.with_resolver(config.resolver.clone());
        Ok(tokio::time::timeout(PATIENCE, session::excuse(&endpoint, config, why)).await?)
    })
}
