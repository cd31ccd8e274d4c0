//! Interrupts every command after every effect. Repeating it has to reach the result of an undisturbed run.

use super::process::Fault;
use super::scenarios::{self, Scenario};
use super::{Flaws, Simulation, TICK};
use crate::command::{Command, Mode};
use crate::error::ErrorKind;
use crate::event::Event;
use protocol::identity::Identity;
use std::collections::BTreeSet;
use std::path::Path;
use std::rc::Rc;

/// Files that only cache something, that are left on purpose, or whose loss in a power cut is harmless.
const INCIDENTAL: [&str; 8] = [
    "/locks",
    ".new",
    "/history",
    "/before-restore-",
    "/survivor-",
    "/hosts.json",
    "/settings.json",
    "/sbin/",
];

impl Simulation {
    /// What an operator can rely on: the cluster, and the files that would outlast a power cut.
    fn summary(&self) -> BTreeSet<String> {
        let (mut world, mut lines) = (self.world.borrow_mut(), BTreeSet::new());
        for (number, system) in world.systems.iter().enumerate() {
            let mut disk = system.disk.clone();
            disk.cut_power(|| false);
            let paths = disk.walk(Path::new("/")).into_iter().map(|path| path.display().to_string());
            for path in paths.filter(|path| !INCIDENTAL.iter().any(|part| path.contains(part))) {
                // The name of `left-SECONDS` depends on the time.
                let path = path.split_once("/left-").map_or(path.clone(), |(dir, rest)| {
                    format!("{dir}/left{}", rest.trim_start_matches(char::is_numeric))
                });
                lines.insert(format!("n{}: {path}", number + 1));
            }
            for tls in disk.walk(Path::new("/")).into_iter().filter(|path| path.ends_with("tls")) {
                let [ca, certificate, key] = ["ca.pem", "cert.pem", "key.pem"]
                    .map(|name| disk.read(tls.join(name)).unwrap_or_default());
                let state = Identity::from_pem(ca, certificate, key)
                    .ok()
                    .map(|own| (own.trust().has_issued(&own.certificate()), own.trust_state()));
                let state = state.map(|(is_signed, state)| {
                    (is_signed, state.oldest > 0, state.oldest == state.newest, state.issuer == state.newest)
                });
                lines.extend(
                    (!tls.to_string_lossy().contains("/left-"))
                        .then(|| format!("n{}: {} is {state:?}", number + 1, tls.display())),
                );
            }
            let machine = disk.read("/etc/zabfs/machine.json").unwrap_or_default().lines();
            // One is a counter, and the other is written out once it could differ from its default.
            let is_incidental =
                |line: &&str| ["\"restarts\"", "\"data_port\""].iter().any(|key| line.starts_with(key));
            let machine = String::from_iter(machine.map(str::trim).filter(|line| !is_incidental(line)));
            lines.insert(format!("n{} is {machine}, and runs {} servers", number + 1, system.servers.len()));
        }
        lines.insert(format!("in maintenance: {:?}", world.in_maintenance()));
        let ensemble = world.ensemble();
        let (map, has_leader) = (ensemble.map().clone(), ensemble.quorum.leader.is_some());
        lines.insert(format!("restored: {}; has a leader: {has_leader}", map.generation.number > 0));
        lines.insert(format!("classes: {}", map.crush.matches("class").count()));
        lines.extend(map.data_servers.iter().map(|(id, info)| {
            format!("data {id}: {:?}", (&info.host, info.address, info.up, info.reweight > 0))
        }));
        lines.extend(ensemble.members().members.iter().map(|member| format!("{member:?}")));
        lines.extend(
            ensemble.certificates().into_iter().filter(|holder| !holder.revoked).map(|holder| holder.name),
        );
        lines
    }

    /// Waits until the summary is as `expected`, and returns the difference if it never is.
    fn converge(self: &Rc<Self>, expected: &BTreeSet<String>) -> Vec<String> {
        for round in 1.. {
            let found = self.summary();
            if found == *expected || round == 12 {
                let difference = found.symmetric_difference(expected);
                return difference
                    .map(|line| format!("{} {line}", if found.contains(line) { "+" } else { "-" }))
                    .collect();
            }
            self.pass(TICK * round);
        }
        unreachable!()
    }

    fn has_unfinished(self: &Rc<Self>, system: usize) -> bool {
        self.on(system, |facts| Ok(!facts.unfinished()?.is_empty()))
    }
}

/// Returns the first interruption after which the result is another.
fn sweep(scenario: &Scenario, flaws: Flaws) -> Result<(), String> {
    let Scenario { simulation, system, command, sequel } = scenario;
    let undisturbed = simulation.fork(Flaws::default());
    let effects = undisturbed.must(*system, command).effects;
    assert!(!undisturbed.has_unfinished(*system), "the journal keeps a command that has ended");
    sequel(&undisturbed);
    undisturbed.settle();
    let expected = undisturbed.summary();
    for (position, (effect, label)) in effects.iter().enumerate() {
        for &fault in effect.faults() {
            let run = simulation.fork(flaws);
            let first = run.attempt(*system, command, Mode::Apply, Some((position, fault)));
            let context = format!("{fault:?} after effect {position}, {label}");
            assert!(
                first.result.is_none() || !matches!(fault, Fault::Kill | Fault::PowerCut),
                "{context} has not come"
            );
            run.pass(TICK * 2);
            let restores = |trace: &super::Trace| {
                trace.effects.iter().filter(|(_, label)| label == "restore: end").count()
            };
            // A restore that has ended is not repeated: the same command would restore again.
            let has_ended =
                first.result == Some(Ok(())) || (restores(&first.trace) > 0 && !run.has_unfinished(*system));
            // Nor is a renewal: its certificates have the real time, by which they have expired again in the simulation.
            let has_ended = has_ended
                || first.result.is_none()
                    && first
                        .trace
                        .effects
                        .iter()
                        .any(|(_, label)| label == "remove /etc/zabfs/unfinished-rejoin.json");
            let is_stopped =
                matches!(command, Command::Join { site, .. } if site.foreground) && first.result.is_none();
            let second = (!has_ended).then(|| run.attempt(*system, command, Mode::Apply, None));
            match second.as_ref().and_then(|second| second.result.clone()) {
                // Some commands refuse what is done already. The summary shows whether it is.
                Some(Err(error))
                    if error.kind() == ErrorKind::Refused
                        || matches!(
                            command,
                            Command::ChangeMembers { .. } | Command::RemoveDataServer { .. }
                        ) =>
                {
                    run.world.borrow_mut().systems[*system].is_served |= is_stopped;
                }
                // A rotation that finds its work done says that it has made no authority.
                Some(Err(error)) if error.to_string().contains("was complete already") => {}
                Some(Err(error)) => return Err(format!("{context}: the repetition fails: {error}")),
                _ => {}
            }
            // Only a success promises that all is durable. Otherwise the kernel writes back what the killed process has left.
            if second.as_ref().unwrap_or(&first).result != Some(Ok(())) {
                run.world.borrow_mut().systems[*system].disk.cut_power(|| true);
            }
            if second.is_some_and(|second| restores(&first.trace) + restores(&second.trace) > 1) {
                return Err(format!("{context}: the repetition restores again"));
            }
            sequel(&run);
            match run.converge(&expected) {
                difference if difference.is_empty() => {}
                difference => {
                    return Err(format!("{context}: the result differs:\n{}", difference.join("\n")));
                }
            }
        }
    }
    Ok(())
}

/// A dry run changes nothing, and the servers' wording changes no action.
fn compare_variants(Scenario { simulation, system, command, .. }: &Scenario) {
    let dry = simulation.fork(Flaws::default()).attempt(*system, command, Mode::DryRun, None);
    assert!(
        dry.result == Some(Ok(())) && matches!(dry.trace.events.last(), Some(Event::Checked(_))),
        "{:?}",
        dry.result
    );
    let [plain, garbled] = [false, true].map(|garbles_messages| {
        simulation.fork(Flaws { garbles_messages, ..Flaws::default() }).must(*system, command)
    });
    assert_eq!(plain.effects, garbled.effects);
    assert!(
        plain.events.iter().map(std::mem::discriminant).eq(garbled.events.iter().map(std::mem::discriminant))
    );
}

/// Makes a test of each scenario. The list is a `match`, so a new command does not compile without one.
macro_rules! sweeps {
    ($($command:ident => [$($scenario:ident),+],)*) => {
        fn name_of(command: &Command) -> &'static str {
            match command {
                $(Command::$command { .. } => stringify!($command),)*
            }
        }

        $($(
            #[test]
            fn $scenario() {
                let scenario = scenarios::$scenario();
                assert_eq!(name_of(&scenario.command), stringify!($command));
                compare_variants(&scenario);
                sweep(&scenario, Flaws::default()).unwrap_or_else(|failure| panic!("{failure}"));
            }
        )+)*
    };
}

sweeps! {
    Bootstrap => [bootstrap_with_two_disks],
    Join => [join_as_a_server, join_as_a_client, join_in_the_place_of_its_lost_system, join_with_expired_certificates, join_after_a_missed_rotation],
    Leave => [leave_as_the_leader, leave_after_a_removal, leave_on_a_clone],
    AddDisks => [add_two_disks, add_the_disk_of_another_machine, take_back_a_lost_disk],
    ReplaceDisk => [replace_the_only_disk, replace_a_dead_disk],
    RemoveDisk => [remove_a_disk_with_fragments],
    SetAddress => [move_a_voter, move_the_only_machine_to_its_name, point_a_client_to_a_server],
    Rebuild => [rebuild_a_damaged_server],
    Restore => [restore_the_survivor, restore_a_backup_with_a_follower, restore_on_a_machine_without_metadata, restore_on_a_new_system, restore_a_backup_of_a_replaced_authority],
    RotateAuthority => [rotate_the_authority, replace_a_compromised_authority],
    Follow => [follow_another_host],
    CancelFollow => [cancel_following],
    RemoveMachine => [remove_a_machine],
    Drain => [drain_a_server_with_fragments],
    RemoveDataServer => [remove_a_drained_server],
    ChangeMembers => [add_an_observer, promote_an_observer, remove_the_leader, bind_a_new_directory],
    Maintain => [begin_maintenance, end_maintenance],
    Stop => [prepare_a_stop, cancel_a_stop],
}

#[test]
#[should_panic(expected = "a clone's store is adopted")]
fn without_the_journal_a_join_adopts_the_store_of_a_clone() {
    let Scenario { simulation, system, command, sequel } = scenarios::leave_on_a_clone();
    let effects = simulation.fork(Flaws::default()).must(system, &command).effects;
    let first_rename = effects.iter().position(|(_, label)| label.starts_with("rename /var/lib")).unwrap();
    let run = simulation.fork(Flaws { discards_journal: true, ..Flaws::default() });
    run.attempt(system, &command, Mode::Apply, Some((first_rename, Fault::Kill)));
    run.must(system, &command);
    sequel(&run);
}

#[test]
fn the_sweep_fails_without_the_journal() {
    let failure =
        sweep(&scenarios::leave_after_a_removal(), Flaws { discards_journal: true, ..Flaws::default() })
            .unwrap_err();
    // Not at once, since an undisturbed run needs no journal.
    assert!(!failure.contains("after effect 0,"), "{failure}");
}

#[test]
fn the_sweep_fails_without_syncs() {
    sweep(&scenarios::add_two_disks(), Flaws { discards_syncs: true, ..Flaws::default() }).unwrap_err();
}
