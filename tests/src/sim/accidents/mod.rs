//! An operator's accidents, one after the other, on real servers, stores and mounts.
//!
//! Invariants:
//! * No file shows another file's bytes, on any replica.
//! * A synced file is whole in every state that descends from it.
//! * A client that has seen newer metadata uses no older leader, and nobody does once such a store is back.
//! * The cure that the leader names brings the cluster back, and an ordinary failure needs none.
//! * A clone does not take the place of a server that runs.

mod machines;

use std::collections::BTreeSet;

use protocol::{DataServerId, Errno};

use super::actor::Actor;
use super::server::Image;
use super::world::{CLONES, DATA_SERVERS, Happening, World};
use machines::{Images, back_up, restore, stop_store, stores, switch_off, switch_on};

/// The client machine that keeps its mark, and the one that is rolled back too.
const MINDFUL: usize = 0;
const FORGETFUL: usize = 1;
/// How long a call may take that must succeed, and one that need not.
const PATIENCE_MS: u64 = 120_000;
const ATTEMPT_MS: u64 = 12_000;

/// A moment that an accident can go back to.
struct Past {
    images: Images,
    backup: Image,
    synced: BTreeSet<u64>,
    generation: u64,
}

struct Operator<'a> {
    world: &'a mut World,
    /// Files are numbered from 1 over all histories.
    last_file: u64,
    /// Those that the present state must have.
    synced: BTreeSet<u64>,
    pasts: Vec<Past>,
}

pub(super) fn live(world: &mut World, simulated_ms: u64) -> Result<(), String> {
    world.actors.retain(|_, actor| matches!(actor, Actor::Chunks(_)));
    world.is_busy_time = false;
    world.heal();
    world.run_until(1)?;
    switch_off(world)?;
    let mut operator = Operator { world, last_file: 0, synced: BTreeSet::new(), pasts: Vec::new() };
    operator.demand_service()?;
    while operator.world.time < 3 * simulated_ms {
        let past = operator.present()?;
        operator.pasts.push(past);
        if operator.world.rng.chance(500) {
            operator.fail_ordinarily()?;
        }
        operator.work()?;
        let past = operator.world.rng.below(operator.pasts.len() as u64) as usize;
        match operator.world.rng.below(7) {
            6 => operator.roll_back_stores()?,
            0 => operator.clone_a_server()?,
            1..3 => operator.restore(past)?,
            _ => operator.roll_back(past)?,
        }
        operator.demand_service()?;
    }
    Ok(())
}

impl Operator<'_> {
    fn note(&mut self, accident: &'static str) {
        self.world.log(|| format!("accident: {accident}"));
        *self.world.counts.accidents.entry(accident).or_default() += 1;
    }

    fn present(&self) -> Result<Past, String> {
        let generation = self.world.leaders_map().map_or(0, |map| map.generation.number);
        Ok(Past {
            images: Images::take(self.world),
            backup: back_up(self.world)?,
            synced: self.synced.clone(),
            generation,
        })
    }

    fn make_file(&mut self, machine: usize, timeout_ms: u64) -> Result<Result<(), Errno>, String> {
        self.last_file += 1;
        let (number, made) = (self.last_file, self.world.make_file((machine, timeout_ms), self.last_file)?);
        self.world.log(|| format!("accident: file {number} is made: {made:?}"));
        Ok(made.map(|()| _ = self.synced.insert(number)))
    }

    /// Makes files, until every store and the mindful client have a mark that includes them.
    fn work(&mut self) -> Result<(), String> {
        for _ in 0..self.world.rng.between(2, 6) {
            let machine = self.world.rng.pick(&[MINDFUL, FORGETFUL]);
            self.make_file(machine, PATIENCE_MS)?
                .map_err(|errno| format!("a healthy cluster gives {errno:?}"))?;
        }
        self.world.reboot_clients()?;
        self.check_file(MINDFUL, self.last_file)?;
        self.world.run_until(self.world.time + 2_000)
    }

    fn check_file(&mut self, machine: usize, number: u64) -> Result<(), String> {
        match self.world.read_file((machine, PATIENCE_MS), number)?.as_deref() {
            Ok([found]) if *found == number => Ok(()),
            Ok([]) | Err(&Errno::ENOENT) if !self.synced.contains(&number) => Ok(()),
            found => Err(format!("file {number} has {found:?}; synced: {}", self.synced.contains(&number))),
        }
    }

    fn demand_service(&mut self) -> Result<(), String> {
        switch_on(self.world, 1..=self.world.shape.data_servers)?;
        self.world.run_until(self.world.time + 4_000)?;
        let end = self.world.time + PATIENCE_MS;
        while let Some(unrest) = self.world.unrest_of_groups() {
            self.world.wait(end, &unrest)?;
        }
        (1..=self.last_file).try_for_each(|number| self.check_file(MINDFUL, number))?;
        self.world.compare_objects()
    }

    fn fail_ordinarily(&mut self) -> Result<(), String> {
        let store = self.world.rng.between(1, self.world.shape.data_servers.into()) as u32;
        self.world.leader().into_iter().for_each(|leader| self.world.lose_power(leader));
        stop_store(self.world, store, None)?;
        self.demand_service()
    }

    fn restore(&mut self, past: usize) -> Result<(), String> {
        self.note("a backup is restored");
        self.synced.clone_from(&self.pasts[past].synced);
        restore(self.world, &self.pasts[past].backup)
    }

    /// Some stores share the system disk, and the intact ones may be late.
    fn roll_back(&mut self, past: usize) -> Result<(), String> {
        let (present, all) = (self.present()?, 1..=self.world.shape.data_servers);
        let is_superseded = self.pasts[past].generation < present.generation;
        self.note(if is_superseded {
            "servers from before a restore return"
        } else {
            "the metadata is rolled back"
        });
        let (intact, share) =
            (self.world.rng.between(1, (*all.end()).into()) as u32, self.world.rng.pick(&[0, 500, 1_000]));
        let rolled_back: Vec<u32> =
            all.clone().filter(|id| *id != intact && self.world.rng.chance(share)).collect();
        self.pasts[past].images.put_back(self.world, &rolled_back)?;
        self.synced.clone_from(&self.pasts[past].synced);
        switch_on(self.world, rolled_back.iter().copied())?;
        for _ in 0..self.world.rng.below(6) {
            if self.make_file(FORGETFUL, ATTEMPT_MS)?.is_ok() {
                self.note("an older cluster takes data");
            }
        }
        self.demand_refusal(MINDFUL)?;
        switch_on(self.world, all)?;
        self.world.run_until(self.world.time + ATTEMPT_MS)?;
        self.world.reboot_clients()?;
        self.demand_refusal(FORGETFUL)?;
        if is_superseded || self.world.rng.chance(300) {
            self.note("the newer disks are put back");
            self.synced = present.synced;
            return present.images.put_back(self.world, &rolled_back);
        }
        self.note("an outdated state is restored");
        // Their files have lost their numbers to others.
        self.pasts.clear();
        restore(self.world, &back_up(self.world)?)
    }

    /// The metadata stays. Files wait where no newer copy is left, and never show older bytes.
    fn roll_back_stores(&mut self) -> Result<(), String> {
        self.note("data disks are rolled back");
        let older = Images::take(self.world);
        if self.world.rng.chance(500) {
            switch_off(self.world)?;
            self.demand_service()?;
            self.work()?;
        } else {
            // Only the advance of their marks tells the stores from the images.
            self.work()?;
            self.world.run_until(self.world.time + 62_000)?;
        }
        switch_off(self.world)?;
        let (newer, all) = (Images::take(self.world), Vec::from_iter(1..=self.world.shape.data_servers));
        older.put_back_stores(self.world, &all)?;
        switch_on(self.world, all.iter().copied())?;
        if let Ok(found) = self.world.read_file((MINDFUL, ATTEMPT_MS), self.last_file)? {
            return Err(format!("older disks serve the last file, with {found:?}"));
        }
        newer.put_back_stores(self.world, &all)
    }

    fn demand_refusal(&mut self, machine: usize) -> Result<(), String> {
        match self.world.read_file((machine, ATTEMPT_MS / 2), 0)? {
            Err(Errno::ENOENT) => Err(format!("client machine {machine} uses an older leader")),
            _ => Ok(()),
        }
    }

    fn clone_a_server(&mut self) -> Result<(), String> {
        self.note("a server is cloned");
        let mut rng = crate::simulation::rng::Rng::new(self.world.rng.next());
        let original = stores(self.world).nth(rng.below(self.world.shape.data_servers.into()) as usize);
        let (id, clone) =
            original.map(|(id, server)| (id, server.cloned(&mut rng))).ok_or("there is no store")?;
        let session =
            |world: &World| world.leaders_map().map(|map| map.data_servers[&DataServerId(id)].session);
        let (actor, before) = (DATA_SERVERS + CLONES + id, session(self.world));
        self.world.actors.insert(actor, Actor::Chunks(Box::new(clone)));
        self.world.schedule_in(1, Happening::Actor { actor });
        self.world.run_until(self.world.time + ATTEMPT_MS)?;
        self.work()?;
        stop_store(self.world, CLONES + id, None)?;
        self.world.actors.remove(&actor);
        if session(self.world) == before {
            Ok(())
        } else {
            Err(format!("a clone has displaced data server {id}"))
        }
    }
}
