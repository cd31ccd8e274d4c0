//! Keeps connections in step with a changing `ca.pem`.
//!
//! A connection ends when its peer's authority is dropped. One with a metadata server also carries each side's [`TrustState`], at its
//! beginning and after each change, as one unidirectional stream. The opening side speaks first, since only it knows the other's version.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::Closer;
use crate::identity::{Identity, Role, TrustState, issuer_of};
use crate::transport::close_code;
use crate::transport::endpoint::peer_chain;

/// How often an identity directory is read.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
const MESSAGE_BYTES_MAX: usize = 64;

/// The last state that a peer has told.
pub(super) type Told = watch::Sender<Option<TrustState>>;

/// The part that all connections of an endpoint share.
pub(in crate::transport) struct TrustWatch {
    identity: Arc<Identity>,
    /// The furthest state of any metadata server.
    pub(in crate::transport) heard: watch::Sender<TrustState>,
}

impl TrustWatch {
    pub(in crate::transport) fn new(identity: Arc<Identity>) -> Self {
        Self { identity, heard: watch::Sender::default() }
    }

    /// Never ends.
    pub(in crate::transport) async fn follow_files(self: Arc<Self>) {
        loop {
            tokio::time::sleep(RELOAD_INTERVAL).await;
            // The directory may be on a data server's disk, which may hang.
            let identity = self.identity.clone();
            _ = tokio::task::spawn_blocking(move || identity.follow_files()).await;
        }
    }

    /// Serves one connection.
    pub(super) async fn serve(self: Arc<Self>, closer: Closer, peer: Role, speaks_first: bool, told: Told) {
        let exchange = async {
            if peer == Role::Metadata || self.identity.me().role == Role::Metadata {
                tokio::join!(
                    self.tell(&closer.quic, speaks_first, &told),
                    self.listen(&closer.quic, peer, &told)
                );
            }
        };
        tokio::join!(exchange, self.close_when_distrusted(&closer));
    }

    async fn tell(&self, quic: &quinn::Connection, speaks_first: bool, told: &Told) -> Option<()> {
        if !speaks_first {
            told.subscribe().wait_for(Option::is_some).await.ok()?;
        }
        let mut changes = self.identity.trust_changes();
        loop {
            let mut stream = quic.open_uni().await.ok()?;
            let message = postcard::to_vec(&*changes.borrow_and_update()).ok()?;
            stream.write_all(&message).await.ok()?;
            drop(stream);
            changes.changed().await.ok()?;
        }
    }

    async fn listen(&self, quic: &quinn::Connection, peer: Role, told: &Told) -> Option<()> {
        loop {
            let message = quic.accept_uni().await.ok()?.read_to_end(MESSAGE_BYTES_MAX).await.ok()?;
            let state: TrustState = postcard::from_bytes(&message).ok()?;
            told.send_replace(Some(state));
            self.heard.send_if_modified(|heard| {
                let is_news =
                    peer == Role::Metadata && (state.newest, state.oldest) > (heard.newest, heard.oldest);
                if is_news {
                    *heard = state;
                }
                is_news
            });
        }
    }

    async fn close_when_distrusted(&self, closer: &Closer) -> Option<()> {
        let (mut changes, chain) = (self.identity.trust_changes(), peer_chain(&closer.quic).ok()?);
        // The file may have changed during the handshake. A certificate that came alone was signed by the authority that it names.
        let issuer = issuer_of(&chain[0]).ok()?;
        loop {
            let trust = self.identity.trust();
            let is_trusted =
                if chain.len() == 1 { trust.fingerprint(issuer).is_some() } else { trust.has_signed(&chain) };
            if !is_trusted {
                closer.close(close_code::DONE, "the authority of this connection has been replaced");
                return None;
            }
            changes.changed().await.ok()?;
        }
    }
}
