//! The accepting side's first word.
//!
//! In TLS 1.3 the opening side is done before the other has seen its certificate. Waiting for this frame makes a
//! refusal an error of connecting instead of a surprise later.

use serde::{Deserialize, Serialize};

use super::check_greeting;
use crate::frame::{FrameBuffer, FrameDecoder};
use crate::identity::ClusterId;
use crate::version::Version;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Welcome {
    /// The oldest. The payload announces the rest.
    version: u16,
    cluster: ClusterId,
}

/// Why no welcome came.
pub(in crate::transport) enum Failure {
    Lost(quinn::ConnectionError),
    Incompatible(String),
}

pub(in crate::transport) async fn send(
    quic: &quinn::Connection,
    cluster: ClusterId,
) -> Result<(), quinn::ConnectionError> {
    let mut stream = quic.open_uni().await?;
    let (mut frame, own) = (FrameBuffer::default(), Version::own());
    frame
        .push(&Welcome { version: own.oldest, cluster }, own.announcement().into())
        .expect("a welcome of a few bytes is below every limit");
    let mut chunks = std::collections::VecDeque::new();
    frame.take(&mut chunks);
    match stream.write_all_chunks(chunks.make_contiguous()).await {
        Err(quinn::WriteError::ConnectionLost(error)) => Err(error),
        // A peer that stops this stream does without the welcome. Dropping it finishes it.
        _ => Ok(()),
    }
}

pub(in crate::transport) async fn receive(
    quic: &quinn::Connection,
    own: ClusterId,
) -> Result<Version, Failure> {
    let mut stream = quic.accept_uni().await.map_err(Failure::Lost)?;
    let mut decoder = FrameDecoder::default();
    loop {
        match decoder.next_frame() {
            Ok(Some(frame)) => {
                let welcome: Welcome =
                    frame.decode().map_err(|error| Failure::Incompatible(error.to_string()))?;
                return check_greeting((welcome.version, &frame.payload), welcome.cluster, own)
                    .map_err(Failure::Incompatible);
            }
            Ok(None) => {}
            Err(error) => return Err(Failure::Incompatible(error.to_string())),
        }
        match stream.read_chunk(usize::MAX, true).await {
            Ok(Some(chunk)) => decoder.push(chunk.bytes),
            Err(quinn::ReadError::ConnectionLost(error)) => return Err(Failure::Lost(error)),
            Ok(None) | Err(_) => {
                return Err(Failure::Incompatible("it did not say that it accepted this process".to_owned()));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_welcome_is_encoded_as_in_protocols_22_and_23() {
        let welcome = Welcome { version: 22, cluster: ClusterId([7; 16]) };
        assert_eq!(postcard::to_vec(&welcome), Ok([&[22][..], &[7; 16]].concat()));
        let version = Version { oldest: 22, newest: 23, release: "0.1.0".to_owned() };
        assert_eq!(version.announcement(), b"\x17\x050.1.0");
    }
}
