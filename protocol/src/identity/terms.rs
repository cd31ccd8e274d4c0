//! The keys of a certificate's URI that a [`Claim`] has no field for. They follow `ro=1`, in this order:
//!
//! ```text
//! path=/home/a%20b   the subtree, percent-encoded
//! squash=1           root is squashed
//! manage=1           it manages the quotas and snapshots below the subtree
//! renew=1            the cluster renews it
//! first=HEX          the fingerprint of the first certificate in its series of renewals
//! ```

use super::uri::Claim;
use super::{Fingerprint, IdentityError, Role, from_hex};
use crate::access::Scope;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Terms {
    pub(super) scope: Scope,
    pub(super) is_renewable: bool,
    pub(super) first: Option<Fingerprint>,
}

impl Terms {
    pub(super) fn to_uri(&self, claim: &Claim) -> Result<String, IdentityError> {
        self.scope.validate().map_err(malformed)?;
        if self.scope.is_limited() && claim.role != Role::Client {
            return Err(malformed("only clients can be limited to a subtree or have root squashed"));
        }
        let keys = [
            self.scope.subtree.as_ref().map(|path| format!("path={}", encode(path))),
            self.scope.root_squash.then(|| "squash=1".to_owned()),
            self.scope.manages.then(|| "manage=1".to_owned()),
            self.is_renewable.then(|| "renew=1".to_owned()),
            self.first.map(|first| format!("first={first}")),
        ];
        Ok(keys.iter().flatten().fold(claim.to_uri()?, |uri, key| with_key(&uri, key)))
    }

    pub(super) fn parse(uri: &str) -> Result<(Claim, Terms), IdentityError> {
        let Some((base, query)) = uri.split_once('?') else {
            return Ok((Claim::parse(uri)?, Terms::default()));
        };
        let (mut terms, mut rest) = (Terms::default(), base.to_owned());
        for key in query.split('&') {
            match key.split_once('=') {
                Some(("path", path)) => terms.scope.subtree = decode(path),
                Some(("squash", "1")) => terms.scope.root_squash = true,
                Some(("manage", "1")) => terms.scope.manages = true,
                Some(("renew", "1")) => terms.is_renewable = true,
                Some(("first", first)) => terms.first = from_hex(first).map(Fingerprint),
                _ => rest = with_key(&rest, key),
            }
        }
        let claim = Claim::parse(&rest)?;
        // A repeated or undecodable key must not lift a limit.
        if rest != uri && terms.to_uri(&claim)? != uri {
            return Err(malformed("they are not in canonical form"));
        }
        Ok((claim, terms))
    }
}

fn with_key(uri: &str, key: &str) -> String {
    format!("{uri}{}{key}", if uri.contains('?') { '&' } else { '?' })
}

fn malformed(why: impl Into<String>) -> IdentityError {
    IdentityError::Malformed { what: "the limits of the certificate".to_owned(), why: why.into() }
}

fn encode(path: &str) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'.').remove(b'_').remove(b'-');
    utf8_percent_encode(path, ESCAPED).to_string()
}

/// `None` unless `text` is what [`encode`] makes.
fn decode(text: &str) -> Option<String> {
    let path = percent_decode_str(text).decode_utf8().ok()?;
    (encode(&path) == text).then(|| path.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_limits_of_clients_are_accepted() {
        let base = format!("zabfs://{}/client/7/laptop", "ab".repeat(16));
        let (claim, terms) = Terms::parse(&format!("{base}?ro=1&path=/a%20%26b&squash=1")).unwrap();
        assert!(claim.limits.read_only && terms.scope.root_squash);
        assert_eq!(terms.scope.subtree.as_deref(), Some("/a &b"));
        for wrong in
            ["", "path=/a&path=/b", "path=/a%2", "path=/a/../b", "path=/", "squash=0", "first=1", "quota=1"]
        {
            assert!(Terms::parse(&format!("{base}?{wrong}")).is_err(), "{wrong} was accepted");
        }
        assert!(Terms::parse(&format!("{}?path=/a", base.replace("client", "admin"))).is_err());
        assert!(Terms::parse(&format!("{base}?path=/a&manage=1")).unwrap().1.scope.manages);
        for wrong in ["manage=1", "path=/a&squash=1&manage=1"] {
            assert!(Terms::parse(&format!("{base}?{wrong}")).is_err(), "{wrong} was accepted");
        }
    }
}
