//! What a map means, for whoever has to tell a person or to judge it.

use crate::bucket::Bucket;
use crate::map::CrushMap;
use crate::rule::{Rule, Step};
use std::collections::BTreeSet;

/// How a rule spreads replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Spread<'a> {
    /// The bucket that it begins with, whatever the class.
    pub root: i32,
    /// The type of bucket that holds one replica at most; `None`: only devices differ.
    pub failure_domain: Option<&'a str>,
    /// It takes devices of this class only.
    pub class: Option<&'a str>,
}

impl CrushMap {
    /// Of a rule with several parts, that of the first. `None` if there is no such rule, or it chooses nothing.
    pub fn spread(&self, rule: u32) -> Option<Spread<'_>> {
        let rule = self.rule(rule)?;
        let steps = rule.steps.split(|step| *step == Step::Emit).next()?;
        let chosen = steps.iter().filter_map(|step| match *step {
            Step::Choose { num, item_type, .. } => Some((num, item_type)),
            _ => None,
        });
        // Choosing one of something below does not bring two replicas together.
        let (_, domain) = chosen.reduce(|outer, inner| if inner.0 == 1 { outer } else { inner })?;
        let taken = self.bucket(taken(rule).next()?)?;
        Some(Spread {
            root: taken.shadow_of.unwrap_or(taken.id),
            failure_domain: self.type_name(domain).filter(|_| domain != 0),
            class: taken.shadow_of.and(taken.name.rsplit_once('~')).map(|(_, class)| class),
        })
    }

    /// The buckets that hold an item, without the copies for classes.
    pub fn parents(&self, item: i32) -> impl Iterator<Item = &Bucket> {
        self.buckets().filter(move |bucket| !bucket.is_shadow() && bucket.items.contains(&item))
    }

    /// The devices below whatever a rule takes.
    pub fn devices_in_reach(&self) -> BTreeSet<i32> {
        let mut seen = BTreeSet::new();
        let mut next: Vec<i32> = self.rules().flat_map(taken).collect();
        while let Some(item) = next.pop() {
            if seen.insert(item) {
                next.extend(self.bucket(item).iter().flat_map(|bucket| &bucket.items));
            }
        }
        seen.split_off(&0)
    }

    /// About how often a rule descends for a replica that it finds no device for.
    pub fn tries_max(&self, rule: &Rule) -> u64 {
        let tunables = self.tunables();
        let mut tries = u64::from(tunables.choose_total_tries) + 1;
        let mut local = u64::from(tunables.choose_local_tries.max(tunables.choose_local_fallback_tries));
        let (mut leaf_tries, mut sum) = (None, 0_u64);
        for step in &rule.steps {
            match *step {
                Step::SetChooseTries(count @ 1..) => tries = count.into(),
                Step::SetChooseleafTries(count @ 1..) => leaf_tries = Some(count.into()),
                Step::SetChooseLocalTries(count) | Step::SetChooseLocalFallbackTries(count) => {
                    local = local.max(count.into());
                }
                Step::Choose { leaf, num, .. } => {
                    let usual = if tunables.chooseleaf_descend_once == 0 { tries } else { 1 };
                    let below = if leaf { leaf_tries.unwrap_or(usual) } else { 1 };
                    // It goes on looking for as many as it was told, however few are wanted.
                    let rounds = u64::from(num.max(1).unsigned_abs()).div_ceil(8);
                    sum = sum.saturating_add((tries * below).saturating_mul((local + 1) * rounds));
                }
                _ => {}
            }
        }
        sum
    }
}

fn taken(rule: &Rule) -> impl Iterator<Item = i32> {
    rule.steps.iter().filter_map(|step| if let Step::Take { item } = step { Some(*item) } else { None })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{WEIGHT_ONE, flat_map};

    fn map_with(steps: &str) -> CrushMap {
        let hosts: Vec<_> = (1..=2).map(|id| (format!("h{id}"), vec![(id, WEIGHT_ONE)])).collect();
        let flat = flat_map(&hosts, &[("ssd".to_owned(), vec![2])]).to_text();
        let steps: String = steps.split(", ").map(|step| format!("step {step}\n")).collect();
        let rule = format!("rule own {{\nid 9\ntype replicated\nmin_size 1\nmax_size 10\n{steps}}}\n");
        CrushMap::parse_text(&(flat + &rule)).expect("a map")
    }

    #[test]
    fn a_rule_says_what_replicas_do_not_share() {
        for (steps, failure_domain, class) in [
            ("take default, chooseleaf firstn 0 type host, emit", Some("host"), None),
            ("take default class ssd, choose firstn 0 type osd, emit", None, Some("ssd")),
            (
                "take default, choose firstn 0 type rack, chooseleaf firstn 1 type host, emit",
                Some("rack"),
                None,
            ),
            (
                "take default, choose firstn 2 type rack, chooseleaf firstn 2 type host, emit",
                Some("host"),
                None,
            ),
        ] {
            assert_eq!(
                map_with(steps).spread(9),
                Some(Spread { root: -1, failure_domain, class }),
                "{steps}"
            );
        }
        assert_eq!(map_with("take h1, emit").spread(9), None);
    }

    #[test]
    fn tries_multiply() {
        let tries = |steps| {
            let map = map_with(steps);
            map.tries_max(map.rule(9).expect("the rule"))
        };
        assert_eq!(tries("take default, chooseleaf firstn 0 type host, emit"), 51);
        assert_eq!(
            tries("set_chooseleaf_tries 5, set_choose_tries 100, take h1, chooseleaf indep 0 type host"),
            500
        );
        assert_eq!(tries("take default, choose firstn 80 type osd, emit"), 510);
    }
}
