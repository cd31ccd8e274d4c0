//! Who the metadata servers are, and changes of that.

use crate::cluster::{Context, Flow, Step};
use crate::replica::{Next, settle};
use protocol::MetadataServerId;
use protocol::meta::{
    MetaError, MetaReply, MetadataChange, MetadataChangeRefused, MetadataMember, MetadataServers,
};
use std::net::SocketAddr;
use zab::{ChangeError, MembershipChange, PeerId, Role};

/// Everybody with the addresses of the membership; where it has none, those that this server was told at its
/// start.
pub(crate) fn metadata_members(cx: &Context<'_>) -> MetadataServers {
    let (membership, settled) = cx.quorum.membership();
    let mut ids: Vec<PeerId> = membership.members().collect();
    ids.sort_unstable();
    let member = |id: PeerId| {
        let known = membership.addresses.get(&id).and_then(|address| address.parse().ok());
        let told = || cx.replica.config.voters.get(&MetadataServerId(id.0)).copied();
        MetadataMember {
            id: MetadataServerId(id.0),
            address: known.or_else(told),
            votes: membership.voters.contains_key(&id),
        }
    };
    let members = ids.into_iter().map(member).collect();
    MetadataServers { version: membership.version, members, settled, refused: None }
}

/// The leader to ask instead, as far as it is known.
pub(crate) fn not_leader(cx: &Context<'_>) -> MetaError {
    let leader = match cx.replica.role {
        Role::Following { leader } | Role::Observing { leader } => {
            let id = MetadataServerId(leader.0);
            metadata_address(cx, id).map(|address| (id, address))
        }
        _ => None,
    };
    MetaError::NotLeader { leader }
}

fn metadata_address(cx: &Context<'_>, id: MetadataServerId) -> Option<SocketAddr> {
    metadata_members(cx).members.into_iter().find(|member| member.id == id)?.address
}

/// Proposes a change. It is answered when it is committed and applied here; when it is *settled*, the asker finds
/// out by asking for the members.
pub(crate) fn change_metadata_servers(cx: &mut Context<'_>, change: MetadataChange) -> Flow {
    let change = match change {
        MetadataChange::Add { id, address } => {
            MembershipChange::Add { id: PeerId(id.0), address: address.to_string() }
        }
        MetadataChange::Promote { id } => MembershipChange::Promote { id: PeerId(id.0) },
        MetadataChange::Remove { id } => MembershipChange::Remove { id: PeerId(id.0) },
        MetadataChange::Replace { id, address } => {
            let address = address.map(|address| address.to_string());
            MembershipChange::Replace { id: PeerId(id.0), address }
        }
    };
    match cx.quorum.change_membership(&change) {
        Ok(zxid) => {
            tracing::info!("An administrator changes the metadata servers: {change:?}.");
            cx.replica.last_proposed = zxid;
            let members = metadata_members(cx);
            settle(Step::Say(Ok(MetaReply::MetadataServers(members))))
        }
        Err(ChangeError::NotLeading) => Err(not_leader(cx)),
        Err(error) => {
            let passing = matches!(
                error,
                ChangeError::InProgress
                    | ChangeError::Overloaded
                    | ChangeError::Absent(_)
                    | ChangeError::Behind { .. }
                    | ChangeError::CannotVote(_)
            );
            let refused = Some(MetadataChangeRefused { why: error.to_string(), passing });
            let members = MetadataServers { refused, ..metadata_members(cx) };
            Ok(Next::Reply(MetaReply::MetadataServers(members)))
        }
    }
}
