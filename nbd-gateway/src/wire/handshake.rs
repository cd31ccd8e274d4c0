//! The handshake: options, until the client has chosen an export.

use super::{ALLOCATION_ID, PAYLOAD_BYTES_MAX, Terms, Violation};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

const OPTION_MAGIC: &[u8] = b"IHAVEOPT";
const REPLY_MAGIC: u64 = 0x0003_e889_0455_65a9;
const FIXED_NEWSTYLE: u32 = 1;
const NO_ZEROES: u32 = 2;
/// A longer option ends the connection.
const OPTION_BYTES_MAX: usize = 64 << 10;
const NAME_BYTES_MAX: usize = 4096;
const ALLOCATION: &[u8] = b"base:allocation";

mod option {
    pub(super) const EXPORT_NAME: u32 = 1;
    pub(super) const ABORT: u32 = 2;
    pub(super) const LIST: u32 = 3;
    pub(super) const STARTTLS: u32 = 5;
    pub(super) const INFO: u32 = 6;
    pub(super) const GO: u32 = 7;
    pub(super) const STRUCTURED_REPLY: u32 = 8;
    pub(super) const LIST_META_CONTEXT: u32 = 9;
    pub(super) const SET_META_CONTEXT: u32 = 10;
}

mod reply {
    pub(super) const ACK: u32 = 1;
    pub(super) const SERVER: u32 = 2;
    pub(super) const INFO: u32 = 3;
    pub(super) const META_CONTEXT: u32 = 4;
    pub(super) const ERR_UNSUP: u32 = 1 << 31 | 1;
    pub(super) const ERR_POLICY: u32 = 1 << 31 | 2;
    pub(super) const ERR_INVALID: u32 = 1 << 31 | 3;
    pub(super) const ERR_TLS_REQD: u32 = 1 << 31 | 5;
    pub(super) const ERR_UNKNOWN: u32 = 1 << 31 | 6;
}

/// What the driver does next, after it has sent [`Handshake::take_output`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Reads so many bytes, and passes them to [`Handshake::handle_bytes`].
    Read(usize),
    /// Passes the names of the exports to [`Handshake::handle_names`].
    List,
    /// Passes this export to [`Handshake::handle_export`]. The flag says that the client is going to use it.
    Find(Vec<u8>, bool),
    /// Makes a TLS handshake, and then goes on with [`Handshake::next_option`].
    StartTls,
    /// Begins the transmission phase.
    Transmit(Terms),
    /// Closes the connection.
    Close,
}

/// An export as a client sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Description {
    /// In bytes.
    pub size: u64,
    /// It cannot be written.
    pub read_only: bool,
}

/// Why a client does not get an export, in a sentence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// There is none of that name.
    Unknown(String),
    /// It is locked, or may not be used.
    Denied(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum State {
    ClientFlags,
    Header,
    Data,
    /// The driver is asked about this export.
    Finding(Vec<u8>),
}

/// See the module.
#[derive(Debug)]
pub struct Handshake {
    state: State,
    /// The option that is being answered.
    option: u32,
    /// The server has TLS, and the client has not started it.
    lacks_tls: bool,
    has_tls: bool,
    pads: bool,
    is_structured: bool,
    /// The export for which the client has chosen `base:allocation`.
    allocation_of: Option<Vec<u8>>,
    output: BytesMut,
}

impl Handshake {
    /// The greeting is the first output.
    pub fn new(requires_tls: bool) -> (Self, Step) {
        let mut output = BytesMut::from(&b"NBDMAGIC"[..]);
        output.put_slice(OPTION_MAGIC);
        output.put_u16((FIXED_NEWSTYLE | NO_ZEROES) as u16);
        let handshake = Self {
            state: State::ClientFlags,
            option: 0,
            lacks_tls: requires_tls,
            has_tls: false,
            pads: true,
            is_structured: false,
            allocation_of: None,
            output,
        };
        (handshake, Step::Read(4))
    }

    /// The bytes to send.
    pub fn take_output(&mut self) -> Bytes {
        self.output.split().freeze()
    }

    /// Waits for an option.
    pub fn next_option(&mut self) -> Step {
        self.state = State::Header;
        Step::Read(16)
    }

    /// Takes the bytes of a [`Step::Read`].
    pub fn handle_bytes(&mut self, mut bytes: &[u8]) -> Result<Step, Violation> {
        match self.state {
            State::ClientFlags => {
                let flags = bytes.get_u32();
                if flags & !(FIXED_NEWSTYLE | NO_ZEROES) != 0 {
                    return Err(Violation("the client has unknown flags"));
                }
                self.pads = flags & NO_ZEROES == 0;
                Ok(self.next_option())
            }
            State::Header => {
                let mut rest =
                    bytes.strip_prefix(OPTION_MAGIC).ok_or(Violation("an option lacks its magic number"))?;
                (self.option, self.state) = (rest.get_u32(), State::Data);
                let length = Some(rest.get_u32() as usize).filter(|length| *length <= OPTION_BYTES_MAX);
                length.map(Step::Read).ok_or(Violation("an option is too long"))
            }
            State::Data => Ok(self.handle_option(bytes).unwrap_or_else(|| {
                self.refuse(reply::ERR_INVALID, "the option is malformed or out of place")
            })),
            State::Finding(_) => unreachable!("no bytes are read while an export is looked for"),
        }
    }

    /// `None` if it is invalid.
    fn handle_option(&mut self, mut data: &[u8]) -> Option<Step> {
        let is_bare = data.is_empty().then_some(());
        match self.option {
            option::ABORT => {
                self.reply(reply::ACK, &[]);
                Some(Step::Close)
            }
            option::STARTTLS if self.lacks_tls => {
                is_bare?;
                (self.lacks_tls, self.has_tls) = (false, true);
                self.reply(reply::ACK, &[]);
                Some(Step::StartTls)
            }
            option::STARTTLS => {
                (!self.has_tls).then(|| self.refuse(reply::ERR_POLICY, "this server has no TLS"))
            }
            // That option has no way to say why.
            option::EXPORT_NAME if self.lacks_tls || data.len() > NAME_BYTES_MAX => Some(Step::Close),
            _ if self.lacks_tls => Some(self.refuse(reply::ERR_TLS_REQD, "this server needs TLS")),
            option::EXPORT_NAME => Some(self.find(data)),
            option::LIST => is_bare.map(|()| Step::List),
            option::INFO | option::GO => {
                let (name, requests) = (text(&mut data)?, data.try_get_u16().ok()?);
                (data.len() == 2 * usize::from(requests)).then(|| self.find(name))
            }
            option::STRUCTURED_REPLY => {
                is_bare.filter(|()| !self.is_structured)?;
                self.is_structured = true;
                Some(self.acknowledge())
            }
            option::LIST_META_CONTEXT | option::SET_META_CONTEXT => self.handle_contexts(data),
            _ => Some(self.refuse(reply::ERR_UNSUP, "this server does not know the option")),
        }
    }

    fn handle_contexts(&mut self, mut data: &[u8]) -> Option<Step> {
        let is_choice = self.option == option::SET_META_CONTEXT;
        if is_choice {
            self.allocation_of = None;
        }
        let (name, count) = (text(&mut data)?, data.try_get_u32().ok()?);
        let mut is_wanted = count == 0 && !is_choice;
        for _ in 0..count {
            let query = text(&mut data)?;
            is_wanted |= query == ALLOCATION || (query == b"base:" && !is_choice);
        }
        if !data.is_empty() || (is_choice && !self.is_structured) {
            return None;
        }
        if is_wanted {
            let id = if is_choice { ALLOCATION_ID } else { 0 };
            self.reply(reply::META_CONTEXT, &[&id.to_be_bytes(), ALLOCATION]);
        }
        if is_wanted && is_choice {
            self.allocation_of = Some(name.to_vec());
        }
        Some(self.acknowledge())
    }

    fn find(&mut self, name: &[u8]) -> Step {
        self.state = State::Finding(name.to_vec());
        Step::Find(name.to_vec(), self.option != option::INFO)
    }

    /// Answers a [`Step::List`].
    pub fn handle_names(&mut self, names: Result<Vec<Vec<u8>>, Refusal>) -> Step {
        let names = match names {
            Ok(names) => names,
            Err(Refusal::Unknown(why) | Refusal::Denied(why)) => return self.refuse(reply::ERR_POLICY, &why),
        };
        for name in names {
            self.reply(reply::SERVER, &[&(name.len() as u32).to_be_bytes(), &name]);
        }
        self.acknowledge()
    }

    /// Answers a [`Step::Find`].
    pub fn handle_export(&mut self, found: Result<Description, Refusal>) -> Step {
        let State::Finding(name) = &self.state else { unreachable!("no export was asked for") };
        let Description { size, read_only } = match found {
            Ok(description) => description,
            Err(_) if self.option == option::EXPORT_NAME => return Step::Close,
            Err(Refusal::Unknown(why)) => return self.refuse(reply::ERR_UNKNOWN, &why),
            Err(Refusal::Denied(why)) => return self.refuse(reply::ERR_POLICY, &why),
        };
        let has_allocation = self.allocation_of.as_ref() == Some(name);
        let terms = Terms { size, read_only, is_structured: self.is_structured, has_allocation };
        let export = [&size.to_be_bytes()[..], &terms.flags().to_be_bytes()].concat();
        if self.option == option::EXPORT_NAME {
            self.output.put_slice(&export);
            self.output.put_bytes(0, if self.pads { 124 } else { 0 });
            return Step::Transmit(terms);
        }
        self.reply(reply::INFO, &[&0_u16.to_be_bytes(), &export]);
        // The least, preferred and largest size of a request.
        self.reply(
            reply::INFO,
            &[&3_u16.to_be_bytes(), &[1, 4096, PAYLOAD_BYTES_MAX].map(u32::to_be_bytes).concat()],
        );
        let next = self.acknowledge();
        if self.option == option::GO { Step::Transmit(terms) } else { next }
    }

    fn acknowledge(&mut self) -> Step {
        self.reply(reply::ACK, &[]);
        self.next_option()
    }

    fn refuse(&mut self, kind: u32, why: &str) -> Step {
        self.reply(kind, &[&why.as_bytes()[..why.floor_char_boundary(NAME_BYTES_MAX / 4)]]);
        self.next_option()
    }

    fn reply(&mut self, kind: u32, parts: &[&[u8]]) {
        self.output.put_u64(REPLY_MAGIC);
        let length = parts.iter().map(|part| part.len() as u32).sum();
        [self.option, kind, length].into_iter().for_each(|number| self.output.put_u32(number));
        parts.iter().for_each(|part| self.output.put_slice(part));
    }
}

/// Takes a string that follows its length.
fn text<'a>(data: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = Some(data.try_get_u32().ok()? as usize).filter(|length| *length <= NAME_BYTES_MAX)?;
    data.split_off(..length)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DISK: Description = Description { size: 1 << 20, read_only: false };

    fn greeted(requires_tls: bool) -> Handshake {
        let (mut handshake, _) = Handshake::new(requires_tls);
        assert_eq!(handshake.handle_bytes(&3_u32.to_be_bytes()), Ok(Step::Read(16)));
        assert_eq!(handshake.take_output(), b"NBDMAGICIHAVEOPT\0\x03"[..]);
        handshake
    }

    /// The next step, and the kind of the first reply.
    fn ask(handshake: &mut Handshake, option: u32, data: &[u8]) -> (Step, Option<u32>) {
        let header = [OPTION_MAGIC, &option.to_be_bytes(), &(data.len() as u32).to_be_bytes()].concat();
        assert_eq!(handshake.handle_bytes(&header), Ok(Step::Read(data.len())));
        let step = handshake.handle_bytes(data).expect("framed");
        (step, handshake.take_output().get(12..16).map(|mut kind| kind.get_u32()))
    }

    #[test]
    fn nothing_is_told_before_tls() {
        let mut handshake = greeted(true);
        for option in [option::LIST, option::INFO, option::GO, option::STRUCTURED_REPLY, 99] {
            assert_eq!(ask(&mut handshake, option, b""), (Step::Read(16), Some(reply::ERR_TLS_REQD)));
        }
        assert_eq!(ask(&mut greeted(true), option::EXPORT_NAME, b"disk"), (Step::Close, None));
        assert_eq!(ask(&mut handshake, option::STARTTLS, b""), (Step::StartTls, Some(reply::ACK)));
        handshake.next_option();
        assert_eq!(ask(&mut handshake, option::STARTTLS, b"").1, Some(reply::ERR_INVALID));
        assert_eq!(ask(&mut handshake, option::LIST, b""), (Step::List, None));
    }

    #[test]
    fn a_bad_option_is_refused_and_the_next_one_is_understood() {
        let mut handshake = greeted(false);
        assert_eq!(ask(&mut handshake, 99, b"xyz").1, Some(reply::ERR_UNSUP));
        assert_eq!(ask(&mut handshake, option::GO, b"\0\0\0\x09a\0\0").1, Some(reply::ERR_INVALID));
        assert_eq!(ask(&mut handshake, option::SET_META_CONTEXT, &[0; 8]).1, Some(reply::ERR_INVALID));
        assert_eq!(ask(&mut handshake, option::INFO, b"\0\0\0\x01a\0\0").0, Step::Find(b"a".to_vec(), false));
        assert_eq!(handshake.handle_export(Ok(DISK)), Step::Read(16));
    }

    #[test]
    fn a_context_counts_only_for_the_export_that_it_was_chosen_for() {
        for (name, expected) in [(b"\0\0\0\x01a\0\0", true), (b"\0\0\0\x01b\0\0", false)] {
            let mut handshake = greeted(false);
            ask(&mut handshake, option::STRUCTURED_REPLY, b"");
            let choice = [b"\0\0\0\x01a\0\0\0\x01\0\0\0\x0f", ALLOCATION].concat();
            assert_eq!(ask(&mut handshake, option::SET_META_CONTEXT, &choice).1, Some(reply::META_CONTEXT));
            ask(&mut handshake, option::GO, name);
            assert!(
                matches!(handshake.handle_export(Ok(DISK)), Step::Transmit(terms) if terms.has_allocation == expected)
            );
        }
    }
}
