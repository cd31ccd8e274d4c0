//! Private names, and certificates that manage the quotas and snapshots below their subtree.

use super::coordination::{claim, lock};
use super::scope::node;
use super::totals::Volume;
use super::*;
use protocol::access::Scope;
use protocol::call::{Reply, Request};
use protocol::coordination::private::PrivateNames;
use protocol::coordination::{ClaimState, Kind, Op, Permissions, Read, Reading, Target};
use protocol::quota::{self, LimitsChange};
use protocol::snapshot;
use rand_chacha::ChaCha8Rng;
use rand_core::{Rng, SeedableRng};
use std::collections::VecDeque;

const PRIVATE: Permissions = Permissions { uid: 0, gid: 0, mode: 0o700 };

/// `/v/a` and `/v/b`, and an administrator.
fn volumes() -> (Rig, Owner, InodeId, [InodeId; 2]) {
    let Volume { mut rig, admin } = Volume::new();
    let top = rig.make(admin, node(InodeId::ROOT, "v", FileKind::Directory, 0, 0o755));
    let both = ["a", "b"].map(|text| rig.make(admin, node(top, text, FileKind::Directory, 0, 0o777)));
    (rig, admin, top, both)
}

fn within(rig: &mut Rig, scope: &Scope, nonce: u128) -> Owner {
    let connection = rig.connect_within(scope);
    let Ok(MetaReply::Session { session, .. }) = rig.answer(connection, opens(nonce)) else {
        panic!("no session")
    };
    let owner = Owner { connection, session };
    rig.call(owner, Request::Reassert(Vec::new()), None).expect("it is attached");
    owner
}

fn subtree(path: &str) -> Scope {
    Scope::new(Some(path), false).expect("a valid path")
}

fn private(directory: InodeId) -> EntryName {
    PrivateNames::of(directory).qualify(b"x").expect("it is short")
}

fn read(rig: &mut Rig, owner: Owner, read: Read) -> Result<Reading, MetaError> {
    match rig.call(owner, Request::ReadCoordination(read), None)? {
        Reply::Coordination(reading) => Ok(reading),
        other => panic!("a read was answered by {other:?}"),
    }
}

fn is_refused<T>(response: &Result<T, MetaError>) -> bool {
    matches!(response, Err(MetaError::Refused(_)))
}

#[test]
fn a_client_reaches_only_the_names_of_its_subtree() {
    let (mut rig, _, _, [own, other]) = volumes();
    let guest = within(&mut rig, &subtree("/v/a"), 2);
    for (directory, is_outside) in [(own, false), (other, true), (InodeId::ROOT, true)] {
        let (names, name) = (PrivateNames::of(directory), private(directory));
        let Op::Lock { request, wait, holder, uid, .. } = lock(true) else { unreachable!() };
        let ops = [
            Op::Lock { name: name.clone(), request, wait, holder, uid },
            Op::Publish(name.clone(), request.owner, "me".into()),
            Op::Enqueue(name.clone(), "job".into()),
            claim(1, Target::Record(name.clone())),
            Op::ReplacePermissions { subject: names.parent(Kind::Lock), old: None, new: Some(PRIVATE) },
            Op::Watch(names.watched_path()),
        ];
        for op in ops {
            let response = rig.coordinate(guest, op.clone());
            assert!(
                if is_outside { is_refused(&response) } else { response.is_ok() },
                "{op:?}: {response:?}"
            );
        }
        let reads = [
            Read::PrivateNames(directory, Kind::Lock),
            Read::PrivatePermissions(directory),
            Read::Backlog(name.clone()),
            Read::Instances(name.clone()),
        ];
        for asked in reads {
            assert_eq!(is_refused(&read(&mut rig, guest, asked.clone())), is_outside, "{asked:?}");
        }
        assert_eq!(is_refused(&rig.change(guest, WriteOp::BreakLock { name }, None)), is_outside);
    }
    assert!(is_refused(&rig.coordinate(
        guest,
        Op::ReplacePermissions { subject: (Kind::Lock, None), old: None, new: Some(PRIVATE) }
    )));
    assert!(is_refused(&rig.coordinate(guest, Op::Watch(b"/.zabfs/private".to_vec()))));
    assert!(is_refused(&read(&mut rig, guest, Read::Permissions)));
}

#[test]
fn private_queues_stay_apart_and_go_with_their_directory() {
    for seed in 0..4 {
        let (mut rig, admin, top, directories) = volumes();
        let (guest, mut random) = (within(&mut rig, &subtree("/v"), 2), ChaCha8Rng::seed_from_u64(seed));
        let mut models = [VecDeque::new(), VecDeque::new()];
        for number in 1..1500 {
            let which = random.next_u32() as usize % 2;
            let (name, model) = (private(directories[which]), &mut models[which]);
            if let Some(expected) = model.pop_front_if(|_| random.next_u32() % 5 == 0) {
                rig.apply(guest, [claim(number, Target::Record(name))]);
                assert!(rig.is_claim(guest, number, ClaimState::Granted(expected)), "seed {seed}");
                rig.apply(guest, [Op::Release { number, consume: true }]);
            } else {
                model.push_back(Bytes::from(number.to_string()));
                rig.apply(guest, [Op::Enqueue(name, number.to_string().into())]);
            }
        }
        assert!(models[0].len() > 256, "seed {seed}: the deletion takes several steps");
        let set = |directory| Op::ReplacePermissions {
            subject: (Kind::Service, Some(private(directory))),
            old: None,
            new: Some(PRIVATE),
        };
        rig.apply(guest, directories.map(set));
        let listed = read(&mut rig, guest, Read::PrivateNames(directories[1], Kind::Queue));
        assert_eq!(listed, Ok(Reading::Names(vec![private(directories[1])])));

        rig.write(admin, 0, WriteOp::Rmdir { parent: top, name: name("a") }).expect("it is empty");
        rig.pass(20_000, &[admin, guest]);
        let rows = [key::QUEUE, key::RECORD, key::PERMISSION].map(|table| rig.rows(table));
        assert_eq!(rows, [1, models[1].len(), 1], "seed {seed}");
    }
}

#[test]
fn a_manager_changes_only_what_is_below_its_subtree() {
    let (mut rig, admin, top, [below, _]) = volumes();
    let outside = rig.make(admin, node(InodeId::ROOT, "w", FileKind::Directory, 0, 0o777));
    let manager = within(&mut rig, &subtree("/v").managing().expect("it has a subtree"), 2);
    let plain = within(&mut rig, &subtree("/v"), 3);
    let mut volume = Volume { rig, admin };
    for (directory, is_managed) in [(below, true), (top, false), (outside, false)] {
        let (snapshot, rig) = (volume.take(directory, directory.0), &mut volume.rig);
        let requests = [
            Request::Quota(quota::Request::Set(directory, LimitsChange::new(Some(Some(1)), None))),
            Request::Snapshot(snapshot::Request::Schedule {
                directory,
                keep: "daily=1".parse().expect("valid"),
            }),
            Request::Snapshot(snapshot::Request::Delete { snapshot, force: false }),
            Request::Snapshot(snapshot::Request::Create {
                directory,
                name: name("new"),
                nonce: 9,
                is_held: false,
            }),
        ];
        let forced = Request::Snapshot(snapshot::Request::Delete { snapshot, force: true });
        assert!(is_refused(&rig.call(manager, forced, None)));
        for request in requests {
            assert!(is_refused(&rig.call(plain, request.clone(), None)), "{request:?}");
            assert_eq!(!is_refused(&rig.call(manager, request.clone(), None)), is_managed, "{request:?}");
        }
    }
}
