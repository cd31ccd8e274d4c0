//! Commands that name a place in the tree by its path: `zabfs quota` and `zabfs trash`.

pub(crate) mod path;
mod quota;
mod removal;
mod restore;
mod trash;

pub(crate) use quota::QuotaCommand;
pub(crate) use trash::TrashCommand;

use crate::client_arguments::ClientArguments;
use crate::znode_session::{INTERRUPTED, until_signal, with_session};
use anyhow::Context as _;
use fs_client::meta::MetaClient;
use serde_json::Value;

/// Runs `body` in a new session, until it ends or a signal comes.
fn in_session<T>(
    client: &ClientArguments,
    body: impl AsyncFnOnce(&MetaClient) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    with_session(client.resolve(&["admin", "client"])?, async |znodes, _| {
        until_signal(body(znodes.session())).await.context(INTERRUPTED)?
    })
}

/// Adds `path` to a JSON object, and `path_hex` if it is not UTF-8.
pub(crate) fn with_path(mut object: Value, path: Option<&[u8]>) -> Value {
    object["path"] = path.map(String::from_utf8_lossy).into();
    if let Some(hex) = path.and_then(crate::coordination_command::hex_unless_utf8) {
        object["path_hex"] = hex.into();
    }
    object
}

/// The path from the root of the file system of a directory that exists.
pub(crate) fn directory_in_tree(client: &ClientArguments, given: &std::path::Path) -> anyhow::Result<String> {
    let (path, _) = in_session(client, async |meta| path::directory(meta, given).await)?;
    String::from_utf8(path).context("its path is not UTF-8")
}
