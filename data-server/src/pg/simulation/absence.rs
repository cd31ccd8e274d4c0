//! The last certain member has served reads alone, and dies when the other returns.

use protocol::SessionId;

use super::reads::INODE;
use super::rollback::with_two_members;
use super::seeds;

/// The session of `write_range`.
const WRITER: SessionId = SessionId(9000);

#[test]
fn the_returning_member_leads_unless_it_alone_may_have_a_fenced_write() {
    // The map has room for one fence, so a second one hides the writer's.
    let cases: [(bool, &[SessionId], bool); 4] = [
        (true, &[], true),
        (false, &[WRITER], true),
        (true, &[WRITER], false),
        (true, &[WRITER, SessionId(9001)], false),
    ];
    for seed in seeds(3) {
        for (is_ahead, fenced, leads) in cases {
            let (mut world, away, [last, _]) = with_two_members(seed);
            world.silence(away, last, 60_000);
            world.silence(last, away, 60_000);
            if is_ahead {
                world.write_range(INODE, 9, 0..8, 7);
            }
            world.move_primary(last);
            fenced.iter().for_each(|session| _ = world.meta.fence(*session));
            world.take_over_without(away);
            assert!(world.run_until(20_000, |world| world.meta.config().activated), "seed {seed}");
            assert_eq!(world.meta.config().primary, Some(last), "seed {seed}");
            world.stop(last, false, None);
            let is_led = world.run_until(20_000, |world| world.meta.config().primary == Some(away));
            assert_eq!(is_led, leads, "seed {seed}, ahead: {is_ahead}, fenced: {fenced:?}");
        }
    }
}
