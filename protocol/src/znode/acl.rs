//! Access control lists, as ZooKeeper defines them. Rights are not inherited.

use super::Error;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

/// Read the data and list the children.
pub const READ: u32 = 1;
/// Set the data.
pub const WRITE: u32 = 2;
/// Create children.
pub const CREATE: u32 = 4;
/// Delete children.
pub const DELETE: u32 = 8;
/// Set the ACL.
pub const ADMIN: u32 = 16;
/// Every right.
pub const ALL: u32 = 31;
/// Most bytes of all schemes and ids in one ACL.
pub const BYTES_MAX: usize = 16 << 10;

/// An identity: `world:anyone`, `digest:USER:HASH`, `ip:ADDRESS[/BITS]`, `x509:SUBJECT` or `sasl:USER`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Id {
    /// How it is proven.
    pub scheme: String,
    /// The name within the scheme.
    pub id: String,
}

impl Id {
    /// An identity with these fields.
    pub fn new(scheme: &str, id: &str) -> Self {
        Self { scheme: scheme.into(), id: id.into() }
    }

    /// The identity that no ACL restricts.
    pub fn superuser() -> Self {
        Self::new("super", "")
    }

    fn is_anyone(&self) -> bool {
        self.scheme == "world" && self.id == "anyone"
    }

    fn is_valid(&self) -> bool {
        match self.scheme.as_str() {
            "world" => self.is_anyone(),
            "digest" => self.id.trim_end_matches(':').split(':').count() == 2,
            "ip" => parse_network(&self.id).is_some(),
            "x509" => self.id.contains('='),
            "sasl" => !self.id.is_empty(),
            _ => false,
        }
    }

    /// Whether this entry of an ACL names `caller`.
    fn names(&self, caller: &Id) -> bool {
        match self.scheme.as_str() {
            scheme if scheme != caller.scheme => false,
            "ip" => is_in_network(&caller.id, &self.id),
            "sasl" if self.id == "*" => true,
            _ => self.id == caller.id,
        }
    }
}

/// One entry of an ACL.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Acl {
    /// A union of [`READ`], [`WRITE`], [`CREATE`], [`DELETE`] and [`ADMIN`].
    pub rights: u32,
    /// Who has them.
    pub id: Id,
}

impl Acl {
    /// The list that gives everyone every right.
    pub fn open() -> Vec<Self> {
        vec![Self { rights: ALL, id: Id::new("world", "anyone") }]
    }
}

/// Whether `acl` is [`Acl::open`].
pub fn is_open(acl: &[Acl]) -> bool {
    matches!(acl, [Acl { rights: ALL, id }] if id.is_anyone())
}

/// Whether `caller` includes the [superuser](Id::superuser).
pub fn is_superuser(caller: &[Id]) -> bool {
    caller.iter().any(|id| id.scheme == "super")
}

/// Whether `acl` gives one of `rights` to one of the identities in `caller`.
pub fn permits(acl: &[Acl], rights: u32, caller: &[Id]) -> bool {
    let applies = |entry: &Acl| entry.id.is_anyone() || caller.iter().any(|id| entry.id.names(id));
    is_superuser(caller) || acl.iter().any(|entry| entry.rights & rights != 0 && applies(entry))
}

/// The list to store: without duplicates, and with the scheme `auth` replaced by the identities that `caller` has proven.
///
/// # Errors
/// [`Error::InvalidAcl`].
pub fn normalize(acl: &[Acl], caller: &[Id]) -> Result<Vec<Acl>, Error> {
    let proven = || caller.iter().filter(|id| matches!(id.scheme.as_str(), "digest" | "x509" | "sasl"));
    let (mut stored, mut bytes) = (Vec::<Acl>::new(), 0);
    for entry in acl {
        let ids: Vec<&Id> = match entry.id.scheme.as_str() {
            "auth" => proven().collect(),
            _ => entry.id.is_valid().then_some(&entry.id).into_iter().collect(),
        };
        if ids.is_empty() {
            return Err(Error::InvalidAcl);
        }
        for id in ids {
            // Duplicates count too, which bounds the search for them.
            bytes += id.scheme.len() + id.id.len();
            if bytes > BYTES_MAX {
                return Err(Error::InvalidAcl);
            }
            if !stored.iter().any(|known| known.rights == entry.rights && known.id == *id) {
                stored.push(Acl { rights: entry.rights, id: id.clone() });
            }
        }
    }
    if stored.is_empty() { Err(Error::InvalidAcl) } else { Ok(stored) }
}

/// Replaces password hashes by `x`.
pub fn hide_digests(acl: &mut [Acl]) {
    for entry in acl.iter_mut().filter(|entry| entry.id.scheme == "digest") {
        entry.id.id = format!("{}:x", entry.id.id.split(':').next().unwrap_or_default());
    }
}

/// An address, left-aligned in 128 bits, and its width.
fn parse_address(text: &str) -> Option<(u128, u32)> {
    Some(match text.parse::<IpAddr>().ok()?.to_canonical() {
        IpAddr::V4(address) => (u128::from(address.to_bits()) << 96, 32),
        IpAddr::V6(address) => (address.to_bits(), 128),
    })
}

/// The same, and the length of the prefix.
fn parse_network(text: &str) -> Option<((u128, u32), u32)> {
    let (address, prefix) = text.split_once('/').map_or((text, None), |(a, bits)| (a, Some(bits)));
    let address = parse_address(address)?;
    let prefix = prefix.map_or(Some(address.1), |bits| bits.parse().ok())?;
    (prefix <= address.1).then_some((address, prefix))
}

fn is_in_network(address: &str, network: &str) -> bool {
    match (parse_address(address), parse_network(network)) {
        (Some(address), Some((base, prefix))) => {
            address.1 == base.1 && (address.0 ^ base.0).leading_zeros() >= prefix
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(rights: u32, scheme: &str, id: &str) -> Acl {
        Acl { rights, id: Id::new(scheme, id) }
    }

    #[test]
    fn networks_match_by_prefix_within_one_family() {
        let allows =
            |network, address| permits(&[entry(READ, "ip", network)], READ, &[Id::new("ip", address)]);
        assert!(allows("10.1.0.0/16", "10.1.200.3") && !allows("10.1.0.0/16", "10.2.0.1"));
        assert!(allows("10.0.0.1", "::ffff:10.0.0.1") && !allows("10.0.0.1", "10.0.0.2"));
        assert!(allows("0.0.0.0/0", "9.9.9.9") && !allows("0.0.0.0/0", "::1"));
        assert!(allows("fd00::/8", "fd12::1"));
    }

    #[test]
    fn a_right_needs_an_entry_or_the_superuser() {
        let (acl, bob) = ([entry(READ, "world", "anyone"), entry(WRITE, "digest", "bob:h")], "bob:h");
        assert!(permits(&acl, READ | ADMIN, &[]) && !permits(&acl, WRITE, &[Id::new("sasl", bob)]));
        assert!(permits(&acl, WRITE, &[Id::new("digest", bob)]));
        assert!(permits(&[], ADMIN, &[Id::superuser()]));
    }

    #[test]
    fn auth_stands_for_proven_identities_and_invalid_lists_are_refused() {
        let caller = [Id::new("ip", "10.0.0.1"), Id::new("digest", "bob:h")];
        let acl = [entry(ALL, "auth", ""), entry(ALL, "digest", "bob:h")];
        assert_eq!(normalize(&acl, &caller), Ok(vec![entry(ALL, "digest", "bob:h")]));
        assert_eq!(normalize(&acl, &caller[..1]), Err(Error::InvalidAcl));
        let long = format!("{}:h", "u".repeat(BYTES_MAX));
        for (scheme, id) in
            [("world", "me"), ("digest", "bob"), ("ip", "10.0.0.1/33"), ("super", ""), ("digest", &long)]
        {
            assert_eq!(normalize(&[entry(ALL, scheme, id)], &caller), Err(Error::InvalidAcl), "{scheme}");
        }
        assert_eq!(normalize(&[], &caller), Err(Error::InvalidAcl));
    }
}
