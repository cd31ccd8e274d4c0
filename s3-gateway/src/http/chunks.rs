//! Bounds the chunks of an `aws-chunked` body, each of which `s3s` holds in memory. Pure.
//!
//! Some clients send a whole object as one unsigned chunk, so those are cut into smaller ones. A signed chunk has to stay as it
//! is, and is refused if it is too large.

use bytes::Bytes;
use s3s::{S3Result, s3_error};

/// Largest chunk with a signature of its own.
pub const SIGNED_CHUNK_BYTES_MAX: u64 = 8 << 20;
/// Longest line before a chunk.
const LINE_BYTES_MAX: usize = 256;
const CRLF: &[u8] = b"\r\n";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Line,
    /// Bytes that are left of a chunk's data, and whether it is signed.
    Data(u64, bool),
    /// Bytes that have come of the line end after the data.
    LineEnd(usize, bool),
    /// The last chunk has begun. `s3s` limits what follows.
    Trailers,
}

/// See the module.
#[derive(Debug)]
pub struct Chunks {
    state: State,
    line: Vec<u8>,
}

impl Default for Chunks {
    fn default() -> Self {
        Self { state: State::Line, line: Vec::new() }
    }
}

impl Chunks {
    /// Takes the next bytes of the body, and hands on those that take their place.
    pub fn feed(&mut self, mut input: Bytes, mut output: impl FnMut(Bytes)) -> S3Result {
        while !input.is_empty() {
            self.state = match self.state {
                State::Line => {
                    let end = input.iter().take(LINE_BYTES_MAX + 1).position(|byte| *byte == b'\n');
                    let taken = end.map_or(input.len().min(LINE_BYTES_MAX + 1), |end| end + 1);
                    self.line.extend_from_slice(&input.split_to(taken));
                    match end {
                        _ if self.line.len() > LINE_BYTES_MAX => return Err(malformed()),
                        Some(_) => begin(std::mem::take(&mut self.line), &mut output)?,
                        None => State::Line,
                    }
                }
                State::Data(left, is_signed) => {
                    let data = input.split_to(left.min(input.len() as u64) as usize);
                    let left = left - data.len() as u64;
                    if is_signed {
                        output(data);
                    } else {
                        [format!("{:x}\r\n", data.len()).into(), data, CRLF.into()]
                            .into_iter()
                            .for_each(&mut output);
                    }
                    if left == 0 { State::LineEnd(0, is_signed) } else { State::Data(left, is_signed) }
                }
                State::LineEnd(seen, is_signed) => {
                    if input.split_to(1) != CRLF[seen..=seen] {
                        return Err(malformed());
                    }
                    if seen == 1 && is_signed {
                        output(CRLF.into());
                    }
                    if seen == 0 { State::LineEnd(1, is_signed) } else { State::Line }
                }
                State::Trailers => {
                    output(std::mem::take(&mut input));
                    State::Trailers
                }
            };
        }
        Ok(())
    }

    /// The body has ended.
    pub fn finish(&self) -> S3Result {
        match self.state {
            State::Trailers => Ok(()),
            _ => Err(s3_error!(IncompleteBody, "The aws-chunked body ends before its last chunk.")),
        }
    }
}

fn begin(line: Vec<u8>, output: &mut impl FnMut(Bytes)) -> S3Result<State> {
    let text =
        std::str::from_utf8(&line).ok().and_then(|text| text.strip_suffix("\r\n")).ok_or_else(malformed)?;
    let (digits, is_signed) = text.split_once(';').map_or((text, false), |(digits, _)| (digits, true));
    let is_plain = digits.bytes().all(|byte| byte.is_ascii_hexdigit()) && (digits.len() <= 8 || !is_signed);
    let size = u64::from_str_radix(digits, 16).ok().filter(|_| is_plain).ok_or_else(malformed)?;
    if is_signed && size > SIGNED_CHUNK_BYTES_MAX {
        return Err(s3_error!(EntityTooLarge, "A signed chunk has at most {SIGNED_CHUNK_BYTES_MAX} bytes."));
    }
    if is_signed || size == 0 {
        output(line.into());
    }
    Ok(if size == 0 { State::Trailers } else { State::Data(size, is_signed) })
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
    fn unsigned_chunks_are_cut_and_signed_ones_kept() {
        assert_eq!(
            pass("5\r\nhello\r\n0\r\nx:y\r\n", 4).as_deref(),
            Ok("1\r\nh\r\n4\r\nello\r\n0\r\nx:y\r\n")
        );
        let signed = "5;chunk-signature=s\r\nhello\r\n0;chunk-signature=t\r\n\r\n";
        (1..signed.len()).for_each(|step| assert_eq!(pass(signed, step).as_deref(), Ok(signed)));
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
