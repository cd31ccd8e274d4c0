//! Jute, ZooKeeper's encoding: big-endian numbers, and a 32-bit count before buffers, strings and lists, where -1 is null.

use protocol::znode::{Acl, Id, Stat};

/// The bytes end too early, or hold an impossible count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the ZooKeeper message is malformed")]
pub struct Malformed;

/// Takes fields from the front of a frame's body. Every method fails with [`Malformed`] if its field is not there.
#[derive(Clone, Debug)]
pub struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    /// Reads `body`, a frame without its length.
    pub fn new(body: &'a [u8]) -> Self {
        Self(body)
    }

    /// Whether everything was read.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Malformed> {
        let (field, rest) = self.0.split_first_chunk().ok_or(Malformed)?;
        self.0 = rest;
        Ok(*field)
    }

    /// A 32-bit number.
    pub fn int(&mut self) -> Result<i32, Malformed> {
        self.array().map(i32::from_be_bytes)
    }

    /// A 64-bit number.
    pub fn long(&mut self) -> Result<i64, Malformed> {
        self.array().map(i64::from_be_bytes)
    }

    /// One byte.
    pub fn bool(&mut self) -> Result<bool, Malformed> {
        self.array().map(|[byte]| byte != 0)
    }

    fn count(&mut self) -> Result<Option<usize>, Malformed> {
        match self.int()? {
            -1 => Ok(None),
            count => usize::try_from(count).map(Some).map_err(|_| Malformed),
        }
    }

    /// Bytes, or null.
    pub fn buffer(&mut self) -> Result<Option<&'a [u8]>, Malformed> {
        self.count()?.map(|count| self.0.split_off(..count).ok_or(Malformed)).transpose()
    }

    /// Null reads as empty. Invalid UTF-8 reads as U+FFFD, as in Java, which no path may contain.
    pub fn string(&mut self) -> Result<String, Malformed> {
        Ok(String::from_utf8_lossy(self.buffer()?.unwrap_or_default()).into_owned())
    }

    /// Null reads as empty. Nothing is allocated for items that the count only claims.
    pub fn list<T>(&mut self, item: impl Fn(&mut Self) -> Result<T, Malformed>) -> Result<Vec<T>, Malformed> {
        (0..self.count()?.unwrap_or(0)).map(|_| item(self)).collect()
    }

    /// An access control list.
    pub fn acl(&mut self) -> Result<Vec<Acl>, Malformed> {
        self.list(|entry| {
            let rights = entry.int()?.cast_unsigned();
            Ok(Acl { rights, id: Id { scheme: entry.string()?, id: entry.string()? } })
        })
    }

    /// A znode's metadata.
    pub fn stat(&mut self) -> Result<Stat, Malformed> {
        Ok(Stat {
            czxid: self.long()?.cast_unsigned(),
            mzxid: self.long()?.cast_unsigned(),
            ctime: self.long()?,
            mtime: self.long()?,
            version: self.int()?,
            cversion: self.int()?,
            aversion: self.int()?,
            ephemeral_owner: self.long()?.cast_unsigned(),
            data_length: self.int()?,
            num_children: self.int()?,
            pzxid: self.long()?.cast_unsigned(),
        })
    }
}

/// Appends one frame. Its length is filled in when the writer is dropped.
#[derive(Debug)]
pub struct Writer<'a> {
    out: &'a mut Vec<u8>,
    body_start: usize,
}

impl<'a> Writer<'a> {
    /// Begins a frame at the end of `out`.
    pub fn frame(out: &'a mut Vec<u8>) -> Self {
        out.extend_from_slice(&[0; 4]);
        Self { body_start: out.len(), out }
    }

    /// Bytes of the body so far.
    pub fn written(&self) -> usize {
        self.out.len() - self.body_start
    }

    pub(crate) fn raw(&mut self, bytes: &[u8]) -> &mut Self {
        self.out.extend_from_slice(bytes);
        self
    }

    /// A 32-bit number.
    pub fn int(&mut self, value: i32) -> &mut Self {
        self.raw(&value.to_be_bytes())
    }

    /// A 64-bit number.
    pub fn long(&mut self, value: i64) -> &mut Self {
        self.raw(&value.to_be_bytes())
    }

    /// One byte.
    pub fn bool(&mut self, value: bool) -> &mut Self {
        self.raw(&[value.into()])
    }

    /// Bytes, or null.
    pub fn buffer(&mut self, bytes: Option<&[u8]>) -> &mut Self {
        match bytes {
            Some(bytes) => self.int(count(bytes.len())).raw(bytes),
            None => self.int(-1),
        }
    }

    /// Text.
    pub fn string(&mut self, text: &str) -> &mut Self {
        self.buffer(Some(text.as_bytes()))
    }

    /// A list of texts.
    pub fn strings(&mut self, texts: &[impl AsRef<str>]) -> &mut Self {
        texts.iter().fold(self.int(count(texts.len())), |writer, text| writer.string(text.as_ref()))
    }

    /// An access control list.
    pub fn acl(&mut self, acl: &[Acl]) -> &mut Self {
        acl.iter().fold(self.int(count(acl.len())), |writer, Acl { rights, id }| {
            writer.int(rights.cast_signed()).string(&id.scheme).string(&id.id)
        })
    }

    /// A znode's metadata.
    pub fn stat(&mut self, stat: &Stat) -> &mut Self {
        self.long(stat.czxid.cast_signed()).long(stat.mzxid.cast_signed()).long(stat.ctime).long(stat.mtime);
        self.int(stat.version).int(stat.cversion).int(stat.aversion).long(stat.ephemeral_owner.cast_signed());
        self.int(stat.data_length).int(stat.num_children).long(stat.pzxid.cast_signed())
    }
}

impl Drop for Writer<'_> {
    fn drop(&mut self) {
        let length = count(self.written()).to_be_bytes();
        self.out[self.body_start - length.len()..self.body_start].copy_from_slice(&length);
    }
}

pub(crate) fn count(length: usize) -> i32 {
    i32::try_from(length).expect("frames are far below 2 GiB")
}
