//! Decodes an `aws-chunked` body, and checks the signatures of its chunks. It holds none of them in memory. Pure.

use super::v4::Chain;
use crate::request::to_header;
use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use hyper::HeaderMap;
use s3s::{S3Result, s3_error};

/// Largest chunk with a signature of its own. No more is stored before it is known to be genuine.
pub(crate) const SIGNED_CHUNK_BYTES_MAX: u64 = 8 << 20;
/// Longest line before a chunk, and most bytes behind the last one.
const LINE_BYTES_MAX: usize = 256;
const TRAILER_BYTES_MAX: usize = 4096;
const CRLF: &[u8] = b"\r\n";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Line,
    /// Bytes that are left of a chunk's data.
    Data(u64),
    /// Bytes that have come of the line end after the data.
    LineEnd(usize),
    Trailers,
}

/// See the module. The default is for chunks without signatures.
#[derive(Default)]
pub struct Chunks {
    state: State,
    /// The line or the trailers so far.
    text: Vec<u8>,
    /// With the hash of the current chunk so far.
    signatures: Option<(Chain, Context)>,
    /// The current chunk's signature.
    claimed: String,
}

impl Chunks {
    pub(super) fn signed(chain: Chain) -> Self {
        Self { signatures: Some((chain, Context::new(&SHA256))), ..Self::default() }
    }

    /// Takes the next bytes of the body, and hands on the data in them.
    pub fn feed(&mut self, mut input: Bytes, mut output: impl FnMut(Bytes)) -> S3Result {
        while !input.is_empty() {
            self.state = match self.state {
                State::Line => {
                    let end = input.iter().take(LINE_BYTES_MAX + 1).position(|byte| *byte == b'\n');
                    let taken = end.map_or(input.len().min(LINE_BYTES_MAX + 1), |end| end + 1);
                    self.text.extend_from_slice(&input.split_to(taken));
                    match end {
                        _ if self.text.len() > LINE_BYTES_MAX => return Err(malformed()),
                        Some(_) => self.begin()?,
                        None => State::Line,
                    }
                }
                State::Data(left) => {
                    let data = input.split_to(left.min(input.len() as u64) as usize);
                    let left = left - data.len() as u64;
                    self.signatures.iter_mut().for_each(|(_, hasher)| hasher.update(&data));
                    output(data);
                    if left == 0 { self.verify().map(|()| State::LineEnd(0))? } else { State::Data(left) }
                }
                State::LineEnd(seen) if input.split_to(1) != CRLF[seen..=seen] => return Err(malformed()),
                State::LineEnd(0) => State::LineEnd(1),
                State::LineEnd(_) => State::Line,
                State::Trailers if self.text.len() + input.len() > TRAILER_BYTES_MAX => {
                    return Err(malformed());
                }
                State::Trailers => {
                    self.text.extend_from_slice(&std::mem::take(&mut input));
                    State::Trailers
                }
            };
        }
        Ok(())
    }

    fn begin(&mut self) -> S3Result<State> {
        let line = std::mem::take(&mut self.text);
        let text =
            str::from_utf8(&line).ok().and_then(|text| text.strip_suffix("\r\n")).ok_or_else(malformed)?;
        let (digits, claimed) = text.split_once(";chunk-signature=").unwrap_or((text, ""));
        let size = u64::from_str_radix(digits, 16)
            .ok()
            .filter(|_| !digits.starts_with('+'))
            .ok_or_else(malformed)?;
        if size > SIGNED_CHUNK_BYTES_MAX && (self.signatures.is_some() || !claimed.is_empty()) {
            return Err(s3_error!(
                EntityTooLarge,
                "A signed chunk has at most {SIGNED_CHUNK_BYTES_MAX} bytes."
            ));
        }
        claimed.clone_into(&mut self.claimed);
        if size == 0 { self.verify().map(|()| State::Trailers) } else { Ok(State::Data(size)) }
    }

    fn verify(&mut self) -> S3Result {
        let Some((chain, hasher)) = &mut self.signatures else { return Ok(()) };
        chain.check_chunk(std::mem::replace(hasher, Context::new(&SHA256)).finish().as_ref(), &self.claimed)
    }

    /// The body has ended.
    pub fn finish(&self) -> S3Result {
        self.trailers().map(drop)
    }

    /// Likewise, and returns the headers behind it.
    pub(crate) fn trailers(&self) -> S3Result<HeaderMap> {
        if self.state != State::Trailers {
            return Err(s3_error!(IncompleteBody, "The aws-chunked body ends before its last chunk."));
        }
        let (mut trailers, mut signed, mut claimed) = (HeaderMap::new(), String::new(), "");
        for line in str::from_utf8(&self.text)
            .map_err(|_| malformed())?
            .lines()
            .filter(|line| !line.trim().is_empty())
        {
            let (name, value) = line.split_once(':').ok_or_else(malformed)?;
            let (name, value) = (name.trim().to_ascii_lowercase(), value.trim());
            if name == "x-amz-trailer-signature" {
                claimed = value;
            } else {
                signed.extend([&name, ":", value, "\n"]);
                trailers.extend([to_header(&name, value)?]);
            }
        }
        match &self.signatures {
            Some((chain, _)) if !trailers.is_empty() => {
                chain.clone().check_trailers(&signed, claimed).map(|()| trailers)
            }
            _ => Ok(trailers),
        }
    }
}

fn malformed() -> s3s::S3Error {
    s3_error!(InvalidRequest, "The body is not in the format aws-chunked.")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pass(body: &str, step: usize) -> Result<String, String> {
        let (mut chunks, mut all) = (Chunks::default(), Vec::new());
        let mut feed =
            |piece| chunks.feed(Bytes::copy_from_slice(piece), |bytes| all.extend_from_slice(&bytes));
        let fed = body.as_bytes().chunks(step).try_for_each(&mut feed).and_then(|()| chunks.finish());
        fed.map(|()| String::from_utf8_lossy(&all).into_owned())
            .map_err(|error| error.code().as_str().to_owned())
    }

    #[test]
    fn the_data_is_the_same_however_it_arrives() {
        let body = "2\r\nhe\r\n3\r\nllo\r\n0\r\nx:y\r\n\r\n";
        (1..body.len()).for_each(|step| assert_eq!(pass(body, step).as_deref(), Ok("hello")));
    }

    #[test]
    fn a_cut_malformed_or_oversized_body_is_refused() {
        for (body, code) in [
            ("5\r\nhello\r\n", "IncompleteBody"),
            ("5\r\nhel", "IncompleteBody"),
            ("5\r\nhello!\r\n0\r\n", "InvalidRequest"),
            ("+5\r\nhello\r\n0\r\n", "InvalidRequest"),
            (&"0".repeat(1000), "InvalidRequest"),
            ("800001;chunk-signature=s\r\n", "EntityTooLarge"),
        ] {
            assert_eq!(pass(body, 7), Err(code.to_owned()), "{body:?}");
        }
    }
}
