//! Upgrades with crashing servers and a DaemonSet that surges, in random order.

use super::plan::{Mounter, MounterStep, Server, ServerStep, Share, next_mounter_steps, next_server_step};
use rand_chacha::ChaCha8Rng;
use rand_core::{Rng as _, SeedableRng as _};

const SEEDS: u64 = 2_000;
const FAULTY_STEPS: usize = 60;
const HEALING_STEPS: usize = 400;

fn below(rng: &mut ChaCha8Rng, bound: usize) -> usize {
    rng.next_u32() as usize % bound
}

#[test]
fn no_running_server_is_stopped_while_another_is_down() {
    let up = Server { running: Share::All, ..Server::default() };
    for seed in 0..SEEDS {
        let rng = &mut ChaCha8Rng::seed_from_u64(seed);
        let mut servers = vec![Some(Server { is_outdated: true, ..up }); 1 + 2 * below(rng, 3)];
        // With the old template, this one never starts again.
        let broken = below(rng, 2 * servers.len());
        for step in 0..FAULTY_STEPS + HEALING_STEPS {
            let index = below(rng, servers.len());
            let crashes = step < FAULTY_STEPS && below(rng, 4) == 0;
            servers[index] = match servers[index] {
                None => Some(Server { stopped: Share::All, ..Server::default() }),
                Some(old) if old.is_deleting => None,
                Some(old) if crashes || (old.is_outdated && index == broken) => {
                    let (running, stopped) =
                        [(Share::Some, Share::Some), (Share::None, Share::All)][below(rng, 2)];
                    Some(Server { running, stopped, ..old })
                }
                Some(old) => Some(Server { running: Share::All, stopped: Share::None, ..old }),
            };
            let runs = |server: &Option<Server>| {
                server.is_some_and(|one| one.running == Share::All && !one.is_deleting)
            };
            let down = servers.iter().filter(|server| !runs(server)).count();
            // Readiness lags behind.
            if let Some(server) = servers.get_mut(below(rng, 5)).and_then(Option::as_mut) {
                server.is_ready = down == 0;
            }
            let victim = match next_server_step(&servers) {
                ServerStep::Replace(victim) => victim,
                ServerStep::ReplaceAfterCheck(victim) if down == 0 => victim,
                _ => continue,
            };
            let others_down = down - usize::from(!runs(&servers[victim]));
            let server = servers[victim].as_mut().expect("only a pod that exists is replaced");
            assert!(server.is_outdated && (others_down == 0 || server.running == Share::None), "seed {seed}");
            server.is_deleting = true;
        }
        servers.iter_mut().flatten().for_each(|server| server.is_ready = true);
        assert_eq!(next_server_step(&servers), ServerStep::Done, "seed {seed}: {servers:?}");
    }
}

#[test]
fn the_daemon_set_deletes_no_mounter_that_may_have_mounts() {
    for seed in 0..SEEDS {
        let rng = &mut ChaCha8Rng::seed_from_u64(seed);
        let mut pods =
            Vec::from_iter(["a", "b"].map(|node| Mounter { node: node.into(), ..Mounter::default() }));
        let mut generation = 1;
        for step in 0..FAULTY_STEPS + HEALING_STEPS {
            let node = ["a", "b"][below(rng, 2)];
            let here = Vec::from_iter(pods.iter().filter(|pod| pod.node == node));
            assert!(here.len() < 2 || here[1].is_gated, "seed {seed}: a ready successor ends {:?}", here[0]);
            match below(rng, 8) {
                0 if step < FAULTY_STEPS => generation += 1,
                1..4 if here.iter().all(|pod| pod.generation < generation) && here.len() < 2 => {
                    pods.push(Mounter { node: node.into(), generation, is_gated: true, is_deleting: false });
                }
                _ => match next_mounter_steps(&pods).get(below(rng, 2)) {
                    Some(MounterStep::Retire(index)) => drop(pods.remove(*index)),
                    Some(MounterStep::OpenGate(index)) => pods[*index].is_gated = false,
                    None => {}
                },
            }
        }
        let is_settled = |pod: &Mounter| pod.generation == generation && !pod.is_gated;
        assert!(pods.len() == 2 && pods.iter().all(is_settled), "seed {seed}: {pods:?}");
    }
}
