//! The driver of the [handshake](crate::wire::Handshake).

use crate::image::Image;
use crate::wire::{Handshake, Step, Terms, Violation};
use crate::{Shared, Socket};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

/// How long a client may take for each step, and how many it may take.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
const STEPS_MAX: usize = 100_000;

/// A connection that is ready for requests.
pub(crate) struct Agreed {
    pub(crate) socket: Box<dyn Socket>,
    pub(crate) image: Arc<Image>,
    pub(crate) terms: Terms,
}

/// `None` if the client chooses no export. Whatever the result, the caller detaches from what is `attached`.
pub(crate) async fn negotiate(
    shared: &Shared,
    mut socket: Box<dyn Socket>,
    attached: &mut Option<Arc<Image>>,
) -> io::Result<Option<Agreed>> {
    let (mut handshake, mut step) = Handshake::new(shared.tls.is_some());
    for _ in 0..STEPS_MAX {
        let output = handshake.take_output();
        timeout(STEP_TIMEOUT, async { socket.write_all(&output).await.and(socket.flush().await) }).await??;
        step = match step {
            Step::Read(length) => {
                // No more than that: what follows STARTTLS belongs to TLS.
                let mut bytes = vec![0; length];
                timeout(STEP_TIMEOUT, socket.read_exact(&mut bytes)).await??;
                handshake.handle_bytes(&bytes)?
            }
            Step::List => handshake.handle_names(shared.exports.names().await),
            Step::Find(name, false) => handshake.handle_export(shared.exports.describe(&name).await),
            Step::Find(name, true) => {
                handshake.handle_export(shared.exports.attach(&name).await.map(|(image, description)| {
                    *attached = Some(image);
                    description
                }))
            }
            Step::StartTls => {
                let tls = shared.tls.as_ref().expect("only a server with TLS starts it");
                socket = Box::new(timeout(STEP_TIMEOUT, tls.accept(socket)).await??);
                handshake.next_option()
            }
            Step::Transmit(terms) => {
                return Ok(attached.clone().map(|image| Agreed { socket, image, terms }));
            }
            Step::Close => return timeout(STEP_TIMEOUT, socket.shutdown()).await?.map(|()| None),
        };
    }
    Err(Violation("the handshake does not end").into())
}
