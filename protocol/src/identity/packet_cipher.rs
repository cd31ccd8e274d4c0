//! AES-128-GCM for QUIC packets, from `ring`.
//!
//! aws-lc has vector AES only for AVX-512, and spends more on each call. `ring` also has it for AVX2. Everything else of the suite
//! is aws-lc's. The `ring` feature of rustls is not used: beside `aws-lc-rs`, programs would have no default provider.

use std::sync::LazyLock;

use ring::aead::{AES_128_GCM, Aad, LessSafeKey, UnboundKey};
use rustls::crypto::CipherSuiteCommon;
use rustls::crypto::aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256;
use rustls::crypto::cipher::{AeadKey, Iv, Nonce};
use rustls::quic::{Algorithm, HeaderProtectionKey, PacketKey, Tag};
use rustls::{Error, SupportedCipherSuite, Tls13CipherSuite};

/// Packets that one key may encrypt, and that may fail to decrypt on one connection (RFC 9001, section 6.6).
const ENCRYPTED_MAX: u64 = 1 << 23;
const FORGED_MAX: u64 = 1 << 52;

/// The suite `TLS_AES_128_GCM_SHA256`.
pub(super) fn aes_128_gcm() -> SupportedCipherSuite {
    static SUITE: LazyLock<Tls13CipherSuite> = LazyLock::new(|| {
        let base = base();
        Tls13CipherSuite { common: CipherSuiteCommon { ..base.common }, quic: Some(&Keys), ..*base }
    });
    SupportedCipherSuite::Tls13(&SUITE)
}

fn base() -> &'static Tls13CipherSuite {
    TLS13_AES_128_GCM_SHA256.tls13().expect("it is a suite of TLS 1.3")
}

struct Keys;

impl Algorithm for Keys {
    fn packet_key(&self, key: AeadKey, iv: Iv) -> Box<dyn PacketKey> {
        let key = UnboundKey::new(&AES_128_GCM, key.as_ref()).expect("rustls derives keys of `aead_key_len`");
        Box::new(Key { key: LessSafeKey::new(key), iv })
    }

    fn header_protection_key(&self, key: AeadKey) -> Box<dyn HeaderProtectionKey> {
        base().quic.expect("QUIC requires this suite").header_protection_key(key)
    }

    fn aead_key_len(&self) -> usize {
        AES_128_GCM.key_len()
    }
}

/// Of one direction of a connection.
struct Key {
    key: LessSafeKey,
    iv: Iv,
}

impl Key {
    /// QUIC uses no packet number twice.
    fn nonce(&self, packet: u64) -> ring::aead::Nonce {
        ring::aead::Nonce::assume_unique_for_key(Nonce::new(&self.iv, packet).0)
    }
}

impl PacketKey for Key {
    fn encrypt_in_place(&self, packet: u64, header: &[u8], payload: &mut [u8]) -> Result<Tag, Error> {
        let tag = self.key.seal_in_place_separate_tag(self.nonce(packet), Aad::from(header), payload);
        tag.map(|tag| Tag::from(tag.as_ref())).map_err(|_| Error::EncryptError)
    }

    fn decrypt_in_place<'a>(
        &self,
        packet: u64,
        header: &[u8],
        payload: &'a mut [u8],
    ) -> Result<&'a [u8], Error> {
        let plain = self.key.open_in_place(self.nonce(packet), Aad::from(header), payload);
        plain.map(|plain| &*plain).map_err(|_| Error::DecryptError)
    }

    fn tag_len(&self) -> usize {
        AES_128_GCM.tag_len()
    }

    fn confidentiality_limit(&self) -> u64 {
        ENCRYPTED_MAX
    }

    fn integrity_limit(&self) -> u64 {
        FORGED_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustls::Side;
    use rustls::quic::{DirectionalKeys, Version};

    /// The client's keys for the first packets of a connection.
    fn keys(suite: SupportedCipherSuite) -> DirectionalKeys {
        suite.tls13().unwrap().quic_suite().unwrap().keys(b"some id", Side::Client, Version::V1).local
    }

    fn sealed(key: &dyn PacketKey, packet: u64, plain: &[u8]) -> Vec<u8> {
        let mut bytes = plain.to_vec();
        let tag = key.encrypt_in_place(packet, b"header", &mut bytes).unwrap();
        [&bytes, tag.as_ref()].concat()
    }

    #[test]
    fn packets_are_those_of_the_released_cipher() {
        let (own, released) = (keys(aes_128_gcm()).packet, keys(TLS13_AES_128_GCM_SHA256).packet);
        for (packet, length) in [(0, 0), (1, 15), (1 << 40, 1420), (7, 65_000)] {
            let plain: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();
            let mut bytes = sealed(&*released, packet, &plain);
            assert_eq!(sealed(&*own, packet, &plain), bytes);
            assert_eq!(own.decrypt_in_place(packet, b"header", &mut bytes), Ok(&plain[..]));
        }
        let limits =
            |key: &dyn PacketKey| (key.confidentiality_limit(), key.integrity_limit(), key.tag_len());
        assert_eq!(limits(&*own), limits(&*released));
    }

    #[test]
    fn a_changed_packet_is_refused() {
        let key = keys(aes_128_gcm()).packet;
        let good = sealed(&*key, 5, b"contents");
        let opens = |packet, header: &[u8], mut bytes: Vec<u8>| {
            key.decrypt_in_place(packet, header, &mut bytes).is_ok()
        };
        assert!(opens(5, b"header", good.clone()));
        assert!(!opens(6, b"header", good.clone()) && !opens(5, b"Header", good.clone()));
        for at in 0..good.len() {
            let mut changed = good.clone();
            changed[at] ^= 1;
            assert!(!opens(5, b"header", changed) && !opens(5, b"header", good[..at].to_vec()), "byte {at}");
        }
    }
}
