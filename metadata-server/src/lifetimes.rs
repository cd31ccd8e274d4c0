//! Tells the core when the certificates end that nobody renews: the authority's, and those of servers that were set up by hand.
//!
//! Every server has a connection to the leader, which shows the certificate that it runs with.

use crate::node::Node;
use crate::replica::Lifetimes;
use protocol::identity::offline_end;
use protocol::transport::{Connection, Endpoint};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Never ends.
pub(crate) async fn watch(node: Rc<RefCell<Node>>, endpoint: Endpoint) {
    let identity = endpoint.identity();
    // By fingerprint, so that each certificate is parsed once.
    let mut ends = BTreeMap::new();
    loop {
        let (authority, own) = (identity.authority_end(), offline_end(&identity.certificate()));
        let known = std::mem::take(&mut ends);
        let mut servers = BTreeMap::from_iter(own.map(|end| (identity.me().name.clone(), end)));
        let mut note = |connection: &Connection| {
            let peer = connection.peer();
            let end = known
                .get(&peer.fingerprint.0)
                .copied()
                .unwrap_or_else(|| offline_end(&connection.certificate()));
            ends.insert(peer.fingerprint.0, end);
            // A restarted server's old connection may linger, and newer ones come later.
            servers.extend(end.map(|end| (peer.name.clone(), end)));
        };
        node.borrow().server_connections().for_each(&mut note);
        node.borrow_mut().note_lifetimes(Lifetimes {
            authority,
            is_rotating: identity.trust().is_rotating(),
            servers,
        });
        tokio::time::sleep(LOOK_EVERY).await;
    }
}
