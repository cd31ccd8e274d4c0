//! The warning of commands that leave out what [silent mounts](protocol::presence) have deferred.

use crate::admin_client::Admin;
use crate::client_arguments::ClientArguments;
use crate::runtime;
use fs_client::meta::monitor::Monitor;
use protocol::SessionId;
use protocol::meta::ClientInfo;
use protocol::text::escape;
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(5);
/// Further mounts are counted.
const NAMED_MAX: usize = 8;

/// Those of the whole cluster, if the certificate may see them.
pub(crate) fn all(client: &ClientArguments) -> Vec<(SessionId, ClientInfo)> {
    let found = runtime::block_on_local(async {
        let admin = Admin::new(client)?;
        let mut monitor = Monitor::new(admin.endpoint.clone(), admin.metadata_addresses().to_vec());
        let stale = monitor.stale_sessions(PATIENCE).await;
        admin.endpoint.close("the command has ended");
        stale.map_err(anyhow::Error::msg)
    });
    found.unwrap_or_default().into_iter().map(|status| (status.session, status.info)).collect()
}

/// Names them on standard error. `lacks` is such as "the backup lacks".
pub(crate) fn warn(stale: &[(SessionId, ClientInfo)], lacks: &str) {
    for (session, info) in stale.iter().take(NAMED_MAX) {
        let (mountpoint, host) = (escape(&info.mountpoint), escape(&info.host));
        eprintln!(
            "zabfs: warning: session {session} ({mountpoint} on {host}) is silent; {lacks} what it has not sent"
        );
    }
    if let more @ 1.. = stale.len().saturating_sub(NAMED_MAX) {
        eprintln!("zabfs: warning: so are {more} more; 'zabfs session list' shows them");
    }
}
