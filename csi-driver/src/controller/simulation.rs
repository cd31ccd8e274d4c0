//! The planner against a model of Kubernetes and of the directory, with users who interfere and a controller that crashes.

use super::plan::{Binding, Claim, ClaimStep, Volume, VolumeStep};
use rand_chacha::ChaCha8Rng;
use rand_core::{Rng as _, SeedableRng as _};
use std::collections::BTreeSet;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Directory {
    #[default]
    None,
    Prepared,
    Empty,
    Used,
}

/// One API call or change of the directory. A step is a list of these, and a crash drops the rest.
#[derive(Clone, Copy, Debug)]
enum Effect {
    ClaimFinalizer(bool),
    VolumeFinalizer(bool),
    Prepare,
    Name,
    CreateVolume,
    Abandon,
    Condemn,
    Retire,
    Grant,
}

#[derive(Debug, Default)]
struct World {
    claim: Option<Claim>,
    volume: Option<Volume>,
    directory: Directory,
    /// The rest of the step in progress, and the objects that it was planned from.
    pending: Vec<Effect>,
    planned: (Option<Claim>, Option<Volume>),
    /// The reclaim policy of the class.
    deletes: bool,
    /// A user has said that the directory is to outlive its objects.
    is_kept: bool,
    seen: BTreeSet<String>,
}

impl World {
    fn plan(&mut self, prefers_volume: bool) {
        let claim =
            self.claim.and_then(|claim| Claim { has_volume: self.volume.is_some(), ..claim }.next_step());
        let volume = self.volume.and_then(Volume::next_step).filter(|_| prefers_volume || claim.is_none());
        self.planned = (self.claim, self.volume);
        self.seen.extend(
            volume.map(|step| format!("volume {step:?}")).or(claim.map(|step| format!("claim {step:?}"))),
        );
        self.pending = match (volume, claim) {
            (Some(VolumeStep::AddFinalizer), _) => vec![Effect::VolumeFinalizer(true)],
            (Some(VolumeStep::RemoveFinalizer), _) => vec![Effect::VolumeFinalizer(false)],
            (Some(VolumeStep::ReorderModes), _) => unreachable!("the controller's own volumes are in order"),
            (Some(VolumeStep::Condemn), _) => vec![Effect::Condemn],
            (Some(VolumeStep::Retire), _) => vec![Effect::Retire, Effect::VolumeFinalizer(false)],
            (_, Some(ClaimStep::AddFinalizer)) => vec![Effect::ClaimFinalizer(true)],
            (_, Some(ClaimStep::RemoveFinalizer)) => vec![Effect::ClaimFinalizer(false)],
            (_, Some(ClaimStep::Provision)) => vec![Effect::Prepare, Effect::Name, Effect::CreateVolume],
            (_, Some(ClaimStep::Abandon)) => vec![Effect::Abandon, Effect::ClaimFinalizer(false)],
            (_, Some(ClaimStep::Grow)) => vec![Effect::Grant],
            (None, None) => Vec::new(),
        };
    }

    /// A change of an object fails unless that is as it was read.
    fn apply(&mut self, effect: Effect) {
        let claim = self.claim.as_mut().filter(|claim| Some(**claim) == self.planned.0);
        let volume = self.volume.as_mut().filter(|volume| Some(**volume) == self.planned.1);
        match effect {
            Effect::ClaimFinalizer(has) => claim.into_iter().for_each(|claim| claim.has_finalizer = has),
            Effect::Grant => claim.into_iter().for_each(|claim| claim.wants_more = false),
            Effect::VolumeFinalizer(has) => volume.into_iter().for_each(|volume| volume.has_finalizer = has),
            Effect::Condemn => volume.into_iter().for_each(|volume| volume.is_deleting = true),
            Effect::Prepare if self.directory == Directory::None => self.directory = Directory::Prepared,
            Effect::Name if self.directory == Directory::Prepared => self.directory = Directory::Empty,
            Effect::Prepare | Effect::Name => {}
            Effect::CreateVolume => {
                assert!(
                    matches!(self.directory, Directory::Empty | Directory::Used),
                    "no directory: {self:?}"
                );
                let (is_disposable, has_finalizer) = (self.deletes, self.deletes);
                self.volume =
                    Some(Volume { is_disposable, has_finalizer, is_claimed: true, ..Volume::default() });
            }
            Effect::Abandon => {
                assert!(self.volume.is_none(), "a PersistentVolume loses its directory: {self:?}");
                if self.directory != Directory::Used {
                    self.directory = Directory::None;
                }
            }
            Effect::Retire => {
                assert!(self.claim.is_none(), "a claim loses its data: {self:?}");
                assert!(
                    self.planned.1.is_some_and(|volume| volume.is_disposable && volume.is_deleting),
                    "{self:?}"
                );
                self.directory = Directory::None;
            }
        }
    }

    fn run_kubernetes(&mut self) {
        match (&mut self.claim, &mut self.volume) {
            (Some(claim), Some(volume))
                if claim.binding == Binding::None && volume.is_claimed && !volume.is_deleting =>
            {
                claim.binding = Binding::Own;
            }
            (None | Some(Claim { binding: Binding::Other, .. }), Some(volume)) => {
                volume.is_released = volume.is_claimed && self.claim.is_none();
            }
            _ => {}
        }
        self.claim.take_if(|claim| claim.is_deleting && !claim.has_finalizer);
        let is_bound = self.claim.is_some_and(|claim| claim.binding == Binding::Own);
        self.volume.take_if(|volume| volume.is_deleting && !volume.has_finalizer && !is_bound);
    }

    fn run_user(&mut self, choice: u32) {
        match (choice, &mut self.claim, &mut self.volume) {
            (0, Some(claim), _) => claim.is_deleting = true,
            (1, Some(claim), _) if claim.binding == Binding::None => claim.binding = Binding::Other,
            (2, Some(claim), _) if claim.binding == Binding::Own => claim.wants_more = true,
            (3, Some(claim), _) if claim.binding == Binding::Own => self.directory = Directory::Used,
            (4, _, Some(volume)) => volume.is_deleting = true,
            (5, _, Some(volume)) => {
                volume.is_disposable = !volume.is_disposable;
                self.is_kept = true;
            }
            (6, None, Some(volume)) => {
                (volume.is_claimed, volume.is_released, self.is_kept) = (false, false, true)
            }
            _ => {}
        }
    }

    fn run_controller(&mut self, prefers_volume: bool) {
        if self.pending.is_empty() {
            self.plan(prefers_volume);
        } else {
            let effect = self.pending.remove(0);
            self.apply(effect);
        }
    }
}

#[test]
fn no_crash_or_user_makes_the_controller_lose_or_leak_a_directory() {
    let mut seen = BTreeSet::new();
    for seed in 0..20_000 {
        let (mut random, deletes) = (ChaCha8Rng::seed_from_u64(seed), seed % 4 != 0);
        let claim = Some(Claim { wants_volume: true, ..Claim::default() });
        let mut world = World { claim, deletes, is_kept: !deletes, ..World::default() };
        for _ in 0..random.next_u32() % 80 {
            match random.next_u32() % 10 {
                0 => world.pending.clear(),
                1 | 2 => world.run_user(random.next_u32() % 7),
                3 | 4 => world.run_kubernetes(),
                choice => world.run_controller(choice % 2 == 0),
            }
        }
        world.run_user(0);
        for _ in 0..40 {
            world.run_controller(false);
            world.run_kubernetes();
        }
        assert!(world.claim.is_none() && world.pending.is_empty(), "seed {seed} does not end: {world:?}");
        let is_clean = world.directory == Directory::None && world.volume.is_none();
        assert!(is_clean || world.is_kept, "seed {seed} leaks: {world:?}");
        assert!(world.directory != Directory::Prepared, "seed {seed} leaks: {world:?}");
        seen.append(&mut world.seen);
    }
    assert_eq!(seen.len(), 9, "every step was taken: {seen:?}");
}
