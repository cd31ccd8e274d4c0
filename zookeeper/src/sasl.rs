//! The server side of SASL DIGEST-MD5 (RFC 2831), for authentication only.

use crate::SaslUsers;
use md5::{Digest as _, Md5};
use std::collections::BTreeMap;
use subtle::ConstantTimeEq as _;

/// ZooKeeper's clients use this name in place of the server's.
const REALM: &str = "zk-sasl-md5";
const DIGEST_URI: &[u8] = b"zookeeper/zk-sasl-md5";
/// The RFC's limit.
const RESPONSE_BYTES_MAX: usize = 4096;
/// Each nonce is used once.
const NONCE_COUNT: &[u8] = b"00000001";

pub(crate) type Nonce = [u8; 16];

pub(crate) fn challenge(nonce: &Nonce) -> String {
    format!(r#"realm="{REALM}",nonce="{}",qop="auth",charset=utf-8,algorithm=md5-sess"#, hex(nonce))
}

/// The user whose password the response proves, and the server's own proof.
pub(crate) fn verify(response: &[u8], nonce: &Nonce, users: &SaslUsers) -> Option<(String, String)> {
    let directives = parse(response).filter(|_| response.len() <= RESPONSE_BYTES_MAX)?;
    let get = |name: &str| directives.get(name.as_bytes()).map(Vec::as_slice);
    let user = std::str::from_utf8(get("username")?).ok()?;
    let (nonce, uri, authzid) = (hex(nonce), get("digest-uri")?, get("authzid"));
    let is_as_challenged = get("nonce")? == nonce.as_bytes()
        && get("nc")? == NONCE_COUNT
        && get("qop").is_none_or(|qop| qop == b"auth")
        && uri.eq_ignore_ascii_case(DIGEST_URI)
        && authzid.is_none_or(|authzid| authzid == user.as_bytes());
    let password = users.password(user).filter(|_| is_as_challenged)?;
    let secret = md5(&[user.as_bytes(), get("realm").unwrap_or_default(), password.as_bytes()]);
    let mut session = vec![&secret[..], nonce.as_bytes(), get("cnonce")?];
    session.extend(authzid);
    let key = hex(&md5(&session));
    let proof = |method: &[u8]| {
        let request = hex(&md5(&[method, uri]));
        hex(&md5(&[key.as_bytes(), nonce.as_bytes(), NONCE_COUNT, session[2], b"auth", request.as_bytes()]))
    };
    let is_proven = bool::from(proof(b"AUTHENTICATE").as_bytes().ct_eq(get("response")?));
    is_proven.then(|| (user.to_owned(), format!("rspauth={}", proof(b""))))
}

/// The hash of `parts` joined by colons.
fn md5(parts: &[&[u8]]) -> [u8; 16] {
    Md5::digest(parts.join(&b':')).into()
}

fn hex(bytes: &[u8; 16]) -> String {
    format!("{:032x}", u128::from_be_bytes(*bytes))
}

/// Parses `name=value,name="quoted \" value"`. `None` if it is malformed or repeats a name.
fn parse(text: &[u8]) -> Option<BTreeMap<Vec<u8>, Vec<u8>>> {
    let mut directives = BTreeMap::new();
    let mut bytes = text.iter().copied().take(RESPONSE_BYTES_MAX).peekable();
    while bytes.peek().is_some() {
        let name: Vec<u8> = bytes.by_ref().take_while(|byte| *byte != b'=').collect();
        let (mut value, mut is_quoted) = (Vec::new(), false);
        while let Some(byte) = bytes.next() {
            match byte {
                b'"' => is_quoted = !is_quoted,
                b'\\' if is_quoted => value.push(bytes.next()?),
                b',' if !is_quoted => break,
                _ if is_quoted || !byte.is_ascii_whitespace() => value.push(byte),
                _ => {}
            }
        }
        if is_quoted || directives.insert(name.trim_ascii().to_ascii_lowercase(), value).is_some() {
            return None;
        }
    }
    Some(directives)
}
