//! The requests of one connection. They run concurrently, and wait for as long as the cluster is unavailable.

use crate::image::{End, Image};
use crate::negotiation::Agreed;
use crate::tenure::Tenure;
use crate::wire::{Command, Errno, HEADER_BYTES, PAYLOAD_BYTES_MAX, Request, Terms};
use crate::{Shared, disk};
use bytes::{Bytes, BytesMut};
use fs_client::client::Error;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader, BufWriter};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;

/// Bytes of one connection's requests in progress. Each counts as at least `REQUEST_BYTES_MIN`, which makes 1,024 of them.
const BYTES_MAX: usize = 2 * PAYLOAD_BYTES_MAX as usize;
const REQUEST_BYTES_MIN: u32 = 64 << 10;
/// A write takes the budget of all connections in such steps, as its bytes arrive.
const STEP_BYTES: u32 = 1 << 20;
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
    let (reader, mut writer) = tokio::io::split(socket);
    // The budget bounds it.
    let (replies, ready) = mpsc::unbounded_channel();
    let (mut stopping, mut has_left) = (shared.is_stopping.subscribe(), false);
    // Requests that have arrived are finished and answered, however the connection ends.
    let receiving = async {
        tokio::select! {
            biased;
            received = receive(shared, (&image, terms), reader, replies) => {
                has_left = received.inspect_err(|error| tracing::debug!("no further request is read: {error}")).is_ok();
            }
            _ = stopping.wait_for(|is_stopping| *is_stopping) => {}
        }
        std::future::pending().await
    };
    let fenced = async {
        while image.keep_lock().await {
            tokio::time::sleep(FENCE_INTERVAL).await;
        }
    };
    let result = tokio::select! {
        sent = send(&mut writer, ready) => sent,
        () = receiving => Ok(()),
        () = fenced => Ok(()),
    };
    shared.stats.counts().fenced_connections += u64::from(image.end() == Some(End::Fenced));
    // A client that waits for the end of the connection can go to another server at once.
    shared.exports.detach(&image, has_left).await;
    result.and(timeout(STALL_MAX, writer.shutdown()).await?)
}

fn is_change(command: Command) -> bool {
    matches!(command, Command::Write | Command::Zero | Command::Fill)
}

async fn take(budget: &Arc<Semaphore>, bytes: u32) -> io::Result<OwnedSemaphorePermit> {
    budget.clone().acquire_many_owned(bytes.max(REQUEST_BYTES_MIN)).await.map_err(io::Error::other)
}

/// Succeeds if the client has left for good.
async fn receive(
    shared: &Arc<Shared>,
    (image, terms): (&Arc<Image>, Terms),
    reader: impl AsyncRead + Unpin,
    replies: mpsc::UnboundedSender<Reply>,
) -> io::Result<()> {
    let (mut reader, own_bytes) =
        (BufReader::with_capacity(BUFFER_BYTES, reader), Arc::new(Semaphore::new(BYTES_MAX)));
    // Each unanswered change has a clone. A client that gives up on one sends it again when it reconnects.
    let changes = Arc::new(());
    loop {
        let mut header = [0; HEADER_BYTES];
        if let Err(error) = reader.read_exact(&mut header).await {
            let is_closed = error.kind() == io::ErrorKind::UnexpectedEof && Arc::strong_count(&changes) == 1;
            return if is_closed && !shared.requires_disconnect { Ok(()) } else { Err(error) };
        }
        let request = terms.decode(&header)?;
        let moved = match request.command {
            Ok(Command::Disconnect) => return Ok(()),
            Ok(Command::Read | Command::Write) => (request.range.end - request.range.start) as u32,
            Ok(Command::Fill) => disk::FILL_BYTES.min(request.range.end - request.range.start) as u32,
            _ => 0,
        };
        let own = take(&own_bytes, moved).await?;
        let (payload, common) = if request.command == Ok(Command::Write) {
            payload(&mut reader, moved, &shared.bytes).await?
        } else {
            if request.payload_bytes > 0 {
                let mut invalid = (&mut reader).take(request.payload_bytes.into());
                timeout(STALL_MAX, tokio::io::copy(&mut invalid, &mut tokio::io::sink())).await??;
            }
            (Bytes::new(), take(&shared.bytes, moved).await?)
        };
        let (budget, change) = ([own, common], request.command.is_ok_and(is_change).then(|| changes.clone()));
        let (shared, image, replies) = (shared.clone(), image.clone(), replies.clone());
        tokio::spawn(async move {
            let parts = answer(&shared, (&image, terms), &request, payload).await;
            drop(change);
            // The connection may have ended.
            let _ = replies.send(Reply { parts, _budget: budget });
        });
    }
}

/// The bytes of a write, and their part of the budget.
async fn payload(
    reader: &mut (impl AsyncRead + Unpin),
    length: u32,
    budget: &Arc<Semaphore>,
) -> io::Result<(Bytes, OwnedSemaphorePermit)> {
    let mut permit = take(budget, length.min(STEP_BYTES)).await?;
    // Its pages take memory only when they are written.
    let mut bytes = BytesMut::with_capacity(length as usize);
    loop {
        let paid = length.min(permit.num_permits() as u32);
        let mut rest = (&mut *reader).take(u64::from(paid) - bytes.len() as u64);
        while rest.limit() > 0 {
            if timeout(STALL_MAX, rest.read_buf(&mut bytes)).await?? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        if paid == length {
            return Ok((bytes.freeze(), permit));
        }
        match budget.clone().try_acquire_many_owned(STEP_BYTES.min(length - paid)) {
            Ok(more) => permit.merge(more),
            Err(_) => {
                // Writes that waited with a part of it could wait for each other.
                drop(permit);
                permit = take(budget, length).await?;
            }
        }
    }
}

/// `None` if the server is fenced. An error would reach the guest, while after a closed connection it waits.
async fn answer(
    shared: &Shared,
    (image, terms): (&Image, Terms),
    request: &Request,
    payload: Bytes,
) -> Option<Vec<Bytes>> {
    let began = Instant::now();
    let result = match request.command {
        Err(errno) => Err(errno),
        Ok(command) => persist((image, terms), command, request, &payload).await?,
    };
    let name = match request.command {
        Ok(Command::Read) => "read",
        Ok(Command::Write) => "write",
        Ok(Command::Flush) => "flush",
        Ok(Command::Zero | Command::Fill) => "zero",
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

/// Executes a request, and again in each new session.
async fn persist(
    (image, terms): (&Image, Terms),
    command: Command,
    request: &Request,
    payload: &Bytes,
) -> Option<Result<Vec<Bytes>, Errno>> {
    let is_change = is_change(command);
    let _changing = if is_change { Some(image.changes.read().await) } else { None };
    if is_change {
        image.awaits_guest.store(false, Relaxed);
    }
    let mut done = None;
    loop {
        let tenure = image.tenure();
        match image.end() {
            Some(End::Fenced) => return None,
            Some(_) if is_change || command == Command::Flush => return Some(Err(Errno::Io)),
            _ if done.is_some() => return done,
            _ => {}
        }
        match execute((image, &tenure, terms), command, request, payload).await {
            // A sync needs no lock, but a fenced guest must not take its disk for safe.
            Ok(_) if command == Command::Flush && !image.keep_lock().await => return None,
            Ok(parts) => done = Some(parts.ok_or(Errno::Io)),
            Err(_) if tenure.is_lost().await => image.keep_lock().await.then_some(())?,
            Err(error) => {
                tracing::warn!("a request has failed: {error}");
                return Some(Err(match error.errno() {
                    libc::ENOSPC | libc::EDQUOT | libc::EFBIG => Errno::NoSpace,
                    libc::EPERM | libc::EROFS => Errno::NotPermitted,
                    _ => Errno::Io,
                }));
            }
        }
    }
}

/// `None` if the file has been cut below the bytes of a read.
async fn execute(
    (image, tenure, terms): (&Image, &Tenure, Terms),
    command: Command,
    request: &Request,
    payload: &Bytes,
) -> Result<Option<Vec<Bytes>>, Error> {
    let (cookie, range, file) = (request.cookie, request.range.clone(), &tenure.file);
    match command {
        Command::Read => {
            let parts = disk::read(file, range.clone()).await?;
            let is_whole = parts.iter().map(|part| part.len() as u64).sum::<u64>() == range.end - range.start;
            return Ok(
                is_whole.then(|| [terms.reply_with_data(cookie, &range)].into_iter().chain(parts).collect())
            );
        }
        Command::BlockStatus(only_one) => {
            return Ok(Some(vec![
                terms.reply_with_extents(cookie, &disk::extents(file, range, only_one).await?),
            ]));
        }
        Command::Write => disk::write(file, range.start, payload).await?,
        Command::Zero => disk::punch(file, range).await?,
        Command::Fill => disk::fill(file, range).await?,
        Command::Flush | Command::Disconnect => {}
    }
    if command == Command::Flush || request.is_forced {
        image.flush(tenure).await?;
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
    timeout(STALL_MAX, writer.flush()).await?
}
