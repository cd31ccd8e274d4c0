//! The UDP socket as quinn sees it, without wake-ups for nothing.
//!
//! tokio's own socket asks to be told of room for sending too. The kernel reports room whenever a packet has left, so
//! every packet sent brought its sender back once more, though it waits for room only when the socket's buffer is full.
//! Here the socket is registered for what arrives alone, and a second descriptor of it for room only while somebody
//! waits for that.

use std::cell::RefCell;
use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::task::{Context, Poll, ready};
use std::time::Instant;

use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncTimer, AsyncUdpSocket, Runtime, TokioRuntime, UdpPoller};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::runtime::{self, Handle};

use super::awake::Awake;
use super::batch::{Batch, sends};
use super::workers;

/// Polls of a task that has bulk data to send, before other tasks get their turn: quinn sends 20 datagrams in each.
const POLLS_MAX: usize = 4;
/// After the socket's buffer was full, so many transmits are sent singly: quinn keeps and repeats those that do not fit.
const UNBATCHED_WHEN_FULL: u32 = 20_000;

thread_local! {
    static OUTBOX: RefCell<Outbox> = RefCell::default();
}

/// What the task that runs on this thread has handed to its socket, and the kernel does not have yet.
#[derive(Default)]
struct Outbox {
    is_open: bool,
    batch: Batch,
    socket: Weak<Socket>,
    /// Transmits that went into batches.
    taken: u64,
}

impl Outbox {
    /// A batch that does not fit into the socket's buffer is lost, as it might be on the way.
    fn flush(&mut self) {
        if let (Some(transmit), Some(socket)) = (self.batch.transmit(), self.socket.upgrade()) {
            let _ = socket.send(&transmit);
        }
        self.batch.clear();
    }

    /// Whether it took the transmit. If not, everything before it has been sent.
    fn take(&mut self, socket: &Weak<Socket>, transmit: &Transmit<'_>, may_begin: bool) -> bool {
        if !(self.batch.is_empty() || (self.socket.ptr_eq(socket) && self.batch.push(transmit))) {
            self.flush();
        }
        if self.batch.is_empty() {
            if !(self.is_open && may_begin && self.batch.push(transmit)) {
                return false;
            }
            self.socket = socket.clone();
        }
        self.taken += 1;
        true
    }
}

/// Polls one of quinn's tasks, and sends its transmits in [batches](super::batch).
pub(super) fn batched(mut poll: impl FnMut() -> Poll<()>) -> Poll<()> {
    let mut taken = OUTBOX.with_borrow_mut(|outbox| {
        outbox.is_open = true;
        outbox.taken
    });
    let mut result = poll();
    for _ in 1..POLLS_MAX {
        let before = std::mem::replace(&mut taken, OUTBOX.with_borrow(|outbox| outbox.taken));
        // With fewer than two transmits it did not stop at quinn's limit.
        if result.is_ready() || taken < before + 2 {
            break;
        }
        result = poll();
    }
    OUTBOX.with_borrow_mut(|outbox| {
        outbox.is_open = false;
        outbox.flush();
    });
    result
}

/// tokio's runtime with [`Socket`]s.
#[derive(Debug)]
pub(super) struct QuietRuntime;

impl Runtime for QuietRuntime {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        TokioRuntime.new_timer(at)
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        workers::spawn(future);
    }

    fn wrap_udp_socket(&self, socket: UdpSocket) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        Ok(Socket::new(socket)?)
    }

    fn now(&self) -> Instant {
        TokioRuntime.now()
    }
}

#[allow(unsafe_code, reason = "only this registers for one direction alone")]
fn register(socket: Arc<UdpSocket>, interest: Interest) -> io::Result<AsyncFd<Arc<UdpSocket>>> {
    // SAFETY: a `UdpSocket` owns its open descriptor, always the same one, and lives as long as what is returned.
    Ok(unsafe { AsyncFd::register_with_interest(socket, interest) }?)
}

/// The socket's registration with the runtime that receives. With any other, each packet would wake two threads.
#[derive(Debug)]
struct Reader {
    ready: AsyncFd<Arc<UdpSocket>>,
    runtime: runtime::Id,
}

impl Reader {
    fn new(socket: &Arc<UdpSocket>) -> io::Result<Self> {
        Ok(Self { ready: register(socket.clone(), Interest::READABLE)?, runtime: Handle::current().id() })
    }
}

/// See the module.
#[derive(Debug)]
struct Socket {
    socket: Arc<UdpSocket>,
    reader: Mutex<Reader>,
    state: UdpSocketState,
    /// The last packet did not fit into the socket's buffer.
    is_full: AtomicBool,
    awake: Awake,
    /// Transmits that are still to be sent singly.
    unbatched: AtomicU32,
    this: Weak<Socket>,
}

impl Socket {
    fn new(socket: UdpSocket) -> io::Result<Arc<Self>> {
        let state = UdpSocketState::new((&socket).into())?;
        let socket = Arc::new(socket);
        let reader = Mutex::new(Reader::new(&socket)?);
        let (is_full, awake, unbatched) = Default::default();
        Ok(Arc::new_cyclic(|this| Self {
            socket,
            reader,
            state,
            is_full,
            awake,
            unbatched,
            this: this.clone(),
        }))
    }

    fn send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        // If only its first part fits, quinn repeats all of it, and the receiver drops the duplicates.
        let result = sends(transmit).try_for_each(|send| self.state.send((&*self.socket).into(), &send));
        if result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock) {
            self.is_full.store(true, Ordering::Relaxed);
            self.unbatched.store(UNBATCHED_WHEN_FULL, Ordering::Relaxed);
        }
        result
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Room { socket: self, waiting: None })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let was_full = self
            .unbatched
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1))
            .is_ok();
        let is_taken = OUTBOX.with_borrow_mut(|outbox| outbox.take(&self.this, transmit, !was_full));
        if is_taken { Ok(()) } else { self.send(transmit) }
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let reader = &mut *self.reader.lock().unwrap_or_else(PoisonError::into_inner);
        if reader.runtime != Handle::current().id()
            && let Ok(moved) = Reader::new(&self.socket)
        {
            *reader = moved;
        }
        loop {
            let mut guard = ready!(reader.ready.poll_read_ready(cx))?;
            match self.state.recv((&*self.socket).into(), buffers, meta) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => guard.clear_ready(),
                Ok(received) => {
                    self.awake.note();
                    // It is empty now; what arrives from here on is reported anew.
                    if received < buffers.len() {
                        guard.clear_ready();
                    }
                    return Poll::Ready(Ok(received));
                }
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.state.gro_segments()
    }
}

/// Waits for room in the socket's buffer, for one connection.
struct Room {
    socket: Arc<Socket>,
    /// Registered for room, while there is none.
    waiting: Option<AsyncFd<Arc<UdpSocket>>>,
}

impl UdpPoller for Room {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.socket.is_full.load(Ordering::Relaxed) {
            self.waiting = None;
            return Poll::Ready(Ok(()));
        }
        if self.waiting.is_none() {
            let again = self.socket.socket.try_clone()?;
            self.waiting = Some(register(again.into(), Interest::WRITABLE)?);
        }
        if let Some(waiting) = &self.waiting {
            ready!(waiting.poll_write_ready(cx))?.retain_ready();
        }
        self.socket.is_full.store(false, Ordering::Relaxed);
        self.waiting = None;
        Poll::Ready(Ok(()))
    }
}

impl fmt::Debug for Room {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Room").field("waits", &self.waiting.is_some()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::link;
    use quinn::udp::EcnCodepoint;

    fn transmit(to: SocketAddr, contents: &[u8]) -> Transmit<'_> {
        Transmit { destination: to, ecn: None::<EcnCodepoint>, contents, segment_size: None, src_ip: None }
    }

    fn socket(buffer_bytes: usize) -> Arc<dyn AsyncUdpSocket> {
        let any = "127.0.0.1:0".parse().expect("an address");
        let socket = link::bind(any, buffer_bytes).expect("a free port");
        QuietRuntime.wrap_udp_socket(socket).expect("a runtime")
    }

    async fn receive(socket: &dyn AsyncUdpSocket) -> usize {
        let (mut buffer, mut meta) = ([0; 65_536], [RecvMeta::default()]);
        std::future::poll_fn(|cx| socket.poll_recv(cx, &mut [IoSliceMut::new(&mut buffer)], &mut meta))
            .await
            .expect("it receives");
        meta[0].len
    }

    #[tokio::test]
    async fn every_packet_arrives_whenever_it_is_sent() {
        let (from, to) = (socket(1 << 20), socket(1 << 20));
        let address = to.local_addr().expect("bound");
        for length in 1..200 {
            let receiving = receive(&*to);
            tokio::pin!(receiving);
            if length % 2 == 0 {
                // It waits already when the packet comes.
                std::future::poll_fn(|cx| Poll::Ready(receiving.as_mut().poll(cx).is_pending())).await;
            }
            from.try_send(&transmit(address, &vec![7; length])).expect("there is room");
            assert_eq!(receiving.await, length);
        }
    }

    #[tokio::test]
    async fn what_a_task_sends_leaves_in_order_when_its_poll_ends() {
        let from = socket(1 << 20);
        let to = UdpSocket::bind("127.0.0.1:0").expect("a free port");
        to.set_read_timeout(Some(std::time::Duration::from_secs(10))).expect("a timeout");
        let address = to.local_addr().expect("bound");
        let polled = batched(|| {
            for (contents, segment_size) in [
                (&[1; 2000][..], Some(1000)),
                (&[2; 1500], Some(1000)),
                (&[3; 10], None),
                (&[4; 2000], Some(1000)),
            ] {
                from.try_send(&Transmit { segment_size, ..transmit(address, contents) })
                    .expect("there is room");
            }
            Poll::Ready(())
        });
        assert!(polled.is_ready());
        for wanted in [(1, 1000), (1, 1000), (2, 1000), (2, 500), (3, 10), (4, 1000), (4, 1000)] {
            let mut buffer = [0; 2000];
            let length = to.recv(&mut buffer).expect("a datagram");
            assert_eq!((buffer[0], length), wanted);
        }
    }

    /// Loopback takes every packet at once, so that no test fills the buffer itself.
    #[tokio::test]
    async fn whoever_found_the_buffer_full_is_told_of_room() {
        let socket = link::bind("127.0.0.1:0".parse().expect("an address"), 64 << 10).expect("a free port");
        let socket = Socket::new(socket).expect("a runtime");
        let (mut one, mut other) = (socket.clone().create_io_poller(), socket.clone().create_io_poller());
        for room in [&mut one, &mut other] {
            socket.is_full.store(true, Ordering::Relaxed);
            let waiting = std::future::poll_fn(|cx| room.as_mut().poll_writable(cx));
            let told = tokio::time::timeout(std::time::Duration::from_secs(10), waiting).await;
            assert!(told.is_ok_and(|room| room.is_ok()) && !socket.is_full.load(Ordering::Relaxed));
        }
    }
}
