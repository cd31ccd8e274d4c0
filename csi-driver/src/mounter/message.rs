//! What the node plugin asks of the mounter: one line of JSON each way, on a connection of its own.
//!
//! A mounter runs until its last mount has ended, so it can be releases older than the plugin. Only add to these types.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::{Path, PathBuf};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;

const LINE_BYTES_MAX: u64 = 64 << 10;

/// Both may be repeated.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Request {
    /// Sees to it that a `zabfs mount` with these arguments serves the mountpoint.
    Mount { mountpoint: PathBuf, arguments: Vec<String> },
    /// Ends the mount. The answer comes when its process has ended.
    Unmount { mountpoint: PathBuf },
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Reply {
    Done,
    /// Why there is no mount, or what the mount said as it ended without success.
    Failed(String),
}

pub(crate) async fn ask(socket: &Path, request: &Request) -> io::Result<Reply> {
    let mut stream = UnixStream::connect(socket).await?;
    send(&mut stream, request).await?;
    receive(&mut stream).await
}

pub(super) async fn send(stream: &mut UnixStream, message: &impl Serialize) -> io::Result<()> {
    stream.write_all((serde_json::to_string(message)? + "\n").as_bytes()).await
}

pub(super) async fn receive<T: DeserializeOwned>(stream: &mut UnixStream) -> io::Result<T> {
    let mut line = String::new();
    if BufReader::new(stream.take(LINE_BYTES_MAX)).read_line(&mut line).await? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(serde_json::from_str(&line)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_keep_their_encoding() {
        let requests = [
            Request::Mount { mountpoint: "/m".into(), arguments: vec!["-oro".into()] },
            Request::Unmount { mountpoint: "/m".into() },
        ];
        assert_eq!(
            serde_json::to_string(&(requests, Reply::Done, Reply::Failed("why".into()))).unwrap(),
            r#"[[{"mount":{"mountpoint":"/m","arguments":["-oro"]}},{"unmount":{"mountpoint":"/m"}}],"done",{"failed":"why"}]"#
        );
    }
}
