//! Disks that return with fragments which were rebuilt elsewhere.

use super::*;

/// The disk returns before, while or after too many others die. Whatever its fragments and the survivors could rebuild is readable.
#[test]
fn a_returning_disk_completes_short_stripes() {
    let mut rescued = 0;
    for seed in seeds(24) {
        let (k, m) = [(2, 1), (3, 2), (4, 2)][(seed % 3) as usize];
        let mut world = coded(seed, (9, 1, (k, m), 1, (0, 0)), 0);
        let (before, returns_at) = (world.holders(), world.now + 30_000);
        let (old, index) = (before[0].1[seed as usize % 2], seed as usize % 2);
        world.stop(old, true, Some(returns_at - world.now));
        let is_rebuilt = |tally: Tally| tally.unclean == 0 && !tally.held.contains_key(&old);
        until(&mut world, seed, "the rebuild", |world| {
            world.cold_report().is_some_and(|now| is_rebuilt(now.tally))
        });
        // Up to the moment of its return, when the others still count as up.
        let dies_at = returns_at - [1, 100, 1000, 10_000][(seed / 3 % 4) as usize];
        world.run_until(dies_at.saturating_sub(world.now), |_| false);

        let (after, members) = (world.holders(), world.meta.config().in_sync.clone());
        let mut dead = after[0].1.clone();
        dead.sort_by_key(|id| (*id != after[0].1[index], members.iter().any(|member| member.server == *id)));
        dead.truncate(usize::from(m) + 1);
        dead.iter().for_each(|id| world.destroy(*id));
        let is_whole = |inode: u64, uses_old: bool| {
            before.iter().zip(&after).filter(|(first, _)| first.0 == inode).all(
                |((_, before), (_, after))| {
                    let survives = |(before, after): &(&DataServerId, &DataServerId)| {
                        !dead.contains(after) || (uses_old && **before == old)
                    };
                    before.iter().zip(after).filter(survives).count() >= k.into()
                },
            )
        };
        world.run_until(60_000, |_| false);
        for inode in KNOWN.filter(|inode| is_whole(*inode, true)) {
            assert_eq!(read(&mut world, seed, inode), Ok(()), "seed {seed}: {inode}");
            rescued += u64::from(!is_whole(inode, false));
        }
        KNOWN.for_each(|inode| world.cut_to_nothing(inode));
        assert_eq!(rest(&mut world, seed), Tally::default(), "seed {seed}");
    }
    assert_happened(rescued, "did a file need the returning disk");
}
