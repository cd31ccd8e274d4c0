//! Asking every metadata server where it stands.

use super::plan::Running;
use crate::admin::Admin;
use crate::client_arguments::ClientArguments;
use crate::machine::{Server, history};
use fs_client::meta::status::ask_leader;
use futures_util::future::join_all;
use protocol::history::Mark;
use protocol::meta::{MetaReply, MetaRequest};
use protocol::transport::Rejection;
use std::collections::BTreeSet;
use std::time::Duration;

/// For a metadata server that may be gone.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// Also returns the newest mark that a leader knows of.
pub(super) async fn run(client: &ClientArguments, own: Option<&Server>) -> anyhow::Result<(Running, Mark)> {
    let admin = Admin::new(client)?;
    let addresses: BTreeSet<_> =
        admin.metadata_addresses().iter().copied().chain(own.map(|own| own.listen)).collect();
    let ask =
        async |address| match ask_leader(&admin.endpoint, &[address], &MetaRequest::Status, PROBE_TIMEOUT)
            .await
        {
            Ok(MetaReply::Status(status)) => Some((
                status,
                history::compare(&admin.endpoint, address, admin.endpoint.identity().history().get())
                    .await
                    .unwrap_or_default(),
            )),
            _ => None,
        };
    let (mut running, mut newest) = (Running::default(), Mark::default());
    for (status, standing) in join_all(addresses.into_iter().map(ask)).await.into_iter().flatten() {
        running.servers.push((status.answered_by.0, status.revision.0));
        running.works |= status.leader == Some(status.answered_by) && standing.objection.is_none();
        running.is_outdated |= standing.objection.is_some();
        running.leaderless.extend(status.leader.is_none().then_some(status.answered_by.0));
        running.is_disputed |= standing.is_disputed;
        newest = newest.max(standing.newest);
    }
    running.has_revoked = matches!(admin.endpoint.take_rejection(), Some(Rejection::Revoked { .. }));
    Ok((running, newest))
}
