//! A client uses no leader that lacks metadata which the client has seen ([`protocol::history`]).

use super::MetaClient;
use super::link::SessionLink;
use protocol::call::{Reply, Request};
use protocol::history::FILE;
use protocol::meta::MetaError;

/// Shows the server the newest mark, and remembers its own if it is an acceptable leader. The outer error is a lost link.
pub(super) async fn compare(
    client: &MetaClient,
    link: &SessionLink,
) -> Result<Result<(), MetaError>, String> {
    let Some(memory) = client.network.history() else {
        return Ok(Ok(()));
    };
    let standing =
        match link.call(&Request::History(memory.get()).into()).await.map_err(|error| error.to_string())? {
            Ok(Reply::History(standing)) => standing,
            other => return Ok(other.map(drop)),
        };
    let Some(why) = standing.objection else {
        memory.note(standing.mark);
        return Ok(Ok(()));
    };
    let error = MetaError::Refused(format!(
        "{why}. A client forgets what it has seen with the file '{FILE}' beside its certificate"
    ));
    if client.state.borrow().problems.get(&link.address) != Some(&error.to_string()) {
        tracing::error!("{why}");
    }
    Ok(Err(error))
}
