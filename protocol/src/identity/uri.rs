//! The identity as a URI, as it stands in a certificate.
//!
//! ```text
//! zabfs://CLUSTER/ROLE/ID/NAME[?KEY=VALUE]
//!
//! CLUSTER  32 hexadecimal digits
//! ROLE     metadata, data, client or admin
//! ID       decimal u32
//! NAME     1 to 64 of A-Z a-z 0-9 . _ -
//! ro=1     read only
//! ```
//!
//! A reader refuses keys that it does not know: each restricts the holder, and ignoring one would grant more than
//! was issued. So [`Claim::parse`] also refuses those of a [`Scope`](crate::access::Scope), which it cannot return.

use super::{ClusterId, IdentityError, Limits, NAME_BYTES_MAX, Role};

/// The scheme that starts the URI.
pub const SCHEME: &str = "zabfs://";

/// What the URI says; a [`PeerIdentity`](super::PeerIdentity) without the certificate around it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    pub cluster: ClusterId,
    pub role: Role,
    pub id: u32,
    pub name: String,
    pub limits: Limits,
}

impl Claim {
    /// Checks what the type does not: the name, and that only clients are limited.
    pub fn validate(&self) -> Result<(), IdentityError> {
        if !name_is_valid(&self.name) {
            return Err(malformed(
                format!("the name '{}'", self.name.escape_default()),
                "names are 1 to 64 letters, digits, '.', '_' or '-'",
            ));
        }
        if self.role != Role::Client && self.limits != Limits::NONE {
            return Err(malformed(
                format!("a certificate of role {}", self.role),
                "only clients can be limited to reading",
            ));
        }
        Ok(())
    }

    /// The URI.
    ///
    /// # Errors
    /// The claim is not valid.
    pub fn to_uri(&self) -> Result<String, IdentityError> {
        self.validate()?;
        let limits = if self.limits.read_only { "?ro=1" } else { "" };
        Ok(format!("{SCHEME}{}/{}/{}/{}{limits}", self.cluster, self.role, self.id, self.name))
    }

    /// Reads a URI.
    ///
    /// # Errors
    /// Anything in it that this version does not know, and whatever [`Claim::validate`] refuses.
    pub fn parse(uri: &str) -> Result<Claim, IdentityError> {
        let wrong = |why: &str| malformed(format!("the identity '{}'", uri.escape_default()), why);
        let rest = uri.strip_prefix(SCHEME).ok_or_else(|| wrong("it does not start with zabfs://"))?;
        let (path, query) = match rest.split_once('?') {
            Some((path, query)) => (path, Some(query)),
            None => (rest, None),
        };
        let parts: Vec<&str> = path.split('/').collect();
        let [cluster, role, id, name] = parts[..] else {
            return Err(wrong("it is not CLUSTER/ROLE/ID/NAME"));
        };
        if !id.bytes().all(|digit| digit.is_ascii_digit()) {
            return Err(wrong("its id is not a decimal number"));
        }
        let claim = Claim {
            cluster: cluster.parse()?,
            role: role.parse()?,
            id: id.parse().map_err(|_| wrong("its id is not a 32-bit number"))?,
            name: name.to_owned(),
            limits: match query {
                Some("ro=1") => Limits { read_only: true },
                Some(_) => return Err(wrong("it holds a limit that this version does not know")),
                None => Limits::NONE,
            },
        };
        claim.validate()?;
        Ok(claim)
    }
}

fn malformed(what: String, why: &str) -> IdentityError {
    IdentityError::Malformed { what, why: why.to_owned() }
}

pub(crate) fn name_is_valid(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-'))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn claim(role: Role, limits: Limits) -> Claim {
        Claim { cluster: ClusterId([0xab; 16]), role, id: 7, name: "laptop.x-1".to_owned(), limits }
    }

    #[test]
    fn the_uri_is_as_documented() {
        let limits = Limits { read_only: true };
        let uri = claim(Role::Client, limits).to_uri().expect("fits");
        assert_eq!(uri, "zabfs://abababababababababababababababab/client/7/laptop.x-1?ro=1");
        assert_eq!(Claim::parse(&uri).expect("parses").limits, limits);
    }

    #[test]
    fn what_this_version_does_not_know_is_refused() {
        let base = claim(Role::Client, Limits::NONE).to_uri().expect("fits");
        for wrong in ["?", "?ro=0", "?ro=1&ro=1", "?quota=5", "?ro=1&subtree=%2Fhome", "/more", "%41"] {
            assert!(Claim::parse(&format!("{base}{wrong}")).is_err(), "{wrong} was accepted");
        }
        assert!(
            claim(Role::Metadata, Limits { read_only: true }).to_uri().is_err(),
            "servers are not limited"
        );
    }

    proptest! {
        #[test]
        fn any_valid_claim_survives(
            cluster: [u8; 16], id: u32, name in "[A-Za-z0-9._-]{1,64}", read_only: bool,
        ) {
            let limits = Limits { read_only };
            let claim = Claim { cluster: ClusterId(cluster), role: Role::Client, id, name, limits };
            prop_assert_eq!(Claim::parse(&claim.to_uri().expect("fits")).expect("parses"), claim);
        }

        #[test]
        fn garbage_never_panics(text in "(zabfs://)?[0-9a-f/?=&%a-z]{0,80}", other in ".{0,60}") {
            let _ = Claim::parse(&text);
            let _ = Claim::parse(&other);
        }
    }
}
