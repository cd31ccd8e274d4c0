//! The transmission phase: requests, and their replies.

use super::{ALLOCATION_ID, Violation};
use bytes::{Buf as _, BufMut as _, Bytes};
use std::ops::Range;

/// Bytes of a request before its payload.
pub const HEADER_BYTES: usize = 28;
/// Most bytes of one read or write.
pub(crate) const PAYLOAD_BYTES_MAX: u32 = 32 << 20;

const REQUEST_MAGIC: u32 = 0x2560_9513;
const SIMPLE_MAGIC: u32 = 0x6744_6698;
const STRUCTURED_MAGIC: u32 = 0x668e_33ef;

mod flag {
    pub(super) const FUA: u16 = 1;
    pub(super) const NO_HOLE: u16 = 1 << 1;
    pub(super) const DONT_FRAGMENT: u16 = 1 << 2;
    pub(super) const REQUEST_ONE: u16 = 1 << 3;
    pub(super) const FAST_ZERO: u16 = 1 << 4;
}

/// The errors that the protocol has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Errno {
    /// The export cannot be written.
    NotPermitted = 1,
    /// Any other failure.
    Io = 5,
    /// The request is malformed, or reads beyond the end.
    Invalid = 22,
    /// The cluster or a quota is full, or the request writes beyond the end.
    NoSpace = 28,
    /// Zeros that take space cannot be made faster than by writing them.
    NotSupported = 95,
}

/// What a valid request asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    /// Bytes.
    Read,
    /// Its payload follows the header.
    Write,
    /// The end, once earlier requests are answered.
    Disconnect,
    /// Every write that was answered becomes durable.
    Flush,
    /// TRIM or WRITE_ZEROES.
    Zero,
    /// Which bytes are holes; with the flag only the first extent.
    BlockStatus(bool),
    /// WRITE_ZEROES that must leave no hole.
    Fill,
}

/// A request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// Its reply repeats this.
    pub cookie: u64,
    /// The command, or the error to answer with.
    pub command: Result<Command, Errno>,
    /// Within the export, if the command is valid.
    pub range: Range<u64>,
    /// Bytes that follow the header, even if the command is invalid.
    pub payload_bytes: u32,
    /// It is answered only when its effect is durable.
    pub is_forced: bool,
}

/// Bytes in a row that are all data, or all a hole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extent {
    /// Not 0.
    pub length: u32,
    /// They take no space, and read as zeros.
    pub is_hole: bool,
}

/// What the handshake has agreed on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Terms {
    /// Of the export, for as long as the connection lasts.
    pub size: u64,
    /// The export cannot be written.
    pub read_only: bool,
    /// Replies are structured.
    pub is_structured: bool,
    /// The client may ask for the block status.
    pub has_allocation: bool,
}

impl Terms {
    /// The transmission flags.
    pub(super) fn flags(self) -> u16 {
        let [has_flags, read_only, flush, fua, trim, zeroes, dont_fragment, multi_conn, fast_zero] =
            [0, 1, 2, 3, 5, 6, 7, 8, 11].map(|bit| 1 << bit);
        let writing = if self.read_only { read_only } else { fua | trim | zeroes | fast_zero };
        has_flags | flush | multi_conn | writing | if self.is_structured { dont_fragment } else { 0 }
    }

    /// Reads a request's header.
    pub fn decode(self, header: &[u8; HEADER_BYTES]) -> Result<Request, Violation> {
        let mut header = &header[..];
        if header.get_u32() != REQUEST_MAGIC {
            return Err(Violation("a request lacks its magic number"));
        }
        let (flags, kind, cookie) = (header.get_u16(), header.get_u16(), header.get_u64());
        let (offset, length) = (header.get_u64(), header.get_u32());
        let payload_bytes = if kind == 1 { length } else { 0 };
        if payload_bytes > 2 * PAYLOAD_BYTES_MAX {
            return Err(Violation("a write is too long to be skipped"));
        }
        let range = offset..offset.saturating_add(length.into());
        let command = self.check(kind, flags, &range);
        Ok(Request { cookie, command, range, payload_bytes, is_forced: flags & flag::FUA != 0 })
    }

    fn check(self, kind: u16, flags: u16, range: &Range<u64>) -> Result<Command, Errno> {
        let (command, own_flags, beyond_the_end) = match kind {
            0 => (Command::Read, if self.is_structured { flag::DONT_FRAGMENT } else { 0 }, Errno::Invalid),
            1 => (Command::Write, 0, Errno::NoSpace),
            2 => return Ok(Command::Disconnect),
            3 if flags & !flag::FUA == 0 => return Ok(Command::Flush),
            4 => (Command::Zero, 0, Errno::Invalid),
            6 if flags & flag::NO_HOLE == 0 => (Command::Zero, flag::FAST_ZERO, Errno::NoSpace),
            6 => (Command::Fill, flag::NO_HOLE | flag::FAST_ZERO, Errno::NoSpace),
            7 if self.has_allocation && !range.is_empty() => {
                (Command::BlockStatus(flags & flag::REQUEST_ONE != 0), flag::REQUEST_ONE, Errno::Invalid)
            }
            _ => return Err(Errno::Invalid),
        };
        let is_too_long = matches!(command, Command::Read | Command::Write)
            && range.end - range.start > PAYLOAD_BYTES_MAX.into();
        match command {
            _ if flags & !(own_flags | flag::FUA) != 0 || is_too_long => Err(Errno::Invalid),
            Command::Write | Command::Zero | Command::Fill if self.read_only => Err(Errno::NotPermitted),
            _ if range.end > self.size => Err(beyond_the_end),
            Command::Fill if flags & flag::FAST_ZERO != 0 => Err(Errno::NotSupported),
            _ => Ok(command),
        }
    }

    /// A reply without data.
    pub fn reply(self, cookie: u64, result: Result<(), Errno>) -> Bytes {
        match result {
            Ok(()) if self.is_structured => chunk(cookie, 0, &[], 0),
            Err(errno) if self.is_structured => {
                chunk(cookie, 1 << 15 | 1, &[&(errno as u32).to_be_bytes()[..], &[0, 0]].concat(), 0)
            }
            _ => [
                &SIMPLE_MAGIC.to_be_bytes()[..],
                &result.map_or_else(|errno| errno as u32, |()| 0).to_be_bytes(),
                &cookie.to_be_bytes(),
            ]
            .concat()
            .into(),
        }
    }

    /// The reply to a read, which the bytes of `range` must follow.
    pub(crate) fn reply_with_data(self, cookie: u64, range: &Range<u64>) -> Bytes {
        match self.is_structured && !range.is_empty() {
            true => chunk(cookie, 1, &range.start.to_be_bytes(), (range.end - range.start) as u32),
            false => self.reply(cookie, Ok(())),
        }
    }

    /// The reply to a request for the block status.
    pub(crate) fn reply_with_extents(self, cookie: u64, extents: &[Extent]) -> Bytes {
        assert!(self.has_allocation && !extents.is_empty(), "a block status is asked for, and has an extent");
        let numbers = extents.iter().flat_map(|extent| [extent.length, if extent.is_hole { 3 } else { 0 }]);
        chunk(
            cookie,
            5,
            &[ALLOCATION_ID].into_iter().chain(numbers).flat_map(u32::to_be_bytes).collect::<Vec<_>>(),
            0,
        )
    }
}

/// The only chunk of a structured reply. So many `further` bytes of it follow.
fn chunk(cookie: u64, kind: u16, payload: &[u8], further: u32) -> Bytes {
    const DONE: u16 = 1;
    let mut bytes = Vec::with_capacity(20 + payload.len());
    bytes.put_u32(STRUCTURED_MAGIC);
    bytes.put_u16(DONE);
    bytes.put_u16(kind);
    bytes.put_u64(cookie);
    bytes.put_u32(payload.len() as u32 + further);
    bytes.put_slice(payload);
    bytes.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TERMS: Terms =
        Terms { size: 1 << 30, read_only: false, is_structured: false, has_allocation: false };

    fn decode(
        terms: Terms,
        (kind, flags): (u16, u16),
        offset: u64,
        length: u32,
    ) -> Result<Request, Violation> {
        let fields = [
            &REQUEST_MAGIC.to_be_bytes()[..],
            &flags.to_be_bytes(),
            &kind.to_be_bytes(),
            &[7; 8],
            &offset.to_be_bytes(),
            &length.to_be_bytes(),
        ];
        terms.decode(&fields.concat().try_into().expect("a header"))
    }

    #[test]
    fn a_bad_request_gets_the_error_of_the_protocol() {
        for (kind, offset, length, expected) in [
            ((0, 0), TERMS.size - 1, 1, Ok(Command::Read)),
            ((0, 0), TERMS.size, 1, Err(Errno::Invalid)),
            ((1, 0), u64::MAX, 2, Err(Errno::NoSpace)),
            ((0, 0), 0, PAYLOAD_BYTES_MAX + 1, Err(Errno::Invalid)),
            ((6, flag::FAST_ZERO), 0, 1 << 30, Ok(Command::Zero)),
            ((6, flag::NO_HOLE), 0, 1 << 30, Ok(Command::Fill)),
            ((6, flag::NO_HOLE | flag::FAST_ZERO), 0, 1, Err(Errno::NotSupported)),
            ((4, flag::NO_HOLE), 0, 1, Err(Errno::Invalid)),
            ((7, 0), 0, 1, Err(Errno::Invalid)),
            ((99, 0), 0, 0, Err(Errno::Invalid)),
        ] {
            assert_eq!(decode(TERMS, kind, offset, length).expect("framed").command, expected, "{kind:?}");
        }
    }

    #[test]
    fn the_payload_of_a_refused_write_is_still_framed() {
        let request = decode(Terms { read_only: true, ..TERMS }, (1, 0), 0, 512).expect("framed");
        assert_eq!((request.command, request.payload_bytes), (Err(Errno::NotPermitted), 512));
        assert!(decode(TERMS, (1, 0), 0, u32::MAX).is_err());
    }
}
