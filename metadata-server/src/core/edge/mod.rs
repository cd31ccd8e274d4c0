//! Where released messages end. Behind the edge, a change has one form, whichever message it came in.
//!
//! | module | job |
//! |---|---|
//! | `rights` | the first stage of every request |
//! | `requests`, `calls` | the feature and the metrics label of each plain request, and of each call |
//! | this one | which requests are never held; what leaves, in the form that its receiver understands |

pub(super) mod calls;
pub(super) mod requests;
mod rights;

use super::Action;
use crate::replica::{AnyReplica, ClientId, Message};
use crate::tree::guard;
use protocol::call::{Call, Reply, Request, Response};
use protocol::lease::WriteMode;
use protocol::meta::MetaRequest;

/// Whether it is cheap, keeps a session alive or finds the leader, and changes nothing that a preparation reads.
pub(super) fn is_urgent(call: &Call) -> bool {
    match &call.request {
        Request::Meta(request) => matches!(
            request,
            MetaRequest::Heartbeat { .. } | MetaRequest::DataHeartbeat(_) | MetaRequest::MetadataServers
        ),
        request => matches!(
            request,
            Request::Renew { .. } | Request::RenewPrimaryLease | Request::Report(_) | Request::History(_)
        ),
    }
}

/// The reply as the client gets it.
pub(super) fn outgoing(replica: &mut AnyReplica<'_>, client: ClientId, reply: Reply) -> Response {
    let reply = match reply {
        Reply::LeasedWithStamp(grant, update, stamp) if stamp == 0 || grant.mode == WriteMode::None => {
            Reply::Leased(grant, update)
        }
        reply => reply,
    };
    guard::with_tickets(replica, client, reply)
}

pub(super) fn action_of<T>(message: Message) -> Action<T> {
    match message {
        Message::Push { client, push } => Action::Push { client, push },
        Message::Notice { client, notice } => Action::Notice { client, notice },
        Message::Close { client, why } => Action::Close { client, why },
        Message::AskDataServers(calls) => Action::AskDataServers(calls),
        Message::Fatal(why) => Action::Fatal(why),
    }
}
