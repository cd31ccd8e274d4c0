//! The limits of one server.

/// Longest request in bytes, as ZooKeeper's default `jute.maxbuffer`, unless the host allows more. A longer one closes its connection.
pub const REQUEST_BYTES_MAX: usize = (1 << 20) - 1;
/// Longest handshake in bytes.
pub(crate) const HANDSHAKE_BYTES_MAX: usize = 1024;
/// Default of [`Config::connections_max`](crate::Config::connections_max).
pub(crate) const CONNECTIONS_MAX_DEFAULT: usize = 10_000;

/// Most unanswered requests of one connection. Beyond it, the connection is not read.
pub const QUEUED_MAX: usize = 1024;
/// Likewise their bytes.
pub const QUEUED_BYTES_MAX: usize = 8 << 20;
/// Most requests of one connection that are with the leader. Further ones wait.
pub const FORWARDED_MAX: usize = 256;
/// Likewise their bytes.
pub(crate) const FORWARDED_BYTES_MAX: usize = 2 << 20;

/// With so many unsent bytes, a connection's requests wait until the client reads.
pub(crate) const OUTPUT_PAUSE_BYTES: usize = 8 << 20;
/// Events, and reads between two writes, cannot wait. With so many unsent bytes they close the connection.
pub const OUTPUT_BYTES_MAX: usize = 64 << 20;
/// Once the reply to a multiRead has so many bytes, its remaining items fail.
pub const MULTI_READ_BYTES_MAX: usize = 32 << 20;
/// Most bytes of requests and replies of all connections. Beyond it, the connection with the most is closed.
pub(crate) const BUFFERED_BYTES_MAX: usize = 512 << 20;

/// Most paths that one connection watches.
pub const WATCHES_MAX: usize = 250_000;
/// Most bytes of those paths.
pub const WATCH_BYTES_MAX: usize = 32 << 20;
/// Most watched paths, summed over all connections.
pub(crate) const ALL_WATCHES_MAX: usize = 2_000_000;
/// Most bytes of those paths.
pub(crate) const ALL_WATCH_BYTES_MAX: usize = 256 << 20;

/// Most identities of one connection. Authentication fails beyond it.
pub const IDENTITIES_MAX: usize = 32;
/// Longest identity in bytes.
pub(crate) const IDENTITY_BYTES_MAX: usize = 1024;

/// Milliseconds in which a new connection must send its handshake.
pub const HANDSHAKE_TIMEOUT_MS: u64 = 10_000;
/// Milliseconds in which a client must read the last replies of a connection that is being closed.
pub const CLOSE_TIMEOUT_MS: u64 = 5_000;
/// Milliseconds after which a request that the leader has not answered closes its connection.
pub const RECEIPT_TIMEOUT_MS: u64 = 60_000;
/// Milliseconds between two checks of these timeouts, and between two reports of active sessions to the leader.
pub const TICK_MS: u64 = 250;
