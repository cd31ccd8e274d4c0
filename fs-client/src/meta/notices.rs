//! What metadata servers send without being asked.

use std::net::SocketAddr;
use std::rc::Rc;

use protocol::call::{Notice, Request};
use protocol::map::{MapDelta, MapGap};
use protocol::meta::{MetaReply, MetaRequest, Push};

use super::link::SessionLink;
use super::{MetaClient, MetaEvent};

impl MetaClient {
    /// The server at `address` sent something without being asked.
    pub(super) fn noticed(self: &Rc<Self>, address: SocketAddr, notice: Notice) {
        self.counts.notice(&notice);
        if let Notice::ReturnWriteBehind(_) | Notice::Meta(Push::RecallHold(_) | Push::Settle(_)) = notice {
            self.data_progress.note_recall();
        }
        let is_attached = self.leader_address() == Some(address);
        match notice {
            Notice::Meta(push) => self.pushed(push),
            Notice::Recall(recall) if is_attached => self.recall(recall),
            Notice::Retry(ticket) if is_attached => self.queue.wake(ticket),
            Notice::ReturnWriteBehind(inode) if is_attached => self.return_write_behind(inode),
            Notice::Leading if !is_attached => self.new_leader.notify_waiters(),
            Notice::MapChange(change) => {
                let delta = change.to_delta(&self.map.current());
                self.follow_map(delta);
            }
            Notice::ZnodeEvents => self.znode_notices.send_replace(()),
            Notice::Coordination(topic) => self.listeners.notice(topic),
            _ => {}
        }
    }

    fn pushed(self: &Rc<Self>, push: Push) {
        match push {
            Push::LockGranted { resource, waiter, token, fence } => {
                self.note_fence(fence);
                self.waits.borrow_mut().granted((resource, waiter), token);
            }
            Push::RecallHold(inode) => self.tell(MetaEvent::RecallHold(inode)),
            Push::Settle(inode) => self.tell(MetaEvent::Settle(inode)),
            Push::ReturnLocks(resource) => {
                self.listeners.lock_questions.send_replace(());
                self.tell(MetaEvent::ReturnLocks(resource));
            }
            Push::Map(delta) => self.follow_map(Ok(delta)),
            Push::SessionExpired => self.lose_session("the metadata cluster says that it expired"),
        }
    }

    fn follow_map(self: &Rc<Self>, delta: Result<MapDelta, MapGap>) {
        if let Err(gap) = delta.and_then(|delta| self.map.apply(delta)) {
            tracing::debug!(%gap, "asking for the whole map");
            let client = self.clone();
            tokio::task::spawn_local(async move { client.fetch_map().await });
        }
    }

    /// A link is newly attached.
    pub(super) async fn subscribe(self: Rc<Self>, link: Rc<SessionLink>) {
        let prefer = async {
            // Either form of a change will do.
            let _ = link.call(&Request::PreferMapChanges.into()).await;
        };
        tokio::join!(biased; prefer, self.fetch_map());
    }

    /// Subscribes to the map and fetches it if there is a newer one.
    async fn fetch_map(&self) {
        match self.ask(MetaRequest::SubscribeMap { known: self.map.epoch() }).await {
            Ok(MetaReply::Map(map)) => self.map.replace(map),
            Ok(_) => {}
            Err(error) => tracing::warn!(%error, "the metadata server does not give the cluster map"),
        }
    }
}
