//! Holds, schedules, the records of mirrors, and what a `.snap` withholds.

use super::scope::{node, rename};
use super::totals::{ROOT, Volume, rmdir};
use super::*;
use protocol::call::Request;
use protocol::meta::SetAttr;
use protocol::snapshot::{Holder, MirrorChange, Reply, Request as Ask, State};

const HOUR: i64 = 3_600;

impl Volume {
    /// Moves the wall clock, and lets the leader do what is due.
    fn jump(&mut self, seconds: i64) {
        self.rig.wall_offset += seconds * 1000;
        (0..25).for_each(|_| self.tick_with_data_servers());
    }

    fn ready(&mut self) -> Vec<u64> {
        let Ok(Reply::Snapshots(page)) = self.snapshots(Ask::List { after: 0 }) else { panic!("no list") };
        page.items
            .iter()
            .filter(|snapshot| snapshot.state == State::Ready)
            .map(|snapshot| snapshot.id)
            .collect()
    }

    fn keep(&mut self, directory: InodeId, counts: &str) {
        self.snapshots(Ask::Schedule { directory, keep: counts.parse().expect("it is valid") })
            .expect("it is set");
        self.jump(0);
    }

    fn warns_of(&mut self, text: &str) -> bool {
        let Ok(MetaReply::Status(status)) = self.rig.answer(self.admin.connection, MetaRequest::Status)
        else {
            panic!("no status")
        };
        status.warnings.iter().any(|warning| warning.contains(text))
    }
}

#[test]
fn retention_spares_a_snapshot_until_its_last_hold_ends() {
    let mut volume = Volume::new();
    volume.keep(ROOT, "hourly=1");
    let (snapshot, connection) = (volume.ready()[0], volume.rig.connect_as(Certificate::Admin));
    let hold = |holder, is_held| Ask::HoldFor { snapshot, holder, is_held };
    volume.snapshots(hold(Holder::Restore(ROOT), true)).unwrap();
    volume.jump(HOUR);
    let refusal = volume.snapshots(Ask::Delete { snapshot, force: false }).unwrap_err();
    assert!(refusal.to_string().contains("unfinished restore"), "{refusal}");

    let open = MetaRequest::OpenSession { nonce: 77, timeout_ms: 60_000, info: Default::default() };
    let Ok(MetaReply::Session { session, .. }) = volume.rig.answer(connection, open) else {
        panic!("no session")
    };
    volume
        .rig
        .call(Owner { connection, session }, Request::Snapshot(hold(Holder::Session, true)), None)
        .unwrap();
    volume.snapshots(hold(Holder::Restore(ROOT), false)).unwrap();
    volume.jump(HOUR);
    assert_eq!((volume.ready().len(), volume.ready()[0]), (2, snapshot));

    volume.rig.answer(connection, MetaRequest::CloseSession).unwrap();
    volume.jump(HOUR);
    assert_eq!((volume.ready().len(), volume.rig.rows(key::SNAPSHOT_HOLDS)), (1, 0));
}

#[test]
fn a_schedule_goes_on_after_a_clock_that_was_ahead() {
    let mut volume = Volume::new();
    volume.jump(24 * 2000 * HOUR);
    volume.keep(ROOT, "hourly=9");
    for (hours, count) in [(720, 2), (-719, 3), (0, 3), (1, 4)] {
        volume.jump(hours * HOUR);
        assert_eq!(volume.ready().len(), count);
    }
    assert!(!volume.warns_of("schedule"));
}

#[test]
fn the_schedule_of_a_removed_directory_warns_until_it_is_ended() {
    let mut volume = Volume::new();
    let directory = volume.mkdir(ROOT, "p");
    volume.keep(directory, "hourly=2");
    volume.run(rmdir(ROOT, "p")).unwrap();
    volume.jump(2 * HOUR);
    assert!(volume.warns_of("the schedule of /p") && volume.warns_of("was removed"));
    volume.keep(directory, "none");
    assert!(!volume.warns_of("schedule"));
}

#[test]
fn a_mirror_is_late_until_it_succeeds_or_is_forgotten() {
    let mut volume = Volume::new();
    let begin = |late_after| MirrorChange::Begin { directory: ROOT, late_after };
    for (change, hours, is_late) in [
        (begin(None), 47, false),
        (begin(None), 2, true),
        (MirrorChange::Succeed, 2, false),
        (begin(Some(0)), 100, false),
        (begin(Some(60)), 0, true),
        (MirrorChange::Forget, 0, false),
    ] {
        volume
            .snapshots(Ask::ChangeMirror { place: b"host:/backup".to_vec(), change: change.clone() })
            .unwrap();
        volume.fail_over();
        volume.jump(hours * HOUR);
        assert_eq!(volume.warns_of("the mirror host:/backup is late"), is_late, "{change:?}");
    }
}

#[test]
fn a_snapshot_is_entered_only_by_users_who_could_reach_the_directory_then() {
    // The owner and mode of the parent then, and the mode that is shown once it no longer protects the directory.
    for (uid, mode, shown) in [(1, 0o700, 0o700), (1, 0o750, 0o750), (2, 0o750, 0o000), (2, 0o711, 0o755)] {
        for is_moved in [false, true] {
            let mut volume = Volume::new();
            let home = volume.add(node(ROOT, "home", FileKind::Directory, uid, mode));
            let directory = volume.mkdir(home, "project");
            let snapshots = [volume.take(ROOT, 1), volume.take(directory, 2)];
            let modes = |volume: &mut Volume| {
                snapshots.map(|snapshot| match volume.snapshots(Ask::Enter { snapshot, directory }) {
                    Ok(Reply::Found(_, attr)) => attr.mode,
                    other => panic!("{other:?}"),
                })
            };
            assert_eq!(modes(&mut volume), [0o755; 2]);
            let chmod =
                WriteOp::Setattr { inode: home, change: SetAttr { mode: Some(0o755), ..SetAttr::default() } };
            volume.run(if is_moved { rename(home, "project", ROOT) } else { chmod }).unwrap();
            assert_eq!(modes(&mut volume), [shown; 2], "below {mode:o} of user {uid}");
        }
    }
}
