//! Seeded random calls, as several users, through the library and on ext4. Each must have the same result or error.
//!
//! | module | job |
//! |---|---|
//! | `calls` | the calls, and how a seed chooses them |
//! | `kernel`, `library` | making them on each side |

mod calls;
mod kernel;
mod library;

use std::collections::BTreeMap;

use anyhow::{Context, ensure};
use rand_chacha::ChaCha8Rng;
use rand_core::SeedableRng;

use crate::scene::Scene;

/// A result as text, or an error number.
type Outcome = Result<String, i32>;

/// Calls on one tree. Random permissions close most of it in the end, so the next calls get a new one.
const CALLS_PER_TREE: usize = 1_000;

pub(super) fn compare(scene: &Scene) -> anyhow::Result<()> {
    let cluster = scene.cluster()?;
    scene.bash(30, "truncate -s 256M image; mkfs.ext4 -q -F image; mkdir ext4; mount -o loop image ext4")?;
    let (runtime, admin) = super::connect(scene, &cluster, "/")?;
    let mut outcomes = BTreeMap::<(String, Option<i32>), u64>::new();
    for seed in (0..scene.sizes(8, 40, 400)).map(|tree| scene.seed() * 1_000 + tree) {
        let (name, mut rng) = (format!("tree-{seed}"), ChaCha8Rng::seed_from_u64(seed));
        let local = scene.dir().join("ext4").join(&name);
        std::fs::create_dir(&local)?;
        runtime.block_on(admin.create_dir(&name))?;
        let (runtime, client) = super::connect(scene, &cluster, &name)?;
        let mut ours = library::Library::new(client.clone());
        let run = || {
            let (mut theirs, mut recent, mut created) =
                (kernel::Kernel::enter(&local)?, Vec::new(), Vec::new());
            for number in 0..CALLS_PER_TREE {
                let mut step = calls::choose(&mut rng, &created, number);
                theirs.adjust(&mut step);
                let (expected, actual) = (theirs.call(&step), runtime.block_on(ours.call(&step)));
                recent.push(format!("{step:?} = {expected:?}"));
                created.extend(
                    step.call
                        .created()
                        .filter(|_| expected.is_ok() && step.base.is_none())
                        .map(str::to_owned),
                );
                let history = || recent[recent.len().saturating_sub(12)..].join("\n");
                ensure!(
                    expected == actual,
                    "{}\nbut the library gave {actual:?}, in call {number} of seed {seed}",
                    history()
                );
                let kind = format!("{:?}", step.call).chars().take_while(char::is_ascii_alphabetic).collect();
                *outcomes.entry((kind, expected.err())).or_default() += 1;
            }
            Ok(())
        };
        // The thread gets a root directory and users of its own.
        std::thread::scope(|scope| scope.spawn(run).join()).ok().context("the comparison panicked")??;
        runtime.block_on(client.close())?;
    }
    println!("{outcomes:?}");
    let never_succeeded: Vec<_> =
        outcomes.keys().filter(|(kind, _)| !outcomes.contains_key(&(kind.clone(), None))).collect();
    ensure!(never_succeeded.is_empty(), "{never_succeeded:?}");
    for errno in [
        libc::EACCES,
        libc::EPERM,
        libc::ELOOP,
        libc::ENOTEMPTY,
        libc::ENOTDIR,
        libc::EISDIR,
        libc::EEXIST,
        libc::ENODATA,
    ] {
        ensure!(outcomes.keys().any(|(_, met)| *met == Some(errno)), "no call met error {errno}");
    }
    Ok(runtime.block_on(admin.close())?)
}
