//! Encodes what the server sends.

use crate::codes::{error, opcode, xid};
use crate::jute::Writer;
use crate::request::Layout;
use protocol::SessionId;
use protocol::znode::forward::Password;
use protocol::znode::{Failure, Outcome, Outcomes, Reading};
use std::cmp::Ordering;

/// The zxid of a frame that says nothing about the server's progress.
pub(crate) const NO_ZXID: i64 = -1;
/// The client's state in every event.
const SYNC_CONNECTED: i32 = 3;

/// What a handshake is answered with. All zeros mean that the session has expired.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Grant {
    pub(crate) timeout_ms: u32,
    pub(crate) password: Password,
    pub(crate) is_resumed: bool,
    pub(crate) has_read_only_flag: bool,
}

pub(crate) fn handshake(out: &mut Vec<u8>, session: SessionId, grant: &Grant) {
    let mut frame = Writer::frame(out);
    frame
        .int(0)
        .int(grant.timeout_ms.cast_signed())
        .long(session.0.cast_signed())
        .buffer(Some(&grant.password));
    if grant.has_read_only_flag {
        frame.bool(false);
    }
}

/// Begins a reply. Only one without an error has a body.
pub(crate) fn header(out: &mut Vec<u8>, xid: i32, zxid: i64, error: i32) -> Writer<'_> {
    let mut frame = Writer::frame(out);
    frame.int(xid).long(zxid).int(error);
    frame
}

pub(crate) fn event(out: &mut Vec<u8>, zxid: i64, kind: i32, path: &str) {
    header(out, xid::EVENT, zxid, error::OK).int(kind).int(SYNC_CONNECTED).string(path);
}

/// The body of the reply to a read with opcode `code`.
pub(crate) fn reading(frame: &mut Writer, code: i32, reading: &Reading) {
    match reading {
        Reading::Stat(stat) => frame.stat(stat),
        Reading::Data(data, stat) => frame.buffer(data.as_deref()).stat(stat),
        Reading::Children(names, stat) if code == opcode::GET_CHILDREN2 => frame.strings(names).stat(stat),
        Reading::Children(names, _) | Reading::Paths(names) => frame.strings(names),
        Reading::Acl(acl, stat) => frame.acl(acl).stat(stat),
        Reading::Descendants(count) => frame.int(count.cast_signed()),
        _ => unreachable!("no request asks for {reading:?}"),
    };
}

/// The reply to a write.
pub(crate) fn outcomes(out: &mut Vec<u8>, xid: i32, zxid: i64, layout: &Layout, outcomes: &Outcomes) {
    let code = match (layout, outcomes) {
        (Layout::Multi(_), _) | (_, Ok(_)) => error::OK,
        (_, Err(failure)) => error::of(failure.error),
    };
    let frame = &mut header(out, xid, zxid, code);
    match (layout, outcomes) {
        (Layout::Single(code), Ok(outcomes)) => outcomes.iter().for_each(|one| outcome(frame, *code, one)),
        (Layout::Sync(path), Ok(_)) => _ = frame.string(path),
        (Layout::Multi(codes), Ok(outcomes)) => {
            for (&code, one) in codes.iter().zip(outcomes) {
                let is_create2 = matches!(code, opcode::CREATE_CONTAINER | opcode::CREATE_TTL);
                item(frame, if is_create2 { opcode::CREATE2 } else { code });
                outcome(frame, code, one);
            }
            end_of_items(frame);
        }
        (Layout::Multi(codes), Err(Failure { index, error })) => {
            for position in 0..codes.len() {
                let code = match position.cmp(&(*index as usize)) {
                    Ordering::Less => error::OK,
                    Ordering::Equal => error::of(*error),
                    Ordering::Greater => error::NOT_TRIED,
                };
                failed_item(frame, code);
            }
            end_of_items(frame);
        }
        (Layout::Close, _) | (_, Err(_)) => {}
    }
}

fn outcome(frame: &mut Writer, code: i32, outcome: &Outcome) {
    match outcome {
        Outcome::Created(path, _) if code == opcode::CREATE => frame.string(path),
        Outcome::Created(path, stat) => frame.string(path).stat(stat),
        Outcome::Changed(stat) => frame.stat(stat),
        _ => frame,
    };
}

/// Begins a successful item of a multi.
pub(crate) fn item(frame: &mut Writer, code: i32) {
    frame.int(code).bool(false).int(error::OK);
}

pub(crate) fn failed_item(frame: &mut Writer, error: i32) {
    frame.int(opcode::ERROR).bool(false).int(error).int(error);
}

pub(crate) fn end_of_items(frame: &mut Writer) {
    frame.int(opcode::ERROR).bool(true).int(-1);
}
