//! The listeners, and the timer.

use super::{Gateway, ZooKeeperOptions, socket, tls};
use crate::node::Node;
use protocol::MetadataServerId;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpSocket};
use tokio::task::JoinSet;
use tokio_rustls::TlsAcceptor;
use zookeeper::Server;
use zookeeper::limits::TICK_MS;

/// Connections that wait to be accepted. All clients of a failed server arrive at once.
const BACKLOG: u32 = 4096;
/// File descriptors that clients must leave for the log and the state: the server stops if it cannot open those.
const RESERVED_FILES: u64 = 256;
/// The pause after `accept` has failed.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Bound, and not accepting yet.
pub(crate) struct Ports {
    listeners: Vec<(TcpListener, Option<TlsAcceptor>)>,
    server: Server,
}

impl Ports {
    /// # Errors
    /// A message for the administrator.
    pub(crate) fn bind(options: &ZooKeeperOptions) -> Result<Self, String> {
        let mut config = options.protocol.clone();
        let mut listeners = Vec::new();
        let mut bind = |address, acceptor: Option<TlsAcceptor>| {
            let clients = if acceptor.is_some() { "ZooKeeper clients with TLS" } else { "ZooKeeper clients" };
            let (listener, bound) = listen(address)
                .map_err(|error| format!("cannot listen for {clients} on {address}: {error}"))?;
            tracing::info!("listening for {clients} on {bound}");
            listeners.push((listener, acceptor));
            Ok::<_, String>(bound.port())
        };
        config.port = options.listen.map(|address| bind(address, None)).transpose()?;
        config.tls_port = options
            .tls
            .as_ref()
            .map(|port| bind(port.listen, Some(tls::acceptor(port, "the ZooKeeper TLS port")?)))
            .transpose()?;
        config.connections_max = reserve_files(config.connections_max);
        let seed = protocol::random_bytes();
        let mut server = Server::new(config, seed);
        server.set_file_count(count_files);
        Ok(Self { listeners, server })
    }

    /// Gives `node` its gateway. Dropping the result closes the ports and their connections.
    pub(crate) fn start(self, id: MetadataServerId, node: &Rc<RefCell<Node>>) -> JoinSet<()> {
        node.borrow_mut().gateway = Some(Gateway::new(id, self.server));
        let mut tasks = JoinSet::new();
        tasks.spawn_local(tick(node.clone()));
        for (listener, acceptor) in self.listeners {
            tasks.spawn_local(accept(node.clone(), listener, acceptor));
        }
        tasks
    }
}

fn listen(address: SocketAddr) -> io::Result<(TcpListener, SocketAddr)> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    let bound = socket.local_addr()?;
    Ok((socket.listen(BACKLOG)?, bound))
}

/// The open files, and their limit.
fn count_files() -> (u64, u64) {
    let open = std::fs::read_dir("/proc/self/fd").map_or(0, Iterator::count);
    (open as u64, getrlimit(Resource::Nofile).current.unwrap_or(i64::MAX.cast_unsigned()))
}

/// Raises the soft limit on open files to the hard one. Returns how many of `wanted` connections fit.
fn reserve_files(wanted: usize) -> usize {
    let maximum = getrlimit(Resource::Nofile).maximum;
    // If this fails, the old limit is read below.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let possible = usize::try_from(limit.saturating_sub(RESERVED_FILES)).unwrap_or(usize::MAX);
    if possible < wanted {
        tracing::warn!(
            "at most {possible} ZooKeeper connections are accepted instead of {wanted}, because this process may open \
             only {limit} files; raise that limit (ulimit -n, LimitNOFILE=)"
        );
    }
    wanted.min(possible)
}

async fn tick(node: Rc<RefCell<Node>>) {
    loop {
        tokio::time::sleep(Duration::from_millis(TICK_MS)).await;
        node.borrow_mut().with_gateway(|gateway, host, now| gateway.server.handle_tick(host, now));
    }
}

async fn accept(node: Rc<RefCell<Node>>, listener: TcpListener, acceptor: Option<TlsAcceptor>) {
    let mut sockets = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_) = sockets.join_next() => continue,
        };
        match accepted {
            Ok((stream, address)) => {
                let id = node
                    .borrow_mut()
                    .with_gateway(|gateway, _, now| gateway.server.handle_connected(address, now));
                if let Some(id) = id.flatten() {
                    sockets.spawn_local(socket::serve(node.clone(), id, stream, acceptor.clone()));
                }
            }
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
            Err(error) => {
                tracing::warn!("cannot accept a ZooKeeper client: {error}");
                tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await;
            }
        }
    }
}
