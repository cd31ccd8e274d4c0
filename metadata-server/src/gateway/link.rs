//! The channel on which a follower or observer forwards its clients' requests to the leader.
//!
//! It shares the connection of Zab's messages. A frame has an empty header, and a [`Batch`] in postcard as its payload.
//! The leader sends back the tags of the renewals that it confirms, as headers. It ends the channel to refuse a batch.

use crate::node::Node;
use crate::quorum::Quorum;
use protocol::transport::{Channel, FrameSender};
use protocol::znode::forward::{Batch, Tag};
use protocol::{MetadataServerId, channel_kind};
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::Notify;
use zab::PeerId;

/// Between two attempts to open the channel.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Keeps a channel to `leader` open and sends on it, until the task is aborted.
pub(super) async fn send_batches(
    node: Rc<RefCell<Node>>,
    quorum: Quorum,
    leader: PeerId,
    epoch: u64,
    work: Rc<Notify>,
) {
    let set_linked =
        |epoch| node.borrow_mut().with_gateway(|gateway, host, now| gateway.set_linked(epoch, host, now));
    // A leader that predates this channel would close the whole connection. There is none once a directory is exported.
    while node.borrow_mut().with_gateway(|_, host, _| host.is_exported()) != Some(true) {
        work.notified().await;
    }
    loop {
        if let Some(connection) = quorum.connection(leader)
            && let Ok(channel) = connection.open_channel(channel_kind::FORWARD).await
        {
            let (sender, mut receiver) = channel.split();
            set_linked(Some(epoch));
            tokio::select! {
                biased;
                () = pump(&node, sender, &work) => {}
                () = async {
                    while let Ok(Some((tag, _))) = receiver.recv::<Tag>().await {
                        node.borrow_mut().with_gateway(|gateway, _, now| gateway.server.handle_renewed(tag, now));
                    }
                } => {}
            }
            set_linked(None);
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Returns when the channel is lost.
async fn pump(node: &RefCell<Node>, mut sender: FrameSender, work: &Notify) {
    loop {
        let batch = node.borrow_mut().gateway.as_mut().and_then(|gateway| gateway.server.poll_batch());
        let Some(batch) = batch else {
            work.notified().await;
            continue;
        };
        let payload = postcard::to_vec(&batch).expect("a batch is made of types that always encode");
        if sender.send(&(), payload.into()).await.is_err() {
            return;
        }
    }
}

/// Serves a channel that another metadata server opened.
pub(crate) async fn receive_batches(node: Rc<RefCell<Node>>, channel: Channel) {
    let from = MetadataServerId(channel.connection().peer().id);
    let (mut sender, mut receiver) = channel.split();
    while let Ok(Some(((), payload))) = receiver.recv::<()>().await {
        let Ok(batch) = postcard::from_bytes_exact::<Batch>(&payload) else {
            return receiver
                .connection()
                .close_malformed("it forwarded a malformed batch of ZooKeeper requests");
        };
        let Some(renewal) = node.borrow_mut().forwarded(from, batch) else { return };
        if let Some(tag) = renewal
            && sender.send(&tag, bytes::Bytes::new()).await.is_err()
        {
            return;
        }
    }
}
