//! Drives [`zookeeper::Server`] on the metadata server's one thread.
//!
//! | module | what |
//! |---|---|
//! | `options` | the settings |
//! | `ports` | the listeners, and the timer |
//! | `socket` | one task per client, between its socket and the state machine |
//! | `link` | forwarded requests between a follower and the leader |
//! | `tls`, `verifier`, `subject` | certificates, and the identity that they prove |

mod link;
mod options;
mod ports;
mod socket;
mod subject;
mod tls;
mod verifier;

pub(crate) use link::receive_batches;
pub use options::{ZooKeeperOptions, ZooKeeperTlsOptions};
pub(crate) use ports::Ports;
pub use tls::acceptor as tls_acceptor;

use crate::node::Node;
use crate::quorum::Quorum;
use protocol::MetadataServerId;
use protocol::znode::forward::Batch;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::task::Waker;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use zab::{PeerId, Role};
use zookeeper::{Commit, ConnectionId, Host, Server};

/// Most bytes taken from a socket at once.
const READ_BYTES: usize = 64 << 10;

/// Where forwarded requests go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    Nowhere,
    Here { epoch: u64 },
    To { leader: PeerId, epoch: u64 },
}

impl Route {
    pub(crate) fn of(role: Role, epoch: u64) -> Self {
        match role {
            Role::Leading { epoch } => Self::Here { epoch },
            Role::Following { leader } | Role::Observing { leader } => Self::To { leader, epoch },
            Role::Looking | Role::NotMember | Role::Failed => Self::Nowhere,
        }
    }
}

/// The state machine, and the means to wake the tasks around it. Reached through [`Node::with_gateway`].
pub(crate) struct Gateway {
    pub(crate) server: Server,
    id: MetadataServerId,
    route: Route,
    /// The task that keeps the link to another leader. Dropping the set ends it.
    link: JoinSet<()>,
    is_linked: bool,
    /// Notified when the link's task may have something to do.
    link_work: Rc<Notify>,
    sockets: BTreeMap<ConnectionId, Waker>,
    /// Those that wait for the next turn, in order.
    held: Vec<ConnectionId>,
    /// Shared by all sockets, so that idle ones hold no buffer.
    read_buffer: Box<[u8]>,
}

impl Gateway {
    fn new(id: MetadataServerId, server: Server) -> Self {
        Self {
            server,
            id,
            route: Route::Nowhere,
            link: JoinSet::new(),
            is_linked: false,
            link_work: Rc::default(),
            sockets: BTreeMap::new(),
            held: Vec::new(),
            read_buffer: vec![0; READ_BYTES].into(),
        }
    }

    pub(crate) fn set_route(
        &mut self,
        route: Route,
        node: &Rc<RefCell<Node>>,
        quorum: Quorum,
        host: &dyn Host,
        now: u64,
    ) {
        if route == self.route {
            return;
        }
        (self.route, self.link) = (route, JoinSet::new());
        self.set_linked(if let Route::Here { epoch } = route { Some(epoch) } else { None }, host, now);
        if let Route::To { leader, epoch } = route {
            self.link.spawn_local(link::send_batches(
                node.clone(),
                quorum,
                leader,
                epoch,
                self.link_work.clone(),
            ));
        }
    }

    fn set_linked(&mut self, epoch: Option<u64>, host: &dyn Host, now: u64) {
        self.is_linked = epoch.is_some();
        self.server.handle_leader(epoch, host, now);
    }

    pub(crate) fn applied(&mut self, commit: Option<&Commit>, host: &dyn Host, now: u64) {
        if let Some(commit) = commit {
            self.server.handle_commit(commit, host, now);
        }
        if !self.is_linked && host.is_exported() {
            self.link_work.notify_one();
        }
    }

    /// The next batch, if this server is the leader.
    pub(crate) fn poll_own_batch(&mut self) -> Option<(MetadataServerId, Batch)> {
        let Route::Here { .. } = self.route else { return None };
        Some((self.id, self.server.poll_batch()?))
    }

    pub(crate) fn hold_socket(&mut self, id: ConnectionId) {
        self.held.push(id);
    }

    pub(crate) fn resume_sockets(&mut self) {
        self.held.drain(..).filter_map(|id| self.sockets.get(&id)).for_each(Waker::wake_by_ref);
    }

    pub(crate) fn wake_tasks(&mut self) {
        while let Some(id) = self.server.poll_ready() {
            if let Some(socket) = self.sockets.get(&id) {
                socket.wake_by_ref();
            }
        }
        if self.server.has_batch() {
            self.link_work.notify_one();
        }
    }
}
