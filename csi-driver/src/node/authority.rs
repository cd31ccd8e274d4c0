//! Removes `:authority` from the requests on a connection.
//!
//! On a Unix socket, gRPC clients put the socket's path there, and so does kubelet when it registers a plugin. The HTTP/2
//! server refuses such a request before any handler sees it.

use loona_hpack::{Decoder, Encoder};
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, DuplexStream};
use tokio::net::UnixStream;

const PREFACE_BYTES: usize = 24;
/// The largest frame that the server accepts. It also limits a request's headers.
const FRAME_BYTES_MAX: usize = 16 << 10;
/// The size of HPACK's table that the server announces.
const TABLE_BYTES_MAX: usize = 4096;

const HEADERS: u8 = 1;
const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 0x01;
const END_HEADERS: u8 = 0x04;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;

struct Frame {
    kind: u8,
    flags: u8,
    stream: u32,
    payload: Vec<u8>,
}

fn malformed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "an HTTP/2 frame is malformed or too long")
}

/// The server's end of the connection.
pub(super) fn strip(connection: UnixStream) -> DuplexStream {
    let (server, relay) = tokio::io::duplex(FRAME_BYTES_MAX);
    tokio::spawn(async move {
        let ((from_client, mut to_client), (mut from_server, to_server)) =
            (connection.into_split(), tokio::io::split(relay));
        let ended = tokio::select! {
            ended = rewrite(from_client, to_server) => ended,
            ended = tokio::io::copy(&mut from_server, &mut to_client) => ended.map(drop),
        };
        tracing::debug!(?ended, "a connection has ended");
    });
    server
}

async fn rewrite(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
    let (mut decoder, mut encoder, mut preface) = (Decoder::new(), Encoder::new(), [0; PREFACE_BYTES]);
    decoder.set_max_allowed_table_size(TABLE_BYTES_MAX);
    from.read_exact(&mut preface).await?;
    to.write_all(&preface).await?;
    loop {
        let mut frame = read_frame(&mut from).await?;
        if frame.kind == HEADERS {
            let block = read_block(&mut from, &frame).await?;
            let headers = decoder.decode(&block).map_err(|_| malformed())?;
            let kept = headers.iter().filter(|(name, _)| name != b":authority");
            frame.payload = encoder.encode(kept.map(|(name, value)| (&name[..], &value[..])));
            frame.flags = frame.flags & END_STREAM | END_HEADERS;
        }
        if frame.payload.len() > FRAME_BYTES_MAX {
            return Err(malformed());
        }
        to.write_u32((frame.payload.len() as u32) << 8 | u32::from(frame.kind)).await?;
        to.write_all(&[&[frame.flags][..], &frame.stream.to_be_bytes(), &frame.payload].concat()).await?;
    }
}

async fn read_frame(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Frame> {
    let (first, flags, stream) = (from.read_u32().await?, from.read_u8().await?, from.read_u32().await?);
    let length =
        Some(first as usize >> 8).filter(|length| *length <= FRAME_BYTES_MAX).ok_or_else(malformed)?;
    let mut payload = vec![0; length];
    from.read_exact(&mut payload).await?;
    Ok(Frame { kind: first as u8, flags, stream, payload })
}

/// The encoded headers of a HEADERS frame and its continuations, without padding and priority.
async fn read_block(from: &mut (impl AsyncRead + Unpin), first: &Frame) -> io::Result<Vec<u8>> {
    let (mut start, mut end) = (0, first.payload.len());
    if first.flags & PADDED != 0 {
        let padding = *first.payload.first().ok_or_else(malformed)?;
        (start, end) = (1, end.saturating_sub(padding.into()));
    }
    if first.flags & PRIORITY != 0 {
        start += PRIORITY_BYTES;
    }
    let (mut block, mut flags) = (first.payload.get(start..end).ok_or_else(malformed)?.to_vec(), first.flags);
    while flags & END_HEADERS == 0 {
        let next = read_frame(from).await?;
        if next.kind != CONTINUATION || block.len() + next.payload.len() > FRAME_BYTES_MAX {
            return Err(malformed());
        }
        block.extend(next.payload);
        flags = next.flags;
    }
    Ok(block)
}
