//! CRUSH maps of administrators: what is taken, and how they follow the servers.

use super::pools::{Cluster, leave, sizes, why};
use crush::{CrushMap, Draft, Mode, NewRule, RuleKind, Scratch, WEIGHT_ONE};
use metadata_server::cluster::map;
use metadata_server::cluster::placement;
use protocol::DataServerId;
use protocol::meta::{CrushChange, MetaError, PoolSettings};
use std::collections::BTreeSet;

impl Cluster {
    /// Six hosts in three racks, by which the pool is placed.
    fn in_racks() -> Self {
        let mut cluster = Cluster::new(&["h1", "h2", "h3", "h4", "h5", "h6"]);
        cluster.set("data", sizes(3, 2)).expect("it may");
        let by_rack = || PoolSettings { failure_domain: Some("rack".into()), ..PoolSettings::default() };
        assert!(why(cluster.set("data", by_rack())).contains("no rule of the CRUSH map"));
        let text = cluster.changed(|draft| {
            for host in 1..=6 {
                let location = [format!("rack=r{}", host % 3), "root=default".to_owned()];
                draft.move_item(&format!("h{host}"), &location).expect("a host");
            }
            let (mode, kind) = (Mode::Firstn, RuleKind::Replicated);
            let rule =
                NewRule { name: "racks", root: "default", failure_domain: "rack", mode, kind, class: None };
            draft.create_rule(rule).expect("a new name");
        });
        cluster.set_crush(&text).expect("it is taken");
        assert_eq!(cluster.set("data", by_rack()), Ok(vec![]));
        cluster
    }

    fn text(&mut self) -> String {
        self.decide(|prep| placement::crush_text(prep)).expect("there is a map")
    }

    fn changed(&mut self, change: impl FnOnce(&mut Draft)) -> String {
        let mut draft = CrushMap::parse_text(&self.text()).expect("it parses").edit();
        change(&mut draft);
        draft.finish().expect("a map").to_text()
    }

    fn set_crush(&mut self, text: &str) -> Result<CrushChange, MetaError> {
        self.decide(|prep| placement::set_crush(prep, text, false))
    }

    fn in_force(&self) -> CrushMap {
        CrushMap::parse_text(&self.world.leader.machine.map().crush).expect("it parses")
    }

    /// For many inputs, whoever is out.
    fn places(&self) -> Vec<Vec<i32>> {
        let (map, rule, mut scratch) = (self.in_force(), self.pool("data").1.rule, Scratch::default());
        let place = |x| {
            let mut devices = Vec::new();
            map.do_rule(rule, x, 3, &[WEIGHT_ONE; 10], &mut scratch, &mut devices);
            devices
        };
        (0..200).map(place).collect()
    }

    fn is_used(&self, server: i32) -> bool {
        self.places().concat().contains(&server)
    }
}

#[test]
fn the_map_that_a_cluster_gives_moves_nothing_and_takes_new_hosts() {
    let mut cluster = Cluster::new(&["a", "b", "c", "d"]);
    cluster.set("data", sizes(3, 2)).expect("it may");
    cluster.class(1, Some("ssd")).expect("it is one");
    cluster.decide(|prep| map::set_in(prep, DataServerId(4), false, false)).expect("it is there");
    let (text, before) = (cluster.text(), cluster.places());
    assert_eq!(cluster.set_crush(&text), Ok(CrushChange { replicas: 96, moving: 0 }));
    assert_eq!(cluster.places(), before);
    cluster.decide(|prep| map::set_in(prep, DataServerId(4), true, false)).expect("it is there");
    cluster.register(5, "a new one");
    assert!(cluster.is_used(4) && cluster.is_used(5));
}

#[test]
fn replicas_are_in_different_racks_whoever_comes_and_goes() {
    let mut cluster = Cluster::in_racks();
    let racks = |devices: &Vec<i32>| devices.iter().map(|device| device % 3).collect::<BTreeSet<_>>().len();
    cluster.register(7, "h1");
    cluster.register(8, "nobody knows where");
    assert!(cluster.is_used(7) && !cluster.in_force().devices_in_reach().contains(&8));
    cluster.register(8, "h5");
    cluster.register(8, "renamed");
    assert!(cluster.is_used(8), "its disk is in another machine");
    cluster.decide(|prep| map::set_in(prep, DataServerId(2), false, false)).expect("it is there");
    let without = cluster.places();
    assert!(!cluster.is_used(2) && without.iter().all(|devices| racks(devices) == 3));
    leave(&mut cluster, DataServerId(2));
    cluster.decide(|prep| map::remove_server(prep, DataServerId(2))).expect("it is out");
    assert_eq!(cluster.places(), without);
    assert!(!cluster.text().contains("osd.2"));
    cluster.class(3, Some("ssd")).expect("it is one");
    assert_eq!((cluster.in_force().device_class(3), cluster.places()), (Some("ssd"), without));
}

#[test]
fn a_map_that_would_do_harm_is_refused() {
    let mut cluster = Cluster::in_racks();
    let good = cluster.text();
    let light = cluster.changed(|draft| draft.reweight("r1", 0, true).expect("a rack"));
    for (text, reason) in [
        ("rack r {".to_owned(), "line 1"),
        (" ".repeat(1 << 20), "fit"),
        (cluster.changed(|draft| draft.remove("osd.4").expect("a device")), "data server 4 is in no bucket"),
        (cluster.changed(|draft| draft.remove_rule("racks").expect("a rule")), "which the map lacks"),
        (good.replacen("\titem h3 ", "\titem h1 weight 0\n\titem h3 ", 1), "two places"),
        (good.replace("alg straw2", "alg uniform"), "holds buckets"),
        (light, "places for only 2 replicas"),
        (good.replace("set_choose_tries 400", "set_choose_tries 90000"), "keep the metadata leader busy"),
    ] {
        let said = why(cluster.set_crush(&text));
        assert!(said.contains(reason), "{said}");
    }
    let heavy = cluster.changed(|draft| draft.reweight("osd.1", 5 * WEIGHT_ONE, false).expect("a device"));
    let change = cluster.decide(|prep| placement::set_crush(prep, &heavy, true)).expect("it would be taken");
    assert!(change.moving > 0);
    assert_eq!(cluster.text(), good);
}
