//! Coordination without a mount: `zabfs lock`, `elect`, `locks`, `queue`, `watch` and `txn`. And `zabfs inotify`, which needs one.

pub(crate) mod child;
mod inotify;
mod list;
mod lock;
mod queue;
mod script;
mod txn;
mod watch;

pub(crate) use inotify::InotifyCommand;
pub(crate) use list::LocksCommand;
pub(crate) use lock::{ElectCommand, LockCommand};
pub(crate) use queue::QueueCommand;
pub(crate) use txn::TxnCommand;
pub(crate) use watch::WatchCommand;

use crate::client_arguments::ClientArguments;
use crate::znode_session::with_session;
use clap::builder::{OsStringValueParser, TypedValueParser};
use fs_client::meta::MetaClient;
use protocol::EntryName;
use protocol::coordination::watch::{PATH_BYTES_MAX, normalize};
use std::rc::Rc;

/// An absolute path in the file system, without `.` and `..`.
#[derive(Clone, Debug)]
struct TreePath(Vec<u8>);

/// Runs `body` in a new session.
fn in_session<T>(
    client: &ClientArguments,
    body: impl AsyncFnOnce(&Rc<MetaClient>) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    with_session(client.resolve(&["client", "admin"])?, async |znodes, _| body(znodes.session()).await)
}

fn tree_path(text: &[u8]) -> Result<TreePath, String> {
    normalize(text).map(TreePath).ok_or_else(|| {
        format!("a path starts with '/' at the root of the file system, and has no '..' and at most {PATH_BYTES_MAX} bytes")
    })
}

fn path_parser() -> impl TypedValueParser<Value = TreePath> {
    OsStringValueParser::new().try_map(|text| tree_path(text.as_encoded_bytes()))
}

fn name_parser() -> impl TypedValueParser<Value = EntryName> {
    OsStringValueParser::new().try_map(|text| EntryName::new(text.into_encoded_bytes()))
}

/// JSON has no strings of other bytes than UTF-8.
pub(crate) fn hex_unless_utf8(name: &[u8]) -> Option<String> {
    std::str::from_utf8(name).is_err().then(|| hex_simd::encode_to_string(name, hex_simd::AsciiCase::Lower))
}
