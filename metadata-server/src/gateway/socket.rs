//! One client's task. It reads, serves and writes in one poll, so a read request wakes no other task.

use super::{Gateway, subject};
use crate::node::Node;
use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use zookeeper::limits::{CLOSE_TIMEOUT_MS, HANDSHAKE_TIMEOUT_MS};
use zookeeper::{ConnectionId, Host};

/// Rounds of reading, serving and writing before the task yields.
const ROUNDS_MAX: usize = 2;

pub(super) async fn serve(
    node: Rc<RefCell<Node>>,
    id: ConnectionId,
    stream: TcpStream,
    tls: Option<TlsAcceptor>,
) {
    // This fails only on a socket that is already reset, which the first read reports.
    let _ = stream.set_nodelay(true);
    let result = match tls {
        None => exchange(&node, id, stream).await,
        Some(acceptor) => match accept_tls(&node, id, stream, &acceptor).await {
            Some(stream) => exchange(&node, id, stream).await,
            None => Ok(()),
        },
    };
    if let Err(error) = result {
        tracing::debug!("lost a ZooKeeper client: {error}");
    }
    node.borrow_mut().with_gateway(|gateway, _, now| {
        gateway.sockets.remove(&id);
        gateway.server.handle_disconnected(id, now);
    });
}

/// Boxed, so that the tasks of plaintext connections stay small.
async fn accept_tls(
    node: &RefCell<Node>,
    id: ConnectionId,
    stream: TcpStream,
    acceptor: &TlsAcceptor,
) -> Option<Box<TlsStream<TcpStream>>> {
    let handshake = timeout(Duration::from_millis(HANDSHAKE_TIMEOUT_MS), Box::pin(acceptor.accept(stream)));
    let result = handshake.await.unwrap_or_else(|elapsed| Err(elapsed.into())).map(Box::new);
    node.borrow_mut().with_gateway(|gateway, _, now| match &result {
        Ok(stream) => {
            let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
            if let Some(subject) = certificate.and_then(|certificate| subject::of(certificate)) {
                gateway.server.handle_certificate(id, &subject, now);
            }
        }
        // A health check that only connects.
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {}
        Err(error) => gateway.server.handle_tls_failure(id, error, now),
    });
    result.ok()
}

/// Returns when either side has closed the connection.
async fn exchange(
    node: &RefCell<Node>,
    id: ConnectionId,
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
) -> io::Result<()> {
    let waker = poll_fn(|task| Poll::Ready(task.waker().clone())).await;
    node.borrow_mut().with_gateway(|gateway, _, _| gateway.sockets.insert(id, waker));
    poll_fn(|task| {
        if node.borrow_mut().holds_socket(id) {
            return Poll::Pending;
        }
        let step = |gateway: &mut Gateway, host: &dyn Host, now| {
            poll_rounds(gateway, id, &mut stream, task, host, now)
        };
        node.borrow_mut().with_gateway(step).unwrap_or(Poll::Ready(Ok(())))
    })
    .await?;
    // Closing a socket with unread input resets it, and the client could lose the last reply.
    let linger = async {
        stream.shutdown().await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await.map(drop)
    };
    timeout(Duration::from_millis(CLOSE_TIMEOUT_MS), linger).await?
}

fn poll_rounds(
    gateway: &mut Gateway,
    id: ConnectionId,
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    task: &mut Context,
    host: &dyn Host,
    now: u64,
) -> Poll<io::Result<()>> {
    let Gateway { server, read_buffer, .. } = gateway;
    let mut stream = Pin::new(stream);
    for _ in 0..ROUNDS_MAX {
        let mut input = ReadBuf::new(read_buffer);
        let mut awaits_input = false;
        if server.wants_input(id) {
            match stream.as_mut().poll_read(task, &mut input)? {
                Poll::Ready(()) if input.filled().is_empty() => return Poll::Ready(Ok(())),
                Poll::Ready(()) => server.handle_input(id, input.filled(), now),
                Poll::Pending => awaits_input = true,
            }
        }
        let mut has_more = server.serve(id, host, now);
        while let output @ [_, ..] = server.output(id)
            && let Poll::Ready(written) = stream.as_mut().poll_write(task, output)?
        {
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            has_more |= server.handle_written(id, written, now);
        }
        // TLS keeps a buffer of its own. If that cannot be emptied now, the socket wakes this task.
        let _ = stream.as_mut().poll_flush(task)?;
        if server.is_finished(id) {
            return Poll::Ready(Ok(()));
        }
        if !has_more && (awaits_input || !server.wants_input(id)) {
            return Poll::Pending;
        }
    }
    task.waker().wake_by_ref();
    Poll::Pending
}
