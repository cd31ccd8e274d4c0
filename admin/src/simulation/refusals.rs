//! Commands that must be refused, or must stop before they do harm.

use super::process::Fault;
use super::scenarios::{
    BACKUP, MINUTE, STATE, add_disk, change_members, replace_disk, restore, rotate, set_address, site,
};
use super::{Flaws, Simulation};
use crate::command::{Command, Mode, Source};
use crate::error::ErrorKind::{self, Failed, Incomplete, Refused};
use crate::event::Event;
use crate::health::{Cure, Severity};
use crate::plan::Catch as _;
use protocol::fleet::{Adoption, Hosts};
use protocol::identity::Role;
use protocol::meta::{ClientInfo, MetaRequest, MetadataChange};
use protocol::{DataServerId, MetadataServerId};
use std::rc::Rc;
use std::time::Duration;

const LEAVE: Command = Command::Leave { force: false };
const GARBLED: Flaws = Flaws {
    garbles_messages: true,
    discards_journal: false,
    discards_syncs: false,
    hides_originals: false,
    keeps_tested_port: false,
};

impl Simulation {
    /// The command fails with this cause in a copy of the world, and in the same way whatever the servers' wording is.
    #[track_caller]
    fn fails(&self, system: usize, command: &Command, kind: ErrorKind, cause: &str) {
        let [plain, garbled] = [Flaws::default(), GARBLED]
            .map(|flaws| self.fork(flaws).attempt(system, command, Mode::Apply, None));
        let [error, other] = [plain.result, garbled.result].map(|result| result.unwrap().expect_err(cause));
        assert!(error.kind() == kind && error.to_string().contains(cause), "{:?}: {error}", error.kind());
        assert_eq!((kind, plain.trace.effects), (other.kind(), garbled.trace.effects));
    }

    #[track_caller]
    fn says(self: &Rc<Self>, system: usize, command: &Command, words: &str) {
        let events = self.must(system, command).events;
        assert!(
            events.iter().any(
                |event| matches!(event, Event::Done(text) | Event::Warning(text) if text.contains(words))
            ),
            "{events:?}"
        );
    }

    fn exists(&self, system: usize, path: &str) -> bool {
        self.world.borrow().systems[system].disk.exists(path)
    }

    /// Runs a command until the first effect with this label, and kills it.
    pub(super) fn kill_at(self: &Rc<Self>, system: usize, command: &Command, label: &str) {
        let effects = self.fork(Flaws::default()).must(system, command).effects;
        let position = effects.iter().position(|(_, own)| own.contains(label)).expect("it has that effect");
        assert!(self.attempt(system, command, Mode::Apply, Some((position, Fault::Kill))).result.is_none());
    }
}

fn remove_disk(disk: &str) -> Command {
    Command::RemoveDisk { disk: disk.into() }
}

fn drain(server: u32, timeout: Option<Duration>) -> Command {
    Command::Drain { server: DataServerId(server), timeout }
}

#[test]
fn a_clone_acts_for_none_of_its_originals_servers() {
    let simulation = Simulation::cluster(3);
    simulation.clone_machine(2, 4, true);
    simulation.clone_machine(2, 5, false);
    for command in
        [LEAVE, set_address("10.0.0.5", None), remove_disk("3"), Command::Rebuild, simulation.join(&[], &[])]
    {
        simulation.fails(4, &command, Refused, "this is a clone of n3");
    }
    simulation.stop_serving(2, false);
    simulation.fails(5, &LEAVE, Refused, "another /etc/machine-id");
}

#[test]
fn a_clone_does_not_take_the_place_of_an_original_that_has_moved() {
    let simulation = Simulation::cluster(3);
    simulation.clone_machine(2, 4, true);
    simulation.change_ip(2, 33);
    simulation.must(2, &set_address("10.0.0.33", None));
    simulation.fails(4, &set_address("10.0.0.5", None), Refused, "which runs at 10.0.0.33");
    simulation.change_ip(4, 3);
    simulation.fails(4, &LEAVE, Refused, "which runs at 10.0.0.33");
}

#[test]
#[should_panic(expected = "a clone has taken the place")]
fn without_its_check_set_address_lets_a_clone_take_the_place_of_its_original() {
    let simulation = Simulation::cluster(3);
    simulation.clone_machine(2, 4, true);
    simulation
        .fork(Flaws { hides_originals: true, ..Flaws::default() })
        .must(4, &set_address("10.0.0.5", None));
}

#[test]
fn an_unfinished_leave_keeps_other_commands_out() {
    let simulation = Simulation::cluster(2);
    simulation.kill_at(1, &Command::Leave { force: true }, "rename /etc/zabfs/admin");
    for command in [simulation.join(&[], &[]), add_disk("/srv/b", false)] {
        simulation.fails(1, &command, Refused, "'zabfs leave' is unfinished");
    }
    let unfinished =
        crate::LocalMachine(super::Process::new(&simulation, 1, None).env()).unfinished().unwrap();
    assert!(
        matches!(&unfinished[..], [only] if only.command == "leave" && only.is_exclusive),
        "{unfinished:?}"
    );
}

#[test]
fn a_running_command_keeps_its_disk_and_lets_others_be_added() {
    let simulation = Simulation::cluster(1);
    simulation.must(0, &add_disk("/srv/b", false));
    simulation.settle();
    simulation.world.borrow_mut().data.is_stalled = true;
    let meanwhile = |simulation: &Rc<Simulation>| {
        let second =
            simulation.attempt(0, &remove_disk("/srv/a"), Mode::Apply, None).result.unwrap().unwrap_err();
        assert!(second.to_string().contains("'zabfs disk remove' is running"), "{second}");
        simulation.must(0, &add_disk("/srv/c", false));
        simulation.world.borrow_mut().data.is_stalled = false;
    };
    simulation.runs_upkeep.set(false);
    simulation.interlude.replace(Some((30, Box::new(meanwhile))));
    simulation.must(0, &remove_disk("1"));
    assert!(simulation.exists(0, "/srv/c/data-3") && !simulation.exists(0, "/srv/a/data-1"));
}

#[test]
fn a_store_is_kept_if_data_is_lost_during_its_removal() {
    let simulation = Simulation::cluster(1);
    simulation.must(0, &add_disk("/srv/b", false));
    simulation.kill_at(0, &remove_disk("1"), "Retire");
    simulation.erase(0, "/srv/b/data-2");
    simulation.settle();
    simulation.fails(0, &remove_disk("1"), Refused, "may have the only copy");
    simulation.fails(0, &add_disk("/srv/a", false), Failed, "may have the only copy");
    assert!(simulation.exists(0, "/srv/a/data-1/store"));
}

#[test]
fn no_deletion_is_resumed_after_a_restore() {
    let simulation = Simulation::cluster(1);
    simulation.back_up(0);
    simulation.must(0, &add_disk("/srv/b", false));
    simulation.must(0, &add_disk("/srv/c", false));
    simulation.kill_at(0, &remove_disk("2"), "Retire");
    simulation.erase(0, "/srv/a/data-1");
    simulation.attempt(0, &restore(Source::File(BACKUP.into()), &[], true), Mode::Apply, None);
    simulation.attempt(0, &remove_disk("2"), Mode::Apply, None);
    assert!(simulation.exists(0, "/srv/b/data-2/store"));
}

#[test]
fn a_cluster_keeps_the_servers_that_it_needs() {
    let simulation = Simulation::cluster(3);
    let remove = |name: &str| Command::RemoveMachine { name: name.into() };
    simulation.fails(0, &remove("n3"), Refused, "keeps 3 replicas");
    simulation.fails(0, &remove("n1"), Refused, "run 'zabfs leave'");
    simulation.fails(0, &remove("n9"), Refused, "no other machine has joined");
    simulation.fails(0, &drain(3, None), Failed, "too few for the pool's replicas");
    simulation.fails(0, &drain(3, Some(Duration::from_secs(1))), Failed, "is out and not empty yet");
    simulation.fails(0, &Command::RemoveDataServer { server: DataServerId(3) }, Failed, "data server 3");
    simulation.set_pool_size(1);
    simulation.stop_serving(2, false);
    simulation.settle();
    simulation.fails(1, &LEAVE, Refused, "which is no quorum");
    simulation.fails(0, &remove("n3"), Refused, "their only current copy");
    simulation.fails(0, &drain(3, None), Failed, "which is down");
    let token = simulation.token(0, None);
    let replace = |name: &str| Command::Join {
        site: site(&[]),
        token: token.clone(),
        roles: Vec::new(),
        replace: Some(name.into()),
        take_back: false,
    };
    simulation.fails(3, &replace("n3"), Failed, "n3 is not replaced");
    simulation.fails(3, &replace("n2"), Failed, "is still running");
    Simulation::cluster(1).fails(0, &LEAVE, Refused, "Nothing was changed");
}

#[test]
fn a_lost_machine_is_given_up_before_its_groups_have_recovered() {
    let simulation = Simulation::cluster(3);
    simulation.stop_serving(2, false);
    let join = Command::Join {
        site: site(&[]),
        token: simulation.token(0, None),
        roles: Vec::new(),
        replace: Some("n3".into()),
        take_back: false,
    };
    simulation.says(3, &join, "The machine n3 is retired");
}

#[test]
fn a_drain_that_cannot_go_on_says_why() {
    let simulation = Simulation::cluster(4);
    simulation.add_stripes();
    simulation.must(0, &drain(1, Some(MINUTE)));
    simulation.fails(0, &drain(2, None), Refused, "could not place its cold data");
    simulation.order(MetaRequest::SetIn { server: DataServerId(1), in_cluster: true });
    simulation.order(MetaRequest::SetIn { server: DataServerId(2), in_cluster: false });
    simulation.settle();
    {
        let data = &mut simulation.world.borrow_mut().data;
        (data.is_stalled, _) = (true, data.fragments.insert(DataServerId(2), 5));
    }
    simulation.fails(0, &drain(2, None), Failed, "of fragments are still on data server 2");
    let simulation = Simulation::cluster(4);
    simulation.world.borrow_mut().data.full.insert(4);
    simulation.settle();
    simulation.fails(0, &drain(2, None), Refused, "room");
}

#[test]
fn a_disk_is_checked_before_it_is_used() {
    let simulation = Simulation::cluster(2);
    simulation.put(1, "/mnt/x", None);
    simulation.put(1, "/data", None);
    simulation.put(1, "/etc/fstab", Some("# disks\n/dev/sdb /data ext4 defaults 0 0\n"));
    simulation.copy((0, "/srv/a"), (1, "/srv/b"));
    simulation.copy((1, "/srv/a"), (1, "/srv/c"));
    simulation.put(0, "/srv/b/data-3/precious", Some(""));
    simulation.world.borrow_mut().systems[0].closed_ports.insert(7202);
    for (system, disk, kind, cause) in [
        (1, "/nowhere", Refused, "is not a directory"),
        (1, "/mnt/x", Refused, "is on a zabfs mount"),
        (1, "/data", Refused, "is in /etc/fstab and not mounted"),
        (1, "/srv/b", Failed, "which runs on n1"),
        (1, "/srv/c", Failed, "is a copy of"),
        (0, "/srv/b", Failed, "is in use"),
        (0, "/srv/c", Failed, "through the firewall"),
        (2, "/srv/b", Refused, "has no machine.json"),
    ] {
        simulation.fails(system, &add_disk(disk, false), kind, cause);
    }
    simulation.fails(0, &replace_disk("1", None), Refused, "the old disk is still mounted");
    simulation.fails(0, &replace_disk("7", None), Refused, "has no disk '7'");
    simulation.says(1, &add_disk("/var/lib", false), "is on the root file system");
    simulation.says(1, &add_disk("/etc/systemd", false), "is on the same file system");
}

#[test]
fn a_disk_that_has_moved_is_only_forgotten() {
    let simulation = Simulation::cluster(2);
    simulation.move_disk(1, (0, "/srv/b"));
    simulation.must(0, &add_disk("/srv/b", false));
    simulation.fails(1, &add_disk("/srv/a", false), Failed, "which is missing");
    simulation.says(1, &remove_disk("2"), "has moved to another machine");
    assert!(simulation.exists(0, "/srv/b/data-2/store"));
}

#[test]
fn a_machine_with_a_mount_does_not_leave() {
    let simulation = Simulation::cluster(1);
    simulation.must(1, &simulation.join(&[], &[Role::Client]));
    let holder = simulation.on(1, |facts| facts.cluster().sender().cloned());
    let info = ClientInfo { host: "n2".into(), pid: 1, mountpoint: "/mnt".into() };
    {
        let mut world = simulation.world.borrow_mut();
        let connection = world.ensemble().connect(&holder);
        world
            .ensemble()
            .meta(connection, MetaRequest::OpenSession { nonce: 1, timeout_ms: 60_000, info })
            .unwrap();
    }
    let error = simulation.attempt(1, &LEAVE, Mode::Apply, None).result.unwrap().unwrap_err();
    assert!(error.to_string().contains("/mnt is mounted"), "{error}");
    simulation.fails(1, &set_address("10.0.0.2", None), Refused, "a client needs no fixed address");
    simulation.fails(1, &add_disk("/srv/a", false), Refused, "has joined as a client");
}

#[test]
fn a_setup_is_finished_only_by_its_own_command() {
    let (simulation, bootstrap) =
        (Simulation::cluster(1), Command::Bootstrap { site: site(&[]), uses: 1, ttl_s: 60 });
    let join = simulation.join(&[], &[]);
    simulation.fails(0, &join, Refused, "has joined a cluster already");
    simulation.fails(1, &simulation.join(&["/srv/a", "/srv/a"], &[]), Refused, "is given twice");
    simulation.kill_at(1, &join, "rename /etc/zabfs/machine.json");
    simulation.fails(1, &bootstrap, Refused, "run 'zabfs join' again");
    simulation.fails(2, &join, Failed, "has been used already");
    simulation.kill_at(2, &bootstrap, "ca.pem");
    simulation.fails(2, &join, Refused, "has begun a cluster of its own");
    // As an older release leaves it.
    simulation.erase(1, "/etc/zabfs/unfinished-setup.json");
    simulation.says(1, &join, "has joined cluster");
}

#[test]
fn a_restore_never_forms_a_second_quorum() {
    let simulation = Simulation::cluster(3);
    let backup = Source::File(BACKUP.into());
    simulation.back_up(0);
    simulation.fails(0, &restore(Source::Survivor, &[], false), Refused, "the cluster has a leader");
    simulation.fails(0, &restore(backup.clone(), &[], false), Refused, "--force does it anyway");
    simulation.fails(0, &restore(backup.clone(), &[], true), Refused, "other metadata servers run");
    simulation.fails(0, &restore(backup.clone(), &["n9"], true), Refused, "knows no machine 'n9'");
    simulation.fails(0, &restore(Source::Latest, &[], true), Refused, "has no scheduled backup");
    simulation.fails(3, &restore(Source::Survivor, &[], false), Refused, "on a new system, name a backup");
    simulation.copy((0, BACKUP), (3, BACKUP));
    simulation.fails(3, &restore(backup.clone(), &[], false), Refused, "give --disk");
    simulation.fails(3, &restore(backup, &[], true), Refused, "other metadata servers run");
    [1, 2].into_iter().for_each(|lost| simulation.stop_serving(lost, false));
    simulation.fails(0, &restore(Source::Survivor, &["n2", "n9"], false), Failed, "knows no machine 'n9'");
    simulation.fails(0, &Command::Rebuild, Refused, "a rebuild needs a leader");
    simulation.pass(super::TICK);
    simulation.says(0, &restore(Source::Survivor, &["n2"], false), "Data waits for the disks of n3");
}

#[test]
fn a_follower_that_does_not_know_the_restored_machine_forms_no_second_quorum() {
    let (simulation, backup) = (Simulation::cluster(1), Source::File(BACKUP.into()));
    simulation.must(1, &simulation.join(&["/srv/a"], &[Role::Data]));
    simulation.settle();
    simulation.back_up(0);
    simulation.copy((0, BACKUP), (1, BACKUP));
    simulation.must(0, &Command::Follow { host: None, force: true });
    simulation.must(1, &restore(backup.clone(), &[], false));
    for source in [Source::Survivor, backup] {
        simulation.fails(0, &restore(source, &[], false), Refused, "--follow HOST");
    }
    simulation.must(0, &Command::Follow { host: Some("n2".parse().unwrap()), force: false });
    simulation.settle();
    assert_eq!(simulation.world.borrow().machine(0).unwrap().following, None);
}

#[test]
fn a_restore_that_an_older_release_has_begun_is_finished() {
    let (simulation, command) = (Simulation::cluster(1), restore(Source::File(BACKUP.into()), &[], true));
    simulation.back_up(0);
    simulation.kill_at(0, &command, "restore: end");
    let read = |path| {
        serde_json::from_str::<serde_json::Value>(
            simulation.world.borrow().systems[0].disk.read(path).unwrap(),
        )
        .unwrap()
    };
    let (mut machine, mut intent) =
        (read("/etc/zabfs/machine.json"), read("/etc/zabfs/unfinished-restore.json")["intent"].take());
    intent
        .as_object_mut()
        .unwrap()
        .retain(|key, _| !["server", "former", "sets_up", "has_failed"].contains(&key.as_str()));
    machine["restoring"] = intent;
    simulation.put(0, "/etc/zabfs/machine.json", Some(&machine.to_string()));
    simulation.erase(0, "/etc/zabfs/unfinished-restore.json");
    simulation.says(0, &command, "restored already");
    assert!(simulation.world.borrow().machine(0).unwrap().restoring.is_none());
}

#[test]
fn a_restore_without_the_data_is_incomplete() {
    let simulation = Simulation::cluster(2);
    simulation.set_pool_size(1);
    simulation.back_up(0);
    simulation.stop_serving(1, false);
    simulation.erase(0, &format!("{STATE}/metadata-1"));
    simulation.fails(
        0,
        &restore(Source::File(BACKUP.into()), &["n2"], false),
        Incomplete,
        "have no copy on the disks that run",
    );
}

#[test]
fn changes_of_the_members_name_their_obstacle() {
    let (simulation, id) = (Simulation::cluster(2), MetadataServerId);
    simulation.fails(0, &change_members(MetadataChange::Promote { id: id(1) }), Failed, "votes already");
    simulation.fails(0, &change_members(MetadataChange::Remove { id: id(1) }), Failed, "the last voter");
    simulation.fails(
        0,
        &change_members(MetadataChange::Replace { id: id(1), address: None }),
        Failed,
        "nothing to replace",
    );
    simulation.fails(0, &Command::Rebuild, Refused, "needs no rebuild");
    simulation.stop_serving(1, false);
    simulation.fails(0, &change_members(MetadataChange::Promote { id: id(2) }), Failed, "gave up after 5 s");
    let moved = MetadataChange::Replace { id: id(2), address: Some(([10, 0, 0, 22], 7101).into()) };
    simulation.says(0, &change_members(moved), "is expected at its new address");
}

#[test]
fn a_moved_voter_is_waited_for_until_it_is_in_sync() {
    let simulation = Simulation::cluster(3);
    simulation.stop_serving(2, false);
    simulation.pass(Duration::from_secs(1));
    let move_to = |host: u8| {
        change_members(MetadataChange::Replace {
            id: MetadataServerId(3),
            address: Some(([10, 0, 0, host], 7101).into()),
        })
    };
    assert!(simulation.attempt(0, &move_to(33), Mode::Apply, None).result.unwrap().is_err());
    simulation.stop_serving(2, true);
    simulation.says(0, &move_to(3), "is replaced");
}

#[test]
fn a_machine_that_has_missed_a_rotation_restores_no_second_cluster() {
    let simulation = Simulation::cluster(3);
    simulation.back_up(2);
    simulation.stop_serving(2, false);
    simulation.must(0, &rotate(false, &["n3"]));
    for source in [Source::Survivor, Source::File(BACKUP.into())] {
        simulation.fails(2, &restore(source, &[], true), Refused, "runs with another authority");
    }
}

#[test]
fn a_replacement_ends_if_its_new_authority_is_removed() {
    let simulation = Simulation::cluster(3);
    (1..3).for_each(|system| simulation.stop_serving(system, false));
    simulation.settle();
    let remove = |simulation: &Rc<Simulation>| simulation.erase(0, "/etc/zabfs/new-ca");
    simulation.runs_upkeep.set(false);
    simulation.interlude.replace(Some((10, Box::new(remove))));
    let [first, second] = [(); 2]
        .map(|()| simulation.attempt(0, &rotate(true, &[]), Mode::Apply, None).result.unwrap().unwrap_err());
    assert!(first.to_string().contains("was removed meanwhile"), "{first}");
    assert!(second.to_string().contains("no majority"), "{second}");
}

#[test]
fn no_token_leads_a_machine_back_to_the_stolen_authority() {
    let simulation = Simulation::cluster(3);
    assert!(simulation.attempt(2, &rotate(true, &[]), Mode::Apply, None).result.unwrap().is_err());
    assert!(simulation.attempt(0, &rotate(false, &[]), Mode::Apply, None).result.unwrap().is_err());
    simulation.fails(2, &simulation.join(&[], &[]), Failed, "trust an older authority");
}

#[test]
fn maintenance_blocks_no_writes() {
    let simulation = Simulation::cluster(3);
    let maintain = |host: &str| Command::Maintain { host: host.into(), on: true, force: false };
    simulation.must(0, &maintain("n2"));
    simulation.fails(0, &maintain("n3"), Refused, "writes would wait");
    simulation.fails(0, &maintain("n9"), Refused, "the hosts are: n1, n2, n3");
}

#[test]
fn severities_and_cures_do_not_depend_on_the_wording() {
    let simulation = Simulation::cluster(3);
    let verdicts = |flaws| {
        let fork = simulation.fork(flaws);
        fork.settle();
        let findings = fork.on(0, |facts| Ok(facts.cluster().health()?.findings(&Hosts::default())));
        Vec::from_iter(findings.into_iter().map(|found| (found.severity, found.cure, found.detail)))
    };
    let check = |wanted: &[(Severity, Option<Cure>)]| {
        let found = verdicts(Flaws::default());
        assert_eq!(found, verdicts(GARBLED));
        assert!(
            wanted.iter().all(|wanted| found.iter().any(|found| (found.0, found.1) == *wanted)),
            "{found:?}"
        );
    };
    simulation.must(0, &Command::Maintain { host: "n3".into(), on: true, force: false });
    simulation.stop_serving(2, false);
    simulation.world.borrow_mut().data.full.insert(2);
    check(&[
        (Severity::Error, None),
        (Severity::Warning, Some(Cure::StartMetadata)),
        (Severity::Warning, Some(Cure::ReplaceDisk)),
    ]);
    simulation.stop_serving(1, false);
    check(&[(Severity::Error, Some(Cure::StartQuorum))]);
}

#[test]
fn a_rotation_names_the_absent_and_never_locks_out_most_voters() {
    let simulation = Simulation::cluster(3);
    simulation.stop_serving(2, false);
    simulation.settle();
    simulation.fails(0, &rotate(false, &[]), Incomplete, "n3 (metadata-3 has not been heard from)");
    simulation.fails(3, &rotate(false, &[]), Refused, "no administrator's certificate");
    simulation.fails(0, &rotate(false, &["n2", "n3"]), Refused, "a majority of the metadata servers");
    simulation.fails(0, &rotate(false, &["n33"]), Refused, "is named n33");
    simulation.says(0, &rotate(false, &["n3"]), "Locked out: n3");
}

#[test]
fn a_data_machine_takes_a_store_that_has_missed_a_rotation() {
    for is_forgotten in [false, true] {
        let simulation = Simulation::cluster(1);
        simulation.back_up(0);
        simulation.must(1, &simulation.join(&["/srv/a"], &[Role::Data]));
        simulation.settle();
        let server = simulation.world.borrow().machine(1).unwrap().disks().next().unwrap().id;
        simulation.stop_serving(1, false);
        simulation.must(0, &rotate(false, &["n2"]));
        if is_forgotten {
            simulation.attempt(0, &restore(Source::File(BACKUP.into()), &[], true), Mode::Apply, None);
        }
        simulation.settle();
        simulation.must(1, &Command::Leave { force: true });
        simulation.must(1, &simulation.join(&["/srv/a"], &[Role::Data]));
        assert!(simulation.world.borrow_mut().ensemble().map().data_servers[&DataServerId(server)].up);
    }
}

#[test]
fn only_its_certificate_or_an_administrator_takes_a_store_that_has_kept_up() {
    let simulation = Simulation::cluster(2);
    simulation.must(2, &simulation.join(&["/srv/a"], &[Role::Data]));
    simulation.must(0, &rotate(false, &[]));
    simulation.stop_serving(1, false);
    simulation.settle();
    for name in ["n2.data-2", "unknown.data-2"] {
        let refusal = simulation.on(2, |facts| {
            let adoption = Adoption {
                server: 2,
                certificate: name.into(),
                owner: facts.cluster().sender()?.name.clone(),
                ..Adoption::default()
            };
            facts.cluster().adopt(adoption).caught()
        });
        assert!(refusal.unwrap_err().to_string().contains("only administrators"), "{name}");
    }
}

#[test]
fn a_token_claims_only_a_machine_that_was_left_behind() {
    let simulation = Simulation::cluster(1);
    simulation.must(1, &simulation.join(&[], &[Role::Client]));
    simulation.clone_machine(1, 2, true);
    simulation.must(0, &rotate(true, &[]));
    simulation.must(1, &simulation.join(&[], &[]));
    simulation.fails(2, &simulation.join(&[], &[]), Failed, "has a certificate of the present authority");
}

#[test]
fn an_authority_that_is_in_use_does_not_pass_for_a_new_one() {
    let simulation = Simulation::cluster(1);
    simulation.on(0, |facts| {
        let stolen =
            crate::plan::action::write_authority("/etc/zabfs/new-ca".as_ref(), facts.cluster().authority()?);
        facts.once(stolen).copied()
    });
    simulation.fails(0, &rotate(true, &[]), Refused, "has no new authority");
}

#[test]
fn a_new_system_takes_no_older_authority_than_its_disks_have() {
    let simulation = Simulation::cluster(1);
    simulation.back_up(0);
    let stolen = simulation.world.borrow_mut().ensemble().authority().unwrap();
    simulation.must(0, &rotate(false, &[]));
    simulation.reinstall(0);
    let mut command = restore(Source::File(BACKUP.into()), &[], false);
    if let Command::Restore { site: own, .. } = &mut command {
        *own = site(&["/srv/a"]);
    }
    simulation.says(0, &command, "older than the cluster's authority");
    assert_ne!(simulation.world.borrow_mut().ensemble().authority().unwrap().key, stolen.key);
}

#[test]
fn a_rotation_tells_idle_machines_from_running_and_renewed_ones() {
    let simulation = Simulation::cluster(2);
    simulation.must(2, &simulation.join(&[], &[Role::Client]));
    simulation.must(3, &simulation.join(&["/srv/a"], &[Role::Data]));
    let events = simulation.attempt(0, &rotate(false, &[]), Mode::DryRun, None).trace.events;
    assert_eq!(
        events[0],
        Event::Warning("it would wait for n3 (n3.client-3 has not been heard from)".into())
    );
    assert!(simulation.attempt(0, &rotate(false, &[]), Mode::Apply, None).result.unwrap().is_err());
    simulation.stop_serving(3, false);
    simulation.settle();
    simulation.says(0, &rotate(false, &["n3", "n4"]), "Locked out: n3.");
}

#[test]
fn the_record_of_a_replacement_that_is_over_never_passes_for_a_new_one() {
    let key = |simulation: &Rc<Simulation>| simulation.world.borrow_mut().ensemble().authority().unwrap().key;
    for (is_compromised, last_effect) in [(false, "Finish"), (true, "Recover")] {
        let (simulation, command) = (Simulation::cluster(2), rotate(is_compromised, &[]));
        if is_compromised {
            simulation.kill_at(0, &rotate(true, &["n2"]), last_effect);
            simulation.must(1, &simulation.join(&[], &[]));
        } else {
            simulation.kill_at(0, &command, last_effect);
        }
        simulation.settle();
        simulation.fails(0, &command, Incomplete, "has made no new authority");

        // The authority in the record is retired by now.
        let retired = key(&simulation);
        simulation.must(1, &rotate(false, &[]));
        let stolen = key(&simulation);
        let cleared = simulation.attempt(0, &command, Mode::Apply, None).result.unwrap().unwrap_err();
        assert!(cleared.to_string().contains("has made no new authority") && key(&simulation) == stolen);
        assert!(!simulation.exists(0, "/etc/zabfs/new-ca"));
        simulation.must(0, &rotate(is_compromised, if is_compromised { &["n2"] } else { &[] }));
        assert!(![retired, stolen].contains(&key(&simulation)));
    }
}

#[test]
fn an_authority_that_is_brought_outranks_the_record_of_an_earlier_one() {
    let simulation = Simulation::cluster(1);
    simulation.kill_at(0, &rotate(true, &[]), "remove /etc/zabfs/new-ca");
    let brought = simulation.on(0, |facts| {
        let cluster = facts.cluster().sender()?.cluster;
        let new = facts.once(crate::plan::action::generate_authority(cluster, u32::MAX / 2, None))?;
        facts
            .once(crate::plan::action::write_authority("/etc/zabfs/new-ca".as_ref(), new))
            .map(|()| new.clone())
    });
    simulation.must(0, &rotate(true, &[]));
    assert!(simulation.world.borrow_mut().ensemble().authority() == Some(brought));
}
