//! The requests of one connection. They run concurrently, and wait for as long as the cluster is unavailable.

use crate::Shared;
use crate::image::Image;
use crate::negotiation::Agreed;
use crate::wire::{Command, Errno, HEADER_BYTES, PAYLOAD_BYTES_MAX, Request, Terms};
use bytes::{Bytes, BytesMut};
use fs_client::client::Error;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader, BufWriter};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;

/// Bytes of one connection's requests in progress. Each counts as at least `REQUEST_BYTES_MIN`, which makes 1,024 of them.
const BYTES_MAX: usize = 2 * PAYLOAD_BYTES_MAX as usize;
const REQUEST_BYTES_MIN: u32 = 64 << 10;
const BUFFER_BYTES: usize = 128 << 10;
/// How often an idle connection looks whether its lock is lost.
const FENCE_INTERVAL: Duration = Duration::from_millis(250);
/// A client that stalls for so long within a write or a reply is disconnected, since it holds memory that others need.
const STALL_MAX: Duration = Duration::from_secs(120);

/// The parts of a reply, and the budget that its request has taken.
struct Reply {
    /// `None` closes the connection.
    parts: Option<Vec<Bytes>>,
    _budget: [OwnedSemaphorePermit; 2],
}

pub(crate) async fn transmit(
    shared: &Arc<Shared>,
    Agreed { socket, image, terms }: Agreed,
) -> io::Result<()> {
    let (reader, writer) = tokio::io::split(socket);
    // The budget bounds it.
    let (replies, ready) = mpsc::unbounded_channel();
    let mut stopping = shared.is_stopping.subscribe();
    let receiving = async {
        tokio::select! {
            received = receive(shared, (&image, terms), reader, replies) => received,
            _ = stopping.wait_for(|is_stopping| *is_stopping) => Ok(()),
        }
    };
    let fenced = async {
        while !image.is_fenced().await {
            tokio::time::sleep(FENCE_INTERVAL).await;
        }
    };
    // Requests that have arrived are finished and answered, however the connection ends.
    let receiving = async {
        let _ = receiving.await.inspect_err(|error| tracing::debug!("no further request is read: {error}"));
        std::future::pending().await
    };
    let result = tokio::select! {
        sent = send(writer, ready) => sent,
        () = receiving => Ok(()),
        () = fenced => Ok(()),
    };
    if image.is_fenced().await {
        shared.stats.counts().fenced_connections += 1;
        tracing::warn!("a connection is closed, because its image's lock was lost with the session");
    }
    result
}

async fn receive(
    shared: &Arc<Shared>,
    (image, terms): (&Arc<Image>, Terms),
    reader: impl AsyncRead + Unpin,
    replies: mpsc::UnboundedSender<Reply>,
) -> io::Result<()> {
    let (mut reader, own_bytes) =
        (BufReader::with_capacity(BUFFER_BYTES, reader), Arc::new(Semaphore::new(BYTES_MAX)));
    loop {
        let mut header = [0; HEADER_BYTES];
        reader.read_exact(&mut header).await?;
        let request = terms.decode(&header)?;
        let moved = match request.command {
            Ok(Command::Disconnect) => return Ok(()),
            Ok(Command::Read | Command::Write) => (request.range.end - request.range.start) as u32,
            _ => 0,
        };
        let take = async |budget: &Arc<Semaphore>| {
            budget.clone().acquire_many_owned(moved.max(REQUEST_BYTES_MIN)).await.map_err(io::Error::other)
        };
        let budget = [take(&own_bytes).await?, take(&shared.bytes).await?];
        let payload = timeout(STALL_MAX, payload(&mut reader, &request)).await??;
        let (shared, image, replies) = (shared.clone(), image.clone(), replies.clone());
        tokio::spawn(async move {
            let parts = answer(&shared, (&image, terms), &request, payload).await;
            // The connection may have ended.
            let _ = replies.send(Reply { parts, _budget: budget });
        });
    }
}

/// That of an invalid write is skipped.
async fn payload(reader: &mut (impl AsyncRead + Unpin), request: &Request) -> io::Result<Bytes> {
    let mut rest = reader.take(request.payload_bytes.into());
    let mut bytes =
        BytesMut::with_capacity(if request.command.is_ok() { request.payload_bytes as usize } else { 0 });
    if request.command.is_ok() {
        while rest.limit() > 0 && rest.read_buf(&mut bytes).await? > 0 {}
    } else {
        tokio::io::copy(&mut rest, &mut tokio::io::sink()).await?;
    }
    if rest.limit() == 0 { Ok(bytes.freeze()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
}

/// `None` if the lock is lost. An error would reach the guest, while after a closed connection its client sends the request again.
async fn answer(
    shared: &Shared,
    (image, terms): (&Image, Terms),
    request: &Request,
    payload: Bytes,
) -> Option<Vec<Bytes>> {
    let began = Instant::now();
    let result = match request.command {
        Err(errno) => Err(errno),
        Ok(command) => match execute((image, terms), command, request, payload).await {
            Ok(parts) => parts.ok_or(Errno::Io),
            Err(_) if image.is_fenced().await => return None,
            Err(error) => {
                tracing::warn!("a request has failed: {error}");
                Err(match error.errno() {
                    libc::ENOSPC | libc::EDQUOT | libc::EFBIG => Errno::NoSpace,
                    libc::EPERM | libc::EROFS => Errno::NotPermitted,
                    _ => Errno::Io,
                })
            }
        },
    };
    let name = match request.command {
        Ok(Command::Read) => "read",
        Ok(Command::Write) => "write",
        Ok(Command::Flush) => "flush",
        Ok(Command::Zero) => "zero",
        Ok(Command::BlockStatus(_)) => "block_status",
        Ok(Command::Disconnect) | Err(_) => "invalid",
    };
    let mut counts = shared.stats.counts();
    counts.requests.record(
        name,
        began.elapsed(),
        if result.is_ok() { request.range.end - request.range.start } else { 0 },
    );
    counts.errors += u64::from(result.is_err());
    Some(result.unwrap_or_else(|errno| vec![terms.reply(request.cookie, Err(errno))]))
}

/// `None` if the file has been cut below the bytes of a read.
async fn execute(
    (image, terms): (&Image, Terms),
    command: Command,
    request: &Request,
    payload: Bytes,
) -> Result<Option<Vec<Bytes>>, Error> {
    let (cookie, range) = (request.cookie, request.range.clone());
    match command {
        Command::Read => {
            let parts = image.read(range.clone()).await?;
            let is_whole = parts.iter().map(|part| part.len() as u64).sum::<u64>() == range.end - range.start;
            return Ok(
                is_whole.then(|| [terms.reply_with_data(cookie, &range)].into_iter().chain(parts).collect())
            );
        }
        Command::BlockStatus(only_one) => {
            return Ok(Some(vec![terms.reply_with_extents(cookie, &image.extents(range, only_one).await?)]));
        }
        Command::Write => image.write(range.start, payload).await?,
        Command::Zero => image.zero(range).await?,
        Command::Flush | Command::Disconnect => {}
    }
    if command == Command::Flush || request.is_forced {
        image.flush().await?;
    }
    Ok(Some(vec![terms.reply(cookie, Ok(()))]))
}

/// Ends when every request has its reply and no further one can come.
async fn send(writer: impl AsyncWrite + Unpin, mut ready: mpsc::UnboundedReceiver<Reply>) -> io::Result<()> {
    let mut writer = BufWriter::with_capacity(BUFFER_BYTES, writer);
    while let Some(Reply { parts: Some(parts), _budget }) = ready.recv().await {
        let sending = async {
            for part in parts {
                writer.write_all(&part).await?;
            }
            if ready.is_empty() { writer.flush().await } else { Ok(()) }
        };
        timeout(STALL_MAX, sending).await??;
    }
    timeout(STALL_MAX, writer.shutdown()).await?
}
