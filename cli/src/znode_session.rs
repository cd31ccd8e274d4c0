//! The session that `zabfs znode`, `zabfs zookeeper` and `zabfs config` work in, and bulk changes through it.

use crate::client_arguments::ClientOf;
use crate::runtime;
use anyhow::Context as _;
use fs_client::meta::znodes::{CreateOptions, ZnodeFailure, Znodes};
use fs_client::mount;
use protocol::identity::Identity;
use protocol::transport::Endpoint;
use protocol::znode::{Error, Op};

/// Most znodes that are read at once or changed in one transaction.
pub(crate) const BATCH_MAX: usize = 256;
/// A transaction takes no further znode beyond this size.
const BATCH_BYTES: usize = 512 << 10;
/// The error of a command that a signal ended.
pub(crate) const INTERRUPTED: &str = "interrupted by a signal";

/// Runs `body` in a new session, and closes that whatever the result.
pub(crate) fn with_session<T>(
    client: ClientOf,
    body: impl AsyncFnOnce(&Znodes, &Endpoint) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let identity = Identity::load(&client.identity)
        .with_context(|| format!("cannot use the certificate in {}", client.identity.display()))?;
    runtime::block_on_local(async {
        let endpoint = mount::bind(&client.metadata, identity)?.with_resolver(client.resolver);
        let znodes =
            Znodes::connect_as(endpoint.clone(), client.metadata, &crate::help::session_name()).await?;
        let result = body(&znodes, &endpoint).await;
        znodes.close().await;
        endpoint.close("the command has ended");
        result
    })
}

/// `None` if SIGINT, SIGTERM or SIGHUP comes first.
pub(crate) async fn until_signal<T>(work: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        () = runtime::termination() => None,
        done = work => Some(done),
    }
}

/// Turns "no such znode" into `None`.
pub(crate) fn if_present<T>(result: Result<T, ZnodeFailure>) -> Result<Option<T>, ZnodeFailure> {
    match result {
        Err(failure) if failure.refusal() == Some(Error::NoNode) => Ok(None),
        result => result.map(Some),
    }
}

/// Creates the missing ancestors of `path`, empty and open to everyone.
pub(crate) async fn create_parents(znodes: &Znodes, path: &str) -> Result<(), ZnodeFailure> {
    for (end, _) in path.match_indices('/').skip(1) {
        match znodes.create(&path[..end], Some(bytes::Bytes::new()), CreateOptions::default()).await {
            Err(failure) if failure.refusal() != Some(Error::NodeExists) => return Err(failure),
            _ => {}
        }
    }
    Ok(())
}

/// Applies `ops` in order, in few transactions. Returns the position and error of each one that was refused; all others
/// took effect.
pub(crate) async fn apply_each(znodes: &Znodes, ops: &[Op]) -> Result<Vec<(usize, Error)>, ZnodeFailure> {
    let (mut refused, mut start, mut most) = (Vec::new(), 0, BATCH_MAX);
    while start < ops.len() {
        let count = batch_length(&ops[start..], most);
        match znodes.multi(&ops[start..start + count]).await {
            Ok(_) => (start, most) = (start + count, BATCH_MAX),
            Err(ZnodeFailure::Refused { error: Error::TooLarge, .. }) if count > 1 => most = count / 2,
            // Those before the culprit go first, by themselves.
            Err(ZnodeFailure::Refused { index, .. }) if (1..count).contains(&index) => most = index,
            Err(ZnodeFailure::Refused { error, .. })
                if !matches!(error, Error::NoSpace | Error::NotExported) =>
            {
                refused.push((start, error));
                (start, most) = (start + 1, BATCH_MAX);
            }
            Err(failure) => return Err(failure),
        }
    }
    Ok(refused)
}

/// How many of `ops` go into the next transaction: at least one.
fn batch_length(ops: &[Op], most: usize) -> usize {
    let mut bytes = 0;
    let fitting = ops.iter().take(most).take_while(|op| {
        bytes += postcard::serialized_size(op).unwrap_or(BATCH_BYTES);
        bytes <= BATCH_BYTES
    });
    fitting.count().max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_is_limited_by_count_and_size_but_never_empty() {
        let ops = |bytes| vec![CreateOptions::default().op("/a", Some(vec![0; bytes].into())); 300];
        assert_eq!(batch_length(&ops(10), BATCH_MAX), BATCH_MAX);
        assert_eq!(batch_length(&ops(200 << 10), BATCH_MAX), 2);
        assert_eq!(batch_length(&ops(1 << 20), BATCH_MAX), 1);
    }
}
