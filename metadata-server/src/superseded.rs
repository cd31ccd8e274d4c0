//! A metadata server that a restored cluster has revoked. It stops for good, so that it forms no second cluster with others.

use crate::node::Node;
use protocol::transport::{Endpoint, Rejection};
use std::cell::RefCell;
use std::fs::File;
use std::path::Path;
use std::time::Duration;

/// An empty file in the server's directory.
pub(crate) const MARKER: &str = "superseded";
const CAUSE: &str = "the cluster was restored without this machine, which counts as lost; run 'zabfs leave --force', and join anew";
/// Less than an election takes.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Why the server in `dir` must not start, if a restored cluster has revoked it.
pub fn superseded(dir: &Path) -> Option<&'static str> {
    dir.join(MARKER).exists().then_some(CAUSE)
}

/// Returns the cause once a peer of a newer generation has refused this server. Meanwhile it reports the servers that this one refuses.
pub(crate) async fn watch(node: &RefCell<Node>, endpoint: &Endpoint, dir: &Path) -> &'static str {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        if let Some(Rejection::Revoked { generation }) = endpoint.take_rejection()
            && generation > node.borrow().generation()
        {
            if let Err(error) = File::create(dir.join(MARKER)).and_then(|_| File::open(dir)?.sync_all()) {
                tracing::error!("cannot record that this server is superseded: {error}");
            }
            return CAUSE;
        }
        let refused = endpoint.take_revoked_servers();
        if !refused.is_empty() {
            node.borrow_mut().refused_servers(&refused);
        }
    }
}
