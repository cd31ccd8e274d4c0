//! Messages that answer no request.

use super::connections::Client;
use super::{ClientId, Replica};
use crate::state::Disk;
use protocol::call::Notice;
use protocol::data::DataRequest;
use protocol::data_call::{DataCall, Versioning};
use protocol::meta::Push;
use protocol::{DataServerId, channel_kind};
use std::net::SocketAddr;

/// Whom to ask what.
pub(crate) type Requests = Vec<(DataServerId, SocketAddr, DataRequest)>;

/// As [`Requests`], of the extensible protocol.
pub(crate) type Calls = Vec<(DataServerId, SocketAddr, DataCall)>;

/// Calls to data servers about one inode's objects. All of them have to succeed.
#[derive(Clone, Debug, PartialEq)]
pub struct DataCalls {
    /// To be handed back.
    pub number: u64,
    /// Whom to ask what. The answers are handed back in the same order.
    pub calls: Vec<(DataServerId, SocketAddr, DataCall)>,
}

pub(crate) fn refined(requests: Requests, versioning: Option<&Versioning>) -> Calls {
    let call = |request| DataCall { request, form: channel_kind::DATA, versioning: versioning.cloned() };
    requests.into_iter().map(|(server, address, request)| (server, address, call(request))).collect()
}

/// A data server did not do what it was asked.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TrimFailed {
    /// It did not answer at all, so nothing else waits for it in this pass.
    #[error("data server {0} does not answer: {1}")]
    Silent(DataServerId, String),
    /// It answered with an error.
    #[error("data server {0}: {1}")]
    Refused(DataServerId, protocol::data::DataError),
    /// Its answer makes no sense.
    #[error("{0}")]
    Unexpected(String),
}

/// The driver gets each as the action of the same name.
pub(crate) enum Message {
    Push { client: ClientId, push: Push },
    Notice { client: ClientId, notice: Notice },
    Close { client: ClientId, why: &'static str },
    AskDataServers(DataCalls),
    Fatal(String),
}

impl<D: Disk + ?Sized> Replica<D> {
    pub(crate) fn send(&mut self, message: Message) {
        self.outbox.push_back(message);
    }

    pub(crate) fn poll_message(&mut self) -> Option<Message> {
        self.outbox.pop_front()
    }

    /// A connection that makes calls gets the push as a notice.
    pub(crate) fn push(&mut self, client: ClientId, push: Push) {
        self.send(match self.clients.get(&client) {
            Some(Client { makes_calls: true, .. }) => Message::Notice { client, notice: Notice::Meta(push) },
            _ => Message::Push { client, push },
        });
    }

    /// Returns the number that their result will have.
    pub(crate) fn ask_data_servers(&mut self, calls: Calls) -> u64 {
        self.data_calls += 1;
        self.send(Message::AskDataServers(DataCalls { number: self.data_calls, calls }));
        self.data_calls
    }
}
