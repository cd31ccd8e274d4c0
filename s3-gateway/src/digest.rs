//! ETags and checksums.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use crc_fast::CrcAlgorithm;
use hyper::HeaderMap;
use protocol::object::{Checksum, Part};
use s3s::crypto::{self, Checksum as _, Md5};
use s3s::{S3Result, s3_error};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Algorithm {
    Crc32,
    Crc32c,
    Crc64Nvme,
    Sha1,
    Sha256,
}

impl Algorithm {
    const ALL: [Self; 5] = [Self::Crc32, Self::Crc32c, Self::Crc64Nvme, Self::Sha1, Self::Sha256];

    /// Its name, its header, and the bytes of a checksum.
    fn facts(self) -> (&'static str, &'static str, usize) {
        match self {
            Self::Crc32 => ("CRC32", "x-amz-checksum-crc32", 4),
            Self::Crc32c => ("CRC32C", "x-amz-checksum-crc32c", 4),
            Self::Crc64Nvme => ("CRC64NVME", "x-amz-checksum-crc64nvme", 8),
            Self::Sha1 => ("SHA1", "x-amz-checksum-sha1", 20),
            Self::Sha256 => ("SHA256", "x-amz-checksum-sha256", 32),
        }
    }

    pub(crate) fn name(self) -> &'static str {
        self.facts().0
    }

    pub(crate) fn header(self) -> &'static str {
        self.facts().1
    }

    pub(crate) fn named(name: &str) -> S3Result<Self> {
        let found = Self::ALL.into_iter().find(|own| own.name().eq_ignore_ascii_case(name));
        found.ok_or_else(|| {
            s3_error!(
                InvalidRequest,
                "The checksum algorithms are CRC32, CRC32C, CRC64NVME, SHA1 and SHA256."
            )
        })
    }

    /// `None` unless the checksum of a whole follows from those of its parts.
    pub(crate) fn crc(self) -> Option<CrcAlgorithm> {
        match self {
            Self::Crc32 => Some(CrcAlgorithm::Crc32IsoHdlc),
            Self::Crc32c => Some(CrcAlgorithm::Crc32Iscsi),
            Self::Crc64Nvme => Some(CrcAlgorithm::Crc64Nvme),
            Self::Sha1 | Self::Sha256 => None,
        }
    }

    fn decode(self, value: &[u8]) -> S3Result<Vec<u8>> {
        let bytes = STANDARD.decode(value).ok().filter(|bytes| bytes.len() == self.facts().2);
        bytes.ok_or_else(|| {
            s3_error!(InvalidRequest, "The value of {} is no such checksum in Base64.", self.header())
        })
    }

    fn checksum(self, bytes: &[u8]) -> Checksum {
        Checksum { algorithm: self.name().to_owned(), value: STANDARD.encode(bytes) }
    }

    /// The checksum that these headers carry, without the number of parts that may follow it.
    pub(crate) fn given_in(headers: &HeaderMap) -> S3Result<Option<(Self, Vec<u8>)>> {
        let mut given = Self::ALL.into_iter().filter_map(|own| Some((own, headers.get(own.header())?)));
        match (given.next(), given.next()) {
            (None, _) => Ok(None),
            (Some((own, value)), None) => Ok(Some((
                own,
                own.decode(value.as_bytes().split(|byte| *byte == b'-').next().unwrap_or_default())?,
            ))),
            _ => Err(s3_error!(InvalidRequest, "A request has at most one checksum.")),
        }
    }
}

enum Hasher {
    Crc(crc_fast::Digest, usize),
    Sha1(crypto::Sha1),
    Sha256(crypto::Sha256),
}

impl Hasher {
    fn new(algorithm: Algorithm) -> Self {
        match algorithm.crc() {
            Some(crc) => Self::Crc(crc_fast::Digest::new(crc), algorithm.facts().2),
            None if algorithm == Algorithm::Sha1 => Self::Sha1(crypto::Sha1::new()),
            None => Self::Sha256(crypto::Sha256::new()),
        }
    }

    fn update(&mut self, bytes: &[u8]) {
        match self {
            Self::Crc(digest, _) => digest.update(bytes),
            Self::Sha1(hasher) => hasher.update(bytes),
            Self::Sha256(hasher) => hasher.update(bytes),
        }
    }

    fn finish(self) -> Vec<u8> {
        match self {
            Self::Crc(digest, length) => digest.finalize().to_be_bytes()[8 - length..].to_vec(),
            Self::Sha1(hasher) => hasher.finalize().to_vec(),
            Self::Sha256(hasher) => hasher.finalize().to_vec(),
        }
    }
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    hex_simd::encode_to_string(bytes, hex_simd::AsciiCase::Lower)
}

/// Hashes a body, and compares that with what the request has claimed.
pub(crate) struct Verifier {
    md5: Md5,
    claimed_md5: Option<Vec<u8>>,
    hasher: Option<(Algorithm, Hasher)>,
    claimed: Option<Vec<u8>>,
    /// The checksum follows the body.
    has_trailer: bool,
    size: u64,
}

impl Verifier {
    /// `required` is the algorithm that the body gets a checksum of, whether or not the request has one.
    pub(crate) fn new(headers: &HeaderMap, required: Option<Algorithm>) -> S3Result<Self> {
        let text = |name| headers.get(name).map(|value| value.to_str().unwrap_or_default().trim());
        let md5 = |value| STANDARD.decode(value).ok().filter(|bytes| bytes.len() == 16);
        let invalid = || s3_error!(InvalidDigest, "Content-MD5 is no MD5 in Base64.");
        let claimed_md5 = text("content-md5").map(|value| md5(value).ok_or_else(invalid)).transpose()?;
        let trailer = text("x-amz-trailer")
            .map(|name| Algorithm::named(name.to_ascii_lowercase().trim_start_matches("x-amz-checksum-")));
        let (given, trailer) = (Algorithm::given_in(headers)?, trailer.transpose()?);
        let announced = text("x-amz-sdk-checksum-algorithm").map(Algorithm::named).transpose()?;
        let mut named =
            [given.as_ref().map(|(own, _)| *own), trailer, announced, required].into_iter().flatten();
        let algorithm = named.next();
        if named.any(|other| Some(other) != algorithm) {
            return Err(s3_error!(
                InvalidRequest,
                "The request and its upload name different checksum algorithms."
            ));
        }
        let (hasher, claimed) = (algorithm.map(|own| (own, Hasher::new(own))), given.map(|(_, bytes)| bytes));
        Ok(Self { md5: Md5::new(), claimed_md5, hasher, claimed, has_trailer: trailer.is_some(), size: 0 })
    }

    pub(crate) fn update(&mut self, bytes: &[u8]) {
        self.size += bytes.len() as u64;
        self.md5.update(bytes);
        if let Some((_, hasher)) = &mut self.hasher {
            hasher.update(bytes);
        }
    }

    pub(crate) fn finish(self, trailers: Option<&HeaderMap>) -> S3Result<Part> {
        let md5 = self.md5.finalize();
        if self.claimed_md5.is_some_and(|claimed| claimed != md5) {
            return Err(s3_error!(BadDigest, "The body does not have the MD5 in Content-MD5."));
        }
        let mut part = Part { size: self.size, md5, checksum: None };
        let Some((algorithm, hasher)) = self.hasher else { return Ok(part) };
        let trailing = trailers.and_then(|trailers| trailers.get(algorithm.header()));
        if self.has_trailer && trailing.is_none() {
            return Err(s3_error!(IncompleteBody, "The body lacks the trailer {}.", algorithm.header()));
        }
        let (trailing, found) =
            (trailing.map(|value| algorithm.decode(value.as_bytes())).transpose()?, hasher.finish());
        if [self.claimed, trailing].into_iter().flatten().any(|claimed| claimed != found) {
            return Err(s3_error!(
                BadDigest,
                "The body does not have the {} that the request names.",
                algorithm.name()
            ));
        }
        part.checksum = Some(algorithm.checksum(&found));
        Ok(part)
    }
}

/// The ETag of an object that is made of these parts.
pub(crate) fn multipart_etag(parts: &[&Part]) -> String {
    let sums: Vec<u8> = parts.iter().flat_map(|part| part.md5).collect();
    format!("{}-{}", hex(&Md5::checksum(&sums)), parts.len())
}

/// Its checksum: that of all its bytes if `is_whole`, and otherwise that of the parts' checksums.
pub(crate) fn multipart_checksum(
    parts: &[&Part],
    algorithm: Algorithm,
    is_whole: bool,
) -> S3Result<(Checksum, Vec<u8>)> {
    let (mut hasher, mut whole) = (Hasher::new(algorithm), 0);
    let crc = algorithm.crc().filter(|_| is_whole);
    for part in parts {
        let own = part.checksum.as_ref().filter(|own| own.algorithm == algorithm.name());
        let own = own.ok_or_else(|| s3_error!(InvalidRequest, "Every part needs a {}.", algorithm.name()))?;
        let bytes = algorithm.decode(own.value.as_bytes())?;
        match crc {
            Some(crc) => {
                let next = bytes.iter().fold(0, |sum, byte| sum << 8 | u64::from(*byte));
                whole = if part.size == 0 {
                    whole
                } else {
                    crc_fast::checksum_combine(crc, whole, next, part.size)
                };
            }
            None => hasher.update(&bytes),
        }
    }
    let bytes =
        if crc.is_some() { whole.to_be_bytes()[8 - algorithm.facts().2..].to_vec() } else { hasher.finish() };
    let mut checksum = algorithm.checksum(&bytes);
    if crc.is_none() {
        checksum.value += &format!("-{}", parts.len());
    }
    Ok((checksum, bytes))
}

/// S3's name for what a checksum covers.
pub(crate) fn checksum_type(is_whole: bool) -> &'static str {
    if is_whole { "FULL_OBJECT" } else { "COMPOSITE" }
}

pub(crate) fn is_whole(checksum: &Checksum) -> bool {
    !checksum.value.contains('-')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(bytes: &[u8], algorithm: Algorithm) -> Part {
        let mut verifier = Verifier::new(&HeaderMap::new(), Some(algorithm)).expect("no claims");
        verifier.update(bytes);
        verifier.finish(None).expect("nothing to compare")
    }

    #[test]
    fn checksums_have_their_published_check_values() {
        let value =
            |algorithm| STANDARD.decode(part(b"123456789", algorithm).checksum.expect("asked for").value);
        let found = Algorithm::ALL.map(|algorithm| hex(&value(algorithm).expect("Base64"))[..8].to_owned());
        assert_eq!(found, ["cbf43926", "e3069283", "ae8b1486", "f7c3bc1d", "15e2b0d3"]);
    }

    #[test]
    fn the_crc_of_parts_is_that_of_the_whole() {
        for algorithm in Algorithm::ALL.into_iter().filter(|algorithm| algorithm.crc().is_some()) {
            let parts = [&b"1234"[..], b"56789", b""].map(|bytes| part(bytes, algorithm));
            let (joined, _) = multipart_checksum(&parts.each_ref(), algorithm, true).expect("all have one");
            assert_eq!(Some(joined), part(b"123456789", algorithm).checksum);
        }
    }

    #[test]
    fn an_announced_trailer_must_come_and_match() {
        let outcome = |trailer: Option<&'static str>| {
            let headers = |name: &'static str, value: &'static str| {
                HeaderMap::from_iter([(name.parse().expect("a name"), value.parse().expect("a value"))])
            };
            let mut verifier =
                Verifier::new(&headers("x-amz-trailer", "x-amz-checksum-crc32"), None).expect("valid");
            verifier.update(b"123456789");
            let trailers = trailer.map(|value| headers("x-amz-checksum-crc32", value));
            verifier.finish(trailers.as_ref()).err().map(|error| error.code().as_str().to_owned())
        };
        assert_eq!(outcome(Some("y/Q5Jg==")), None);
        assert_eq!(outcome(Some("AAAAAA==")).as_deref(), Some("BadDigest"));
        assert_eq!(outcome(None).as_deref(), Some("IncompleteBody"));
    }
}
