//! Random commands with random faults, beside elections, other commands, the upkeep and restores. `SEEDS` and `FIRST` choose others.

use super::process::Fault;
use super::scenarios::{BACKUP, MINUTE, add_disk, replace_disk, restore, rotate, set_address, site};
use super::world::MOUNTPOINTS;
use super::{Flaws, Simulation};
use crate::command::{Command, Mode, Source};
use crate::env::tests::number;
use protocol::DataServerId;
use protocol::access::Token;
use rand_chacha::ChaCha8Rng;
use rand_core::{Rng as _, SeedableRng as _};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

const COMMANDS: usize = 10;
/// This system is a clone of the one before it. The first has the backup.
const CLONE: usize = 4;

/// The rotations among the commands.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rotations {
    None,
    /// They wait for every machine, and nothing is restored.
    Patient,
    /// They also leave machines out, or replace a stolen key.
    Any,
}

struct Dice(ChaCha8Rng, Rotations);

impl Dice {
    fn below(&mut self, end: usize) -> usize {
        self.0.next_u32() as usize % end
    }

    fn command(&mut self, tokens: &[Token]) -> (usize, Command) {
        let (system, [one, other]) = (self.below(6), [(); 2].map(|()| MOUNTPOINTS[self.below(2)]));
        let command = match self.below(if self.1 == Rotations::None { 12 } else { 18 }) {
            0 | 1 => add_disk(one, false),
            2 | 3 => replace_disk(one, Some(other)),
            4 | 5 => Command::RemoveDisk { disk: one.into() },
            6 => Command::Leave { force: system == CLONE },
            7 => Command::Join {
                site: site(&[one]),
                token: tokens[system].clone(),
                roles: Vec::new(),
                replace: None,
                take_back: false,
            },
            8 => set_address(&format!("10.0.0.{}", system + 1), None),
            9 => Command::Rebuild,
            10 => Command::Drain { server: DataServerId(1 + self.below(6) as u32), timeout: Some(MINUTE) },
            11 if self.1 != Rotations::Patient => restore(Source::Survivor, &[], false),
            12 | 13 if self.1 == Rotations::Any => rotate(true, &[]),
            14 if self.1 == Rotations::Any => rotate(false, &[&format!("n{}", 1 + self.below(4))]),
            _ => rotate(false, &[]),
        };
        (system, command)
    }
}

/// Restores the backup as the manual says: all other machines follow first.
fn restore_backup(simulation: &Rc<Simulation>) {
    for system in (1..6).filter(|system| *system != CLONE) {
        simulation.attempt(system, &Command::Follow { host: None, force: true }, Mode::Apply, None);
    }
    simulation.attempt(0, &restore(Source::File(BACKUP.into()), &[], true), Mode::Apply, None);
}

fn run(simulation: &Rc<Simulation>, tokens: &[Token], seed: u64, rotations: Rotations) {
    let (mut dice, restores) =
        (Dice(ChaCha8Rng::seed_from_u64(seed), rotations), rotations != Rotations::Patient);
    let mut trusted = BTreeMap::new();
    for _ in 0..COMMANDS {
        if dice.below(4 * COMMANDS) == 0 && restores {
            restore_backup(simulation);
        }
        let ((system, command), (second_system, second)) = (dice.command(tokens), dice.command(tokens));
        let interlude: super::Interlude = match dice.below(16) {
            0 if restores => Box::new(restore_backup),
            1..4 => Box::new(|simulation| simulation.world.borrow_mut().data.deposes_leader = true),
            4..8 => {
                Box::new(move |simulation| _ = simulation.attempt(second_system, &second, Mode::Apply, None))
            }
            _ => Box::new(|simulation| simulation.pass(Duration::from_secs(5))),
        };
        simulation.interlude.replace(Some((dice.below(40), interlude)));
        let fault = (dice.below(60), [Fault::Kill, Fault::PowerCut, Fault::LostReply][dice.below(3)]);
        if simulation.attempt(system, &command, Mode::Apply, Some(fault)).result.is_none()
            && dice.below(4) > 0
        {
            simulation.attempt(system, &command, Mode::Apply, None);
        }
        simulation.interlude.take();
        simulation.pass(Duration::from_secs(dice.below(4) as u64));
        simulation.check_no_authority_returns(&mut trusted);
        if rotations == Rotations::Patient {
            simulation.check_nobody_is_locked_out();
        }
    }
}

#[test]
fn invariants_hold_among_random_commands_and_faults() {
    let [counts @ .., _] = run_seeds(Rotations::None, number("SEEDS", 16));
    assert!(!counts.contains(&0), "an invariant was never at stake: {counts:?}");
}

#[test]
fn a_restore_at_any_step_of_a_drain_leaves_no_false_success() {
    let (base, drain) =
        (Simulation::cluster(4), Command::Drain { server: DataServerId(2), timeout: Some(MINUTE) });
    base.back_up(0);
    base.must(3, &drain);
    let mut last = None;
    for step in 0.. {
        let simulation = base.fork(Flaws::default());
        simulation.interlude.replace(Some((step, Box::new(restore_backup))));
        let result = simulation.attempt(3, &drain, Mode::Apply, None).result;
        if simulation.interlude.take().is_some() {
            break;
        }
        last = result;
    }
    assert!(last.is_some_and(|last| last.is_err_and(|error| error.to_string().contains("taken in again"))));
}

#[test]
fn a_rotation_that_waits_locks_nobody_out() {
    let [.., rotations] = run_seeds(Rotations::Patient, number("SEEDS", 48).div_ceil(8));
    assert_ne!(rotations, 0);
}

#[test]
fn a_replaced_authority_never_returns() {
    let [.., rotations] = run_seeds(Rotations::Any, number("SEEDS", 48).div_ceil(8));
    assert_ne!(rotations, 0);
}

/// Returns how often each invariant was at stake.
fn run_seeds(rotations: Rotations, seeds: u64) -> [u64; 7] {
    let (first, base) = (number("FIRST", 0), Simulation::cluster(4));
    let tokens = Vec::from_iter((0..6).map(|_| base.token(0, None)));
    base.back_up(0);
    base.clone_machine(CLONE - 1, CLONE, false);
    let mut counts = [0; 7];
    for seed in first..first + seeds {
        let simulation = base.fork(Flaws::default());
        let ran = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            run(&simulation, &tokens, seed, rotations)
        }));
        assert!(ran.is_ok(), "seed {seed} fails");
        let super::invariants::Checks {
            deletions,
            quorums,
            clones,
            refusals,
            successes,
            starts,
            authorities,
        } = simulation.checks.take();
        counts
            .iter_mut()
            .zip([deletions, quorums, clones, refusals, successes, starts, authorities])
            .for_each(|(sum, count)| *sum += count);
    }
    counts
}
