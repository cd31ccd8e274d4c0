use super::*;
use crate::cold::Policy;
use crate::map::Pool;

const GIB: u64 = 1 << 30;

/// Hosts with disks of these sizes in GiB, numbered from 0 through all hosts.
struct Cluster {
    hosts: Vec<Vec<u64>>,
    used: Counts<DataServerId>,
}

impl Cluster {
    fn new(hosts: usize, disks: &[u64]) -> Self {
        Self { hosts: vec![disks.to_vec(); hosts], used: Counts::new() }
    }

    fn sizes(&self) -> impl Iterator<Item = (DataServerId, u64)> {
        (0..).map(DataServerId).zip(self.hosts.iter().flatten().map(|size| size * GIB))
    }

    fn model(&self) -> Model {
        Model::new(
            FullRatios::default(),
            self.sizes().map(|(id, size)| (id, count(&self.used, id), size, None)),
        )
    }

    fn form(&self, code: Option<(&str, u8)>) -> Form {
        let mut ids = 0..;
        let host = |(number, disks): (usize, &Vec<u64>)| {
            (format!("h{number}"), disks.iter().zip(&mut ids).map(|(size, id)| (id, *size as u32)).collect())
        };
        let crush = crush::flat_hosts(&Vec::from_iter(self.hosts.iter().enumerate().map(host)));
        let (name, first_chunk_size) = Default::default();
        let pool = Pool {
            name,
            size: 3,
            min_size: 2,
            pg_num: 1,
            rule: 0,
            chunk_size: 1,
            inline_limit: 0,
            first_chunk_size,
        };
        let policy = code.map(|(code, per_domain)| Policy {
            erasure: code.parse().ok(),
            per_domain,
            ..Policy::default()
        });
        Form::new(&crush, &pool, policy.as_ref(), |_| true)
    }

    /// In GiB.
    fn holds(&self, code: Option<(&str, u8)>) -> Option<u64> {
        self.model().holds(&self.form(code), &Usage::default()).map(|bytes| (bytes + GIB / 2) / GIB)
    }

    /// Spreads a pool evenly, with so many GiB on each disk.
    fn fill(&mut self, each: u64) -> Counts<DataServerId> {
        self.used = self.sizes().map(|(id, _)| (id, each * GIB)).collect();
        self.used.clone()
    }
}

#[test]
fn the_smallest_disks_decide_what_a_wide_code_holds() {
    let cluster = Cluster::new(3, &[800, 100]);
    let codes = [None, Some(("2+1", 1)), Some(("4+2", 2)), Some(("8+3", 3))];
    assert_eq!(codes.map(|code| cluster.holds(code)), [Some(855), Some(1620), Some(360), None]);
    assert_eq!(Cluster::new(3, &[800, 400, 100]).holds(Some(("4+2", 2))), Some(1800));
}

#[test]
fn a_pool_holds_what_other_pools_leave_it() {
    let mut cluster = Cluster::new(3, &[100]);
    let (replicas, form) = (cluster.fill(40), cluster.form(Some(("2+1", 1))));
    assert_eq!(cluster.model().holds(&form, &Usage::default()), Some(100 * GIB));
    assert_eq!(cluster.model().holds(&form, &Usage { replicas, ..Usage::default() }), Some(180 * GIB));
}

#[test]
fn small_disks_among_large_ones_gain_nothing_from_conversion() {
    let gaining =
        |disks| Vec::from_iter(Cluster::new(3, disks).form(Some(("4+2", 2))).gaining().iter().map(|id| id.0));
    assert_eq!((gaining(&[200, 100]), gaining(&[800, 100])), (vec![0, 1, 2, 3, 4, 5], vec![0, 2, 4]));
}

#[test]
fn a_dead_disk_needs_room_on_its_own_host() {
    let (mut cluster, dead) = (Cluster::new(3, &[100; 3]), DataServerId(0));
    for (each, fits) in [(59, true), (61, false)] {
        let usage = Usage { fragments: cluster.fill(each), ..Usage::default() };
        let form = cluster.form(Some(("4+2", 2))).without(dead);
        assert_eq!(cluster.model().absorbs(&Growth::new(), [("data", form, &usage)]).is_ok(), fits, "{each}");

        let (usage, mut growth) = (Usage { replicas: cluster.fill(each), ..Usage::default() }, Growth::new());
        cluster.form(None).spread_replicas(&usage, dead, &mut growth);
        assert_eq!(cluster.model().absorbs(&growth, []).is_ok(), fits, "{each}");
    }
}

#[test]
fn a_disk_beside_the_leaving_one_is_enough_although_other_hosts_are_full() {
    let mut cluster = Cluster { hosts: vec![vec![40], vec![100, 100], vec![40]], used: Counts::new() };
    for (sibling, fits) in [(30, true), (60, false)] {
        cluster.used = (0..).map(DataServerId).zip([38, 50, sibling, 38].map(|used| used * GIB)).collect();
        let usage = Usage { fragments: cluster.used.clone(), ..Usage::default() };
        let form = cluster.form(Some(("2+1", 1))).without(DataServerId(1));
        assert_eq!(
            cluster.model().absorbs(&Growth::new(), [("data", form, &usage)]).is_ok(),
            fits,
            "{sibling}"
        );
    }
}

#[test]
fn data_without_another_place_needs_no_room() {
    let (mut cluster, dead, mut growth) = (Cluster::new(3, &[100]), DataServerId(0), Growth::new());
    let usage = Usage { replicas: cluster.fill(40), fragments: cluster.fill(80), bytes: 0 };
    let form = cluster.form(Some(("2+1", 1)));
    form.spread_replicas(&usage, dead, &mut growth);
    assert_eq!(cluster.model().absorbs(&growth, [("data", form.without(dead), &usage)]), Ok(()));
}

#[test]
fn fullness_rises_with_the_ratios_and_with_a_full_file_system() {
    let (id, room) = (DataServerId(0), DiskRoom { file_system: 1, spare: 0, growth: 0 });
    let fullness =
        |used, room| Model::new(FullRatios::default(), [(id, used * GIB, 100 * GIB, room)]).fullness(id);
    let all = [84, 85, 90, 95].map(|used| fullness(used, None));
    assert!(all.is_sorted_by(|one, next| one < next) && all[2] == Fullness::BackfillFull, "{all:?}");
    assert_eq!(fullness(10, Some(room)), Fullness::Full);
}
