//! Text that users supply: escaping it for output, and reading it from files as editors save them.
//!
//! The escapes are `\n`, `\r`, `\t`, `\\` and `\xNN` (one per byte), so `printf %b` restores the original.

use std::borrow::Cow;
use std::fmt;
use std::io;
use std::path::Path;

/// Text that displays with escapes. Honours width and alignment.
#[derive(Clone, Copy, Debug)]
pub struct Escaped<'a> {
    bytes: &'a [u8],
    context: Context,
}

/// Where the text is printed, which decides what must be escaped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Context {
    Message,
    Line,
    Word,
}

/// Escapes a name so that it cannot start a line, move the cursor or reorder the text around it. Control and
/// bidirectional formatting characters, invalid UTF-8 and backslashes are escaped; everything else prints unchanged.
pub fn escape<T: AsRef<[u8]> + ?Sized>(text: &T) -> Escaped<'_> {
    Escaped { bytes: text.as_ref(), context: Context::Line }
}

/// Like [`escape`], and escapes whitespace too: for one field of a space-separated record.
pub fn escape_word<T: AsRef<[u8]> + ?Sized>(text: &T) -> Escaped<'_> {
    Escaped { bytes: text.as_ref(), context: Context::Word }
}

/// [`escape`] for a path.
pub fn escape_path(path: &Path) -> Escaped<'_> {
    escape(path.as_os_str().as_encoded_bytes())
}

/// Like [`escape`], but leaves backslashes alone: for a whole message, parts of which may be escaped already.
pub fn escape_message<T: AsRef<[u8]> + ?Sized>(text: &T) -> Escaped<'_> {
    Escaped { bytes: text.as_ref(), context: Context::Message }
}

impl Escaped<'_> {
    fn write_to(&self, out: &mut impl fmt::Write) -> fmt::Result {
        for chunk in self.bytes.utf8_chunks() {
            for character in chunk.valid().chars() {
                match character {
                    '\n' => out.write_str(r"\n")?,
                    '\r' => out.write_str(r"\r")?,
                    '\t' => out.write_str(r"\t")?,
                    '\\' if self.context != Context::Message => out.write_str(r"\\")?,
                    _ if affects_layout(character)
                        || (self.context == Context::Word && character.is_whitespace()) =>
                    {
                        write_hex(out, character.encode_utf8(&mut [0; 4]).as_bytes())?;
                    }
                    _ => out.write_char(character)?,
                }
            }
            write_hex(out, chunk.invalid())?;
        }
        Ok(())
    }
}

impl fmt::Display for Escaped<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if f.width().is_none() && f.precision().is_none() {
            return self.write_to(f);
        }
        let mut text = String::new();
        self.write_to(&mut text)?;
        f.pad(&text)
    }
}

fn write_hex(out: &mut impl fmt::Write, bytes: &[u8]) -> fmt::Result {
    bytes.iter().try_for_each(|byte| write!(out, r"\x{byte:02x}"))
}

/// Joiners (U+200C, U+200D) are not listed: Persian, Indic scripts and emoji need them.
fn affects_layout(character: char) -> bool {
    let is_bidi_control = matches!(
        character,
        '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}'
    );
    let is_line_separator = matches!(character, '\u{2028}' | '\u{2029}');
    let is_zero_width_space = matches!(character, '\u{200b}' | '\u{feff}');
    character.is_control() || is_bidi_control || is_line_separator || is_zero_width_space
}

/// Drops a leading byte order mark and turns CRLF and CR line ends into LF. Line numbers stay as an editor shows them.
pub fn normalize(text: &str) -> Cow<'_, str> {
    let text = text.trim_start_matches('\u{feff}');
    if text.contains('\r') { text.replace("\r\n", "\n").replace('\r', "\n").into() } else { text.into() }
}

/// Decodes the contents of a text file, UTF-8 or UTF-16 with a byte order mark, and [`normalize`]s it.
///
/// # Errors
/// [`io::ErrorKind::InvalidData`] if the bytes are in neither encoding.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    let (text, encoding, has_errors) = encoding_rs::UTF_8.decode(bytes);
    if has_errors {
        let before = text.split(char::REPLACEMENT_CHARACTER).next().unwrap_or_default();
        let line = normalize(before).matches('\n').count() + 1;
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("line {line} is not valid {}; save it as UTF-8", encoding.name()),
        ));
    }
    Ok(normalize(&text).into_owned())
}

/// The [decoded](decode) text of a file that a person may have saved.
///
/// # Errors
/// It cannot be read, is not text, or is longer than 1 MiB.
pub fn read(path: &Path) -> io::Result<String> {
    const BYTES_MAX: u64 = 1 << 20;
    let mut bytes = Vec::new();
    if io::Read::read_to_end(&mut io::Read::take(std::fs::File::open(path)?, BYTES_MAX + 1), &mut bytes)?
        as u64
        > BYTES_MAX
    {
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, "it is longer than 1 MiB"));
    }
    decode(&bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_names_print_unchanged() {
        for name in ["", "report 2.txt", "a'b\"c", "Größe", "日本語", "می\u{200c}خواهم"] {
            assert_eq!(escape(name).to_string(), name);
        }
        assert_eq!(format!("{:<6}|{:>4}", escape("a\n"), escape_word("b")), r"a\n   |   b");
    }

    #[test]
    fn names_cannot_forge_lines_or_terminal_sequences() {
        assert_eq!(escape("x\nclean\r\t\\n").to_string(), r"x\nclean\r\t\\n");
        assert_eq!(escape("\x1b[2J\x7f\u{9b}").to_string(), r"\x1b[2J\x7f\xc2\x9b");
        assert_eq!(escape("a\u{202e}b\u{2028}").to_string(), r"a\xe2\x80\xaeb\xe2\x80\xa8");
        assert_eq!(escape(b"a\xff\xc3").to_string(), r"a\xff\xc3");
        assert_eq!(escape_path(Path::new("/a\nb")).to_string(), r"/a\nb");
    }

    #[test]
    fn a_word_stays_one_field() {
        assert_eq!(escape_word("x token 43\u{a0}y").to_string(), r"x\x20token\x2043\xc2\xa0y");
    }

    #[test]
    fn a_message_is_not_escaped_twice() {
        let message = format!("no file {}\n", escape("a\\\n"));
        assert_eq!(escape_message(&message).to_string(), r"no file a\\\n\n");
    }

    #[test]
    fn files_read_the_same_however_they_were_saved() {
        let utf16 =
            |unit: fn(u16) -> [u8; 2]| "\u{feff}é\r\n\r\nb\r\n".encode_utf16().flat_map(unit).collect();
        let saved: [Vec<u8>; 5] = [
            "é\n\nb\n".into(),
            "\u{feff}é\r\n\r\nb\r\n".into(),
            "é\r\rb\r".into(),
            utf16(u16::to_le_bytes),
            utf16(u16::to_be_bytes),
        ];
        for bytes in saved {
            assert_eq!(decode(&bytes).expect("text"), "é\n\nb\n", "{bytes:?}");
        }
        assert!(decode(b"a\rb\xe9\r").expect_err("Latin-1").to_string().starts_with("line 2 "));
        assert!(decode(b"\xff\xfea").is_err());
    }
}
