//! The wire encodings of protocol version 26, which the release before speaks, and of the messages that are stored.
//!
//! `tests/released/README.md` says how they were recorded. A failure here means that a rolling upgrade would break.

mod messages;
mod sampler;

use bytes::Bytes;
use protocol::frame::FrameBuffer;
use protocol::identity::Fingerprint;
use protocol::ticket::{TicketKey, TicketSecret};
use protocol::{InodeId, SessionId, channel_kind};

use messages::{Message, hex, messages, stored_types};

/// Every recorded encoding still decodes to the recorded value, and that value still encodes to the same bytes.
fn assert_recorded(file: &str, messages: &[Message]) {
    let path = cluster_tests::programs::workspace().join("tests/released").join(file);
    let recording = std::fs::read_to_string(path).expect("the recording is in the repository");
    for recorded in recording.lines() {
        let [name, encoding, _] = recorded.splitn(3, ' ').collect::<Vec<_>>()[..] else {
            panic!("not a line TYPE ENCODING VALUE: {recorded}")
        };
        let byte = |at| u8::from_str_radix(&encoding[at..at + 2], 16).expect("the encoding is hexadecimal");
        let bytes: Vec<u8> = (0..encoding.len()).step_by(2).map(byte).collect();
        let message = messages.iter().find(|message| message.name == name).expect("no message is removed");
        assert_eq!((message.decode)(name, &bytes).as_deref(), Ok(recorded), "a type of {file} has changed");
    }
    assert!(recording.lines().count() > 200, "the recording {file} is incomplete");
}

#[test]
fn messages_of_protocol_26_are_unchanged() {
    protocol::growth::speaking(26, || assert_recorded("protocol-26.txt", &messages()));
}

/// These outlive every protocol version.
#[test]
fn messages_that_are_stored_are_unchanged() {
    assert_recorded("32d40bd1/stored-types.txt", &stored_types());
}

#[test]
fn channel_kinds_keep_their_numbers() {
    use channel_kind::*;
    let kinds =
        [META, PUSH, DATA, PEER, ZAB, MASKED_DATA, CALLS, NOTICES, FORWARD, RANGES, ACCESS, REVOCATIONS];
    assert_eq!(kinds, [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 16, 17]);
    assert_eq!([DATA_CALLS, FRAGMENTS], [11, 12]);
    assert_eq!(protocol::transport::ALPN, b"zabfs/1");
}

#[test]
fn a_frame_is_two_lengths_a_header_and_a_payload() {
    let (mut frame, mut chunks) = (FrameBuffer::default(), Default::default());
    frame.push(&300_u32, Bytes::from_static(b"abc")).expect("it fits");
    frame.take(&mut chunks);
    assert_eq!(hex(&chunks.into_iter().flatten().collect::<Vec<u8>>()), "0900000002000000ac02616263");
}

/// An old leader signs the tickets that a new data server checks, and the other way round.
#[test]
fn tickets_are_signed_as_before() {
    let (key, holder, inode) = (TicketKey::new(TicketSecret([1; 32])), Fingerprint([2; 32]), InodeId(3));
    let tickets = [key.ticket(&holder, inode), key.limited_ticket(&holder, inode, Some(SessionId(4)))];
    let encoded = tickets.map(|ticket| hex(&postcard::to_vec(&ticket).expect("a ticket encodes")));
    assert_eq!(encoded, ["89889866e00da951e0dafe50906140ff", "a000f5b1a0ba09caa918d327b057f1d5"]);
    let of_snapshot = postcard::to_vec(&key.snapshot_ticket(&holder, inode, 5)).expect("a ticket encodes");
    assert_eq!(hex(&of_snapshot), "94c11e2c9c823cb7ae45e3a7e8e4fbe3");
}
