//! Data access tickets for the layouts in a reply.

use super::{READ, WRITE};
use crate::replica::{AnyReplica, ClientId};
use crate::tree::files::access_acl;
use protocol::FileView;
use protocol::call::{Reply, Response};
use protocol::terms::Terms;

/// Whoever is shown where a file's bytes are may ask data servers for them.
pub(crate) fn with_tickets(replica: &mut AnyReplica<'_>, client: ClientId, mut reply: Reply) -> Response {
    let Some((holder, session)) =
        replica.clients.get(&client).map(|client| (client.peer.fingerprint, client.session))
    else {
        return Ok(reply);
    };
    let scope = replica.scope(client);
    let lacks = |replica: &AnyReplica<'_>, view: &FileView, wanted| {
        scope.as_ref().is_some_and(|scope| {
            let acl =
                scope.needs_acl(&view.attr).then(|| access_acl(&replica.machine.committed(), &view.attr));
            !acl.unwrap_or(Ok(None)).is_ok_and(|acl| scope.permits_with(&view.attr, acl.as_ref(), wanted))
        })
    };
    if let Reply::Fetched(fetched) = &mut reply {
        // A page of entries may have views of files that only root may read.
        fetched.items.iter_mut().for_each(|item| drop(item.view.take_if(|view| lacks(replica, view, READ))));
    }
    if let Reply::BatchedWithTerms(_, Terms { staging, .. })
    | Reply::BatchedWithTail(_, Terms { staging, .. }, _) = &mut reply
    {
        let key = replica.ticket_key()?;
        staging.take_if(|_| key.is_none());
        for ((inode, ticket), key) in
            staging.iter_mut().flat_map(|staging| &mut staging.tickets).zip(key.iter().cycle())
        {
            *ticket = match scope {
                Some(_) => key.limited_ticket(&holder, *inode, session),
                None => key.ticket(&holder, *inode),
            };
        }
    }
    let views: Vec<&mut FileView> = match &mut reply {
        Reply::Meta(reply) | Reply::Changed(reply, _) => reply.view_mut().into_iter().collect(),
        Reply::Leased(grant, _) | Reply::LeasedWithStamp(grant, ..) => grant.view.iter_mut().collect(),
        Reply::Fetched(fetched) => {
            fetched.items.iter_mut().filter_map(|item| item.view.as_deref_mut()).collect()
        }
        _ => Vec::new(),
    };
    if !views.is_empty()
        && replica.ticket_key()?.is_some()
        && let Some(key) = replica.loaded_ticket_key()
    {
        for view in views {
            let (inode, writer) = (view.attr.inode, session.filter(|_| !lacks(replica, view, WRITE)));
            view.ticket = match scope {
                Some(_) => key.limited_ticket(&holder, inode, writer),
                None => key.ticket(&holder, inode),
            };
        }
    }
    Ok(reply)
}
