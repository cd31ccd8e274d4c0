//! The disks that can hold a pool's fragments.

use super::Code;
use crate::DataServerId;
use crush::CrushMap;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// A failure domain, as its item in the CRUSH map.
pub type Domain = i32;

/// The disks below the root of a pool's rule.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Disks {
    domain_type: Option<String>,
    domains: BTreeMap<DataServerId, Domain>,
    /// The weights of the disks that take fragments.
    eligible: BTreeMap<DataServerId, u32>,
}

impl Disks {
    /// Disks take fragments if they have a weight, pass `is_in`, and are of `class` or else of the rule's.
    pub fn new(
        crush: &CrushMap,
        rule: u32,
        class: Option<&str>,
        is_in: impl Fn(DataServerId) -> bool,
    ) -> Self {
        let Some(spread) = crush.spread(rule) else { return Self::default() };
        let mut disks = Self { domain_type: spread.failure_domain.map(str::to_owned), ..Self::default() };
        let (class, mut items) = (class.or(spread.class), vec![(spread.root, 1, None)]);
        while let Some((item, weight, domain)) = items.pop() {
            if let Some(bucket) = crush.bucket(item) {
                let is_domain = crush.type_name(bucket.bucket_type()) == spread.failure_domain;
                let domain = domain.or(is_domain.then_some(item));
                items.extend(bucket.items().map(|(below, own)| (below, own * weight.min(1), domain)));
                continue;
            }
            let server = DataServerId(item.cast_unsigned());
            disks.domains.insert(server, domain.unwrap_or(item));
            let is_reached = weight > 0 && domain.is_some() == spread.failure_domain.is_some();
            if is_reached && is_in(server) && (class.is_none() || crush.device_class(item) == class) {
                disks.eligible.insert(server, weight);
            }
        }
        disks
    }

    /// What a failure domain is, such as `host`.
    pub fn domain_type(&self) -> &str {
        self.domain_type.as_deref().unwrap_or("disk")
    }

    /// A disk outside the root is its own domain.
    pub fn domain(&self, server: DataServerId) -> Domain {
        self.domains.get(&server).copied().unwrap_or(server.0.cast_signed())
    }

    /// Whether the disk takes fragments.
    pub fn is_eligible(&self, server: DataServerId) -> bool {
        self.eligible.contains_key(&server)
    }

    /// The eligible disks, each with its weight.
    pub(crate) fn eligible(&self) -> impl Iterator<Item = (DataServerId, u32)> {
        self.eligible.iter().map(|(server, weight)| (*server, *weight))
    }

    pub(crate) fn exclude(&mut self, server: DataServerId) {
        self.eligible.remove(&server);
    }

    /// The eligible disks in the order of their straw2 draws for a stripe.
    pub fn ranked(&self, hash: u32) -> Vec<DataServerId> {
        let draw = |(server, weight): (&DataServerId, &u32)| {
            let logarithm =
                crush::crush_ln(crush::hash::hash3(hash, server.0, 0) as u16).cast_signed() - (1 << 48);
            (Reverse(logarithm / i64::from(*weight)), *server)
        };
        let mut draws: Vec<_> = self.eligible.iter().map(draw).collect();
        draws.sort_unstable();
        draws.into_iter().map(|(_, server)| server).collect()
    }

    /// Whether the server can take a fragment beside those on `others`, with at most `limit` per domain.
    pub fn fits(
        &self,
        server: DataServerId,
        others: impl Iterator<Item = DataServerId> + Clone,
        limit: u8,
    ) -> bool {
        let neighbours = others.clone().filter(|other| self.domain(*other) == self.domain(server));
        neighbours.count() < limit.into() && others.clone().all(|other| other != server)
    }

    /// The first servers that fit together; at most as many as the code has fragments.
    pub fn choose(&self, ranked: &[DataServerId], code: Code, limit: u8) -> Vec<DataServerId> {
        ranked.iter().fold(Vec::new(), |mut chosen, server| {
            if chosen.len() < code.width() && self.fits(*server, chosen.iter().copied(), limit) {
                chosen.push(*server);
            }
            chosen
        })
    }

    /// The number of eligible disks in each domain.
    fn sizes(&self) -> Vec<usize> {
        let mut sizes = BTreeMap::<Domain, usize>::new();
        self.eligible.keys().for_each(|server| *sizes.entry(self.domain(*server)).or_default() += 1);
        sizes.into_values().collect()
    }

    /// The most fragments that one stripe can have.
    pub fn places(&self, per_domain: u8) -> usize {
        self.sizes().iter().map(|size| usize::from(per_domain).min(*size)).sum()
    }

    /// The smallest `per_domain` with which the code fits, and survives the loss of a domain.
    pub fn per_domain_for(&self, code: Code) -> Option<u8> {
        (1..=code.m).find(|most| self.places(*most) >= code.width())
    }

    /// Whether the fragments of any one disk can be rebuilt on the others.
    pub fn has_spare(&self, code: Code) -> bool {
        self.places(code.m) > code.width() || self.sizes().iter().all(|size| *size > code.m.into())
    }

    /// Accepts a code for which there are enough places.
    ///
    /// # Errors
    /// What is missing, and a setting that fits.
    pub fn check(&self, code: Code, per_domain: u8) -> Result<(), String> {
        let (places, domain) = (self.places(per_domain), self.domain_type());
        if places >= code.width() {
            return Ok(());
        }
        if code.k == 1 {
            return Err(format!(
                "compression keeps {} copies on as many {domain}s, and there are {places}: add disks, or lower the pool's size",
                code.width()
            ));
        }
        let cure = match (
            self.per_domain_for(code),
            Code::PROPOSED.iter().find(|code| self.per_domain_for(**code).is_some()),
        ) {
            (Some(most), _) => format!("per_domain={most} fits"),
            (None, Some(other)) => format!("erasure={other} fits"),
            (None, None) if self.eligible.len() >= code.width() => format!(
                "failure_domain=server fits, but does not survive the loss of a {domain}; otherwise the smallest code, 2+1, needs 3 {domain}s"
            ),
            (None, None) => format!("the smallest code, 2+1, needs 3 {domain}s"),
        };
        Err(format!(
            "erasure={code} needs {} disks, at most {per_domain} per {domain}, and there are {places} such disks on {} {domain}s; {cure}",
            code.width(),
            self.sizes().len()
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster(hosts: i32, each: i32) -> Disks {
        let host = |host| (format!("h{host}"), (0..each).map(|disk| (host * each + disk, 1 << 16)).collect());
        Disks::new(&crush::flat_hosts(&(0..hosts).map(host).collect::<Vec<_>>()), 0, None, |_| true)
    }

    #[test]
    fn each_layout_gets_the_smallest_limit_that_fits() {
        for (hosts, each, code, most) in [
            (3, 1, "2+1", 1),
            (3, 2, "4+2", 2),
            (3, 3, "5+4", 3),
            (4, 2, "5+3", 2),
            (5, 1, "3+2", 1),
            (6, 1, "4+2", 1),
        ] {
            let code = code.parse().unwrap();
            assert_eq!(cluster(hosts, each).per_domain_for(code), Some(most), "{code}");
            assert!(
                !cluster(hosts, each).has_spare(code) && cluster(hosts + 1, each).has_spare(code),
                "{code}"
            );
        }
    }

    #[test]
    fn a_refusal_names_a_setting_that_fits() {
        let refusal = |hosts, each, most| cluster(hosts, each).check(Code::new(4, 2), most).unwrap_err();
        assert!(refusal(3, 1, 2).ends_with("erasure=2+1 fits"));
        assert!(refusal(3, 2, 1).ends_with("per_domain=2 fits"));
        assert!(refusal(1, 9, 2).ends_with("needs 3 hosts"));
        assert!(refusal(1, 6, 2).contains("failure_domain=server") && !refusal(1, 5, 2).contains("server"));
    }

    #[test]
    fn a_new_disk_leaves_the_order_of_the_others() {
        let (before, after, mut firsts) = (cluster(7, 1), cluster(8, 1), 0);
        for hash in 0..800 {
            let mut ranked = after.ranked(hash);
            firsts += u32::from(ranked[0].0 == 7);
            ranked.retain(|server| server.0 != 7);
            assert_eq!(ranked, before.ranked(hash));
        }
        assert!((70..130).contains(&firsts), "{firsts}");
    }
}
