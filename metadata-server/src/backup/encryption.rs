//! Backups that are encrypted to public keys, with age. `docs/internals/FORMATS.md` draws the file.
//!
//! The head stays readable, and a checksum covers the encrypted bytes. So a server without any private key can tell its backups
//! apart, and find the damaged ones.

#![allow(deprecated, reason = "the age-keygen of most distributions makes only X25519 keys")]

use super::BackupError;
use super::format::{self, BackupReader, Summary};
use age::stream::StreamWriter;
use age::{DecryptError, Decryptor, Encryptor, Identity, Recipient, pq, x25519};
use protocol::crc32c::crc32c_append;
use protocol::meta::BackupHead;
use protocol::settings::{BACKUP_RECIPIENT, Setting};
use std::fs::File;
use std::io::{self, BufReader, Read, Write};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;

/// The version of an encrypted file.
pub(super) const ENCRYPTED_FORMAT: u32 = 3;
const END_MAGIC: [u8; 4] = *b"zenc";
/// Magic, checksum and length of the encrypted bytes, and rows.
const TRAILER_BYTES: usize = 24;
const BUFFER_BYTES: usize = 256 << 10;
const KEY_PREFIX: &str = "AGE-SECRET-KEY-";

/// The public keys to which a backup is encrypted. Without any, it is not.
#[derive(Clone, Default)]
pub struct Recipients {
    keys: Vec<Arc<dyn Recipient + Send + Sync>>,
    are_post_quantum: bool,
}

impl std::fmt::Debug for Recipients {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Recipients({})", self.keys.len())
    }
}

impl std::str::FromStr for Recipients {
    type Err = String;

    /// Takes a value of the setting [`BACKUP_RECIPIENT`].
    fn from_str(text: &str) -> Result<Self, String> {
        let text = Setting::named(BACKUP_RECIPIENT).and_then(|setting| setting.canonical(text));
        let text = text.map_err(|error| error.to_string())?;
        let mut all =
            Self { keys: Vec::new(), are_post_quantum: text.starts_with("age1pq1") && text.len() > 1000 };
        for key in text.split(',').filter(|key| *key != "off") {
            all.keys.push(match all.are_post_quantum {
                true => Arc::new(key.parse::<pq::Recipient>()?),
                false => Arc::new(key.parse::<x25519::Recipient>()?),
            });
        }
        Ok(all)
    }
}

impl Recipients {
    /// Whether a backup for them is in clear.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }
}

/// Private keys that may open a backup.
#[derive(Clone, Default)]
pub struct Keys(Vec<Arc<dyn Identity + Send + Sync>>);

// They never change, and `Succession` has to keep these traits.
impl std::panic::UnwindSafe for Keys {}
impl std::panic::RefUnwindSafe for Keys {}

impl std::fmt::Debug for Keys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Keys({})", self.0.len())
    }
}

impl Keys {
    /// Reads a file from `age-keygen`.
    ///
    /// # Errors
    /// It cannot be read, or has no usable key. The message never quotes a key.
    pub fn load(path: &Path) -> Result<Self, BackupError> {
        let keys = protocol::text::read(path).and_then(|text| Self::parse(&text).map_err(io::Error::other));
        keys.map_err(BackupError::io("use the key in", path))
    }

    fn parse(text: &str) -> Result<Self, &'static str> {
        let lines =
            text.lines().map(|line| line.trim().to_uppercase()).filter(|line| line.starts_with(KEY_PREFIX));
        let parse = |line: String| match line.parse::<pq::Identity>() {
            Ok(key) => Ok(Arc::new(key) as Arc<dyn Identity + Send + Sync>),
            Err(_) => line.parse::<x25519::Identity>().map(|key| Arc::new(key) as _),
        };
        match lines.map(parse).collect::<Result<Vec<_>, _>>() {
            Err(_) => Err("a key there is incomplete or mistyped"),
            Ok(keys) if !keys.is_empty() => Ok(Self(keys)),
            Ok(_) if text.contains("age-encryption.org") || text.contains("AGE ENCRYPTED FILE") => {
                Err("it has a passphrase; give it as <(age --decrypt FILE)")
            }
            Ok(_) => {
                Err("it has no line that begins with AGE-SECRET-KEY, as the private keys of age-keygen do")
            }
        }
    }
}

/// Counts and sums the bytes that pass.
struct Summing<T> {
    inner: T,
    crc: u32,
    bytes: u64,
}

impl<W: Write> Write for Summing<W> {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(buffer)?;
        (self.crc, self.bytes) = (crc32c_append(self.crc, &buffer[..written]), self.bytes + written as u64);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

impl<T> Summing<T> {
    fn new(inner: T) -> Self {
        Self { inner, crc: 0, bytes: 0 }
    }

    fn trailer(&self, rows: u64) -> Vec<u8> {
        let crc = crc32c_append(self.crc, &rows.to_le_bytes());
        [&END_MAGIC[..], &crc.to_le_bytes(), &self.bytes.to_le_bytes(), &rows.to_le_bytes()].concat()
    }
}

/// What a [`BackupWriter`](format::BackupWriter) writes to. It encrypts if there are recipients.
pub struct Envelope<W: Write>(Layer<W>);

enum Layer<W: Write> {
    Clear(W),
    /// With a further key, which exists only in memory, for reading the file back.
    Encrypted(Box<StreamWriter<Summing<W>>>, Keys),
}

impl<W: Write> Envelope<W> {
    /// Begins the file of a backup with this head.
    ///
    /// # Errors
    /// The disk.
    pub fn new(mut out: W, head: &BackupHead, recipients: &Recipients) -> io::Result<Self> {
        if recipients.is_empty() {
            return Ok(Self(Layer::Clear(out)));
        }
        format::write_head(&mut out, head, ENCRYPTED_FORMAT)?;
        let (own, public): (Arc<dyn Identity + Send + Sync>, Box<dyn Recipient>) =
            if recipients.are_post_quantum {
                let key = pq::Identity::generate();
                let public = Box::new(key.to_public());
                (Arc::new(key), public)
            } else {
                let key = x25519::Identity::generate();
                let public = Box::new(key.to_public());
                (Arc::new(key), public)
            };
        let encryptor = Encryptor::with_recipients(
            recipients.keys.iter().map(|key| &**key as &dyn Recipient).chain([&*public]),
        );
        let stream = encryptor.map_err(io::Error::other)?.wrap_output(Summing::new(out))?;
        Ok(Self(Layer::Encrypted(Box::new(stream), Keys(vec![own]))))
    }

    /// Ends the file of a backup with so many rows. Returns the keys with which the caller can verify it.
    ///
    /// # Errors
    /// The disk.
    pub fn finish(self, rows: u64) -> io::Result<(W, Keys)> {
        match self.0 {
            Layer::Clear(out) => Ok((out, Keys::default())),
            Layer::Encrypted(stream, keys) => {
                let mut out = stream.finish()?;
                let trailer = out.trailer(rows);
                out.inner.write_all(&trailer).map(|()| (out.inner, keys))
            }
        }
    }
}

impl<W: Write> Write for Envelope<W> {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        match &mut self.0 {
            Layer::Clear(out) => out.write(buffer),
            Layer::Encrypted(stream, _) => stream.write(buffer),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match &mut self.0 {
            Layer::Clear(out) => out.flush(),
            Layer::Encrypted(stream, _) => stream.flush(),
        }
    }
}

/// A backup's file, clear or encrypted, whose head has been read.
pub struct BackupFile<'a> {
    path: &'a Path,
    input: BufReader<File>,
    opening: format::Opening,
}

impl<'a> BackupFile<'a> {
    /// Opens it.
    ///
    /// # Errors
    /// The disk, or it is no backup that this version reads.
    pub fn open(path: &'a Path) -> Result<Self, BackupError> {
        let mut input =
            BufReader::with_capacity(BUFFER_BYTES, File::open(path).map_err(BackupError::io("open", path))?);
        Ok(Self { opening: format::read_head(&mut input, path)?, path, input })
    }

    /// What it is of. Only [`Self::read`] confirms that of an encrypted file.
    pub fn head(&self) -> &BackupHead {
        &self.opening.head
    }

    /// Whether reading it needs a key.
    pub fn is_encrypted(&self) -> bool {
        self.opening.format == ENCRYPTED_FORMAT
    }

    fn damaged(&self, offset: u64, why: &str) -> BackupError {
        BackupError::Damaged { path: self.path.to_owned(), offset, why: why.into() }
    }

    /// The length of the encrypted bytes, and the trailer behind them.
    fn extent(&self) -> Result<(u64, [u8; TRAILER_BYTES]), BackupError> {
        let (file, mut trailer) = (self.input.get_ref(), [0; TRAILER_BYTES]);
        let found = file.metadata().map_err(BackupError::io("read", self.path))?;
        if !found.is_file() {
            return Err(BackupError::io("read", self.path)(io::Error::other(
                "an encrypted backup has to be in a file",
            )));
        }
        let end = found.len().saturating_sub(TRAILER_BYTES as u64);
        file.read_exact_at(&mut trailer, end).map_err(BackupError::io("read", self.path))?;
        match end.checked_sub(self.opening.bytes) {
            Some(bytes) if trailer.starts_with(&END_MAGIC) && trailer[8..16] == bytes.to_le_bytes() => {
                Ok((bytes, trailer))
            }
            _ => Err(self.damaged(end, "it does not end with its trailer")),
        }
    }

    /// Begins to read its rows.
    ///
    /// # Errors
    /// It is damaged, or encrypted to none of these keys.
    pub fn read(self, keys: &Keys) -> Result<BackupReader<Box<dyn Read>>, BackupError> {
        let (path, offset) = (self.path, self.opening.bytes);
        if !self.is_encrypted() {
            return Ok(BackupReader::after(Box::new(self.input), path, self.opening));
        }
        let locked = |why: &str| BackupError::io("decrypt", path)(io::Error::other(why));
        if keys.0.is_empty() {
            return Err(locked(NO_KEY));
        }
        let (bytes, _) = self.extent()?;
        let damaged = |why: String| BackupError::Damaged { path: path.to_owned(), offset, why };
        let decrypted = Decryptor::new_buffered(self.input.take(bytes))
            .and_then(|file| file.decrypt(keys.0.iter().map(|key| &**key as &dyn Identity)));
        let reader = match decrypted {
            Ok(stream) => BackupReader::new(Box::new(Authenticated(stream)) as Box<dyn Read>, path)?,
            Err(DecryptError::NoMatchingKeys) => {
                return Err(locked("it is encrypted to another key than the one that was given"));
            }
            Err(error) => return Err(damaged(format!("its encryption cannot be read ({error})"))),
        };
        if *reader.head() == self.opening.head {
            Ok(reader)
        } else {
            Err(damaged("its two heads differ".into()))
        }
    }

    /// Reads all of it. Without keys, an encrypted file is only compared with its checksum.
    ///
    /// # Errors
    /// It is damaged, or encrypted to none of these keys.
    pub fn verify(mut self, keys: &Keys) -> Result<Summary, BackupError> {
        if !self.is_encrypted() {
            return self.read(keys)?.verify();
        }
        let ((bytes, trailer), mut sum) = (self.extent()?, Summing::new(io::sink()));
        io::copy(&mut (&mut self.input).take(bytes), &mut sum).map_err(BackupError::io("read", self.path))?;
        let mut rows = u64::from_le_bytes(*trailer.last_chunk().expect("it ends with the rows"));
        if sum.trailer(rows) != trailer {
            return Err(self.damaged(self.opening.bytes, "the encrypted bytes do not match their checksum"));
        } else if !keys.0.is_empty() {
            rows = Self::open(self.path)?.read(keys)?.verify()?.rows;
        }
        Ok(Summary {
            bytes: self.opening.bytes + bytes + TRAILER_BYTES as u64,
            head: self.opening.head,
            rows,
        })
    }
}

/// The decrypted bytes. The key has been accepted by then, so a failure to decrypt is damage.
struct Authenticated<R>(R);

impl<R: Read> Read for Authenticated<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => {
                io::Error::other("the key is right, but the file is damaged; use another one")
            }
            _ => error,
        })
    }
}

pub(super) const NO_KEY: &str = "it is encrypted; give its private key with --key FILE";
