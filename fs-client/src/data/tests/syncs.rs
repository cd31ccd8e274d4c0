//! Syncs, and groups that move or split meanwhile.

use super::*;

#[test]
fn a_sync_names_the_last_write_until_its_loss_was_said() {
    run(async {
        let Setup { world, client, .. } = &setup().await;
        client.write(&basis(), piece(), Bytes::from_static(b"12345678")).await.expect("written");
        let group = [*client.unsynced.borrow().keys().next().expect("one")];
        assert_eq!(client.written(&group), [[AT]]);
        world.borrow_mut().errors.push_back(DataError::LostWrites);
        assert_eq!(client.sync_all(0).await, Err(DataFailure::LostWrites));
        assert_eq!((client.losses(), client.written(&group)), (1, vec![vec![]]));
        assert_eq!(client.sync_all(0).await, Ok(()));
        assert_eq!((client.losses(), client.unsynced_groups()), (1, 0));
    });
}

#[test]
fn a_later_write_does_not_hide_the_loss_of_one_before() {
    let at = |version, sequence| Position { version, sequence };
    let mut unsynced = Unsynced::default();
    for written in [at(4, 99), at(4, 100), at(6, 61), at(4, 98), Position::default()] {
        unsynced.note(written);
    }
    assert_eq!(unsynced.written, [at(4, 100), at(6, 61)]);
}

#[test]
fn a_sync_covers_what_was_written() {
    run(async {
        let Setup { client, .. } = &setup().await;
        client.write(&basis(), piece(), Bytes::from_static(b"12345678")).await.expect("written");
        assert_eq!(client.unsynced_groups(), 1);
        client.sync_all(0).await.expect("synced");
        assert_eq!(client.unsynced_groups(), 0);
        let file = ChunkedFile { pool: PoolId(1), inode: InodeId(9), chunk_size: 4096 };
        assert_eq!(client.groups_of(&file, 0..0).len(), 0);
        assert_eq!(client.groups_of(&file, 0..4096).len(), 1);
        assert_eq!(client.groups_of(&file, 0..1 << 40).len(), 4, "all groups, without hashing every chunk");
    });
}

/// The first two of the four groups on the first server, the others on the second.
fn parted_map(addresses: &[SocketAddr], epoch: u64) -> ClusterMap {
    let mut map = map_of(addresses, epoch, 1);
    for (pg, config) in &mut map.pgs {
        config.primary = Some(DataServerId(1 + pg.seed / 2));
    }
    map
}

/// Writes to so many chunks that every group has some.
async fn write_everywhere(client: &Rc<DataClient>) {
    for chunk in 0..32 {
        let object = ObjectId { chunk, ..piece().object };
        let data = Bytes::from_static(b"12345678");
        assert_eq!(client.write(&basis(), Piece { object, ..piece() }, data).await, Ok(4096));
    }
    assert_eq!(client.unsynced_groups(), 4);
}

fn all_groups() -> BTreeSet<PgId> {
    (0..4).map(|seed| PgId { pool: PoolId(1), seed }).collect()
}

#[test]
fn a_sync_waits_for_every_group_on_every_server() {
    run(async {
        let Setup { world, client, map, addresses, .. } = &setup().await;
        map.replace(parted_map(addresses, 2));
        write_everywhere(client).await;
        world.borrow_mut().held_syncs = Some(2);
        let syncing = spawn_local({
            let client = client.clone();
            async move { client.sync_all(0).await }
        });
        while world.borrow().syncs.is_empty() {
            tokio::task::yield_now().await;
        }
        // The answers of one server come in order: this one comes after that of its sync.
        let first_group = (0..32).map(|chunk| ObjectId { chunk, ..piece().object });
        let of_first = first_group.into_iter().find(|object| object.pg(4).seed < 2).expect("one of 32");
        client.read(&basis(), Piece { object: of_first, ..piece() }, Source::Any).await.expect("read");
        tokio::task::yield_now().await;
        assert!(!syncing.is_finished(), "the other server has not answered");
        // Whoever asks for everything meanwhile waits for the same.
        let other = client.clone();
        let second = spawn_local(async move { other.sync_all(0).await });
        client.read(&basis(), Piece { object: of_first, ..piece() }, Source::Any).await.expect("read");
        tokio::task::yield_now().await;
        assert!(!second.is_finished(), "what is being synced is not synced yet");
        world.borrow_mut().held_syncs = None;
        world.borrow().released.notify_waiters();
        assert_eq!(syncing.await.expect("no panic"), Ok(()));
        assert_eq!(second.await.expect("no panic"), Ok(()));
        let synced: BTreeSet<PgId> = world.borrow().syncs.iter().flat_map(|(_, pgs)| pgs.clone()).collect();
        assert_eq!(synced, all_groups());
        assert_eq!(client.unsynced_groups(), 0);
    });
}

#[test]
fn a_sync_that_failed_is_still_owed() {
    run(async {
        let Setup { world, client, .. } = &setup().await;
        write_everywhere(client).await;
        world.borrow_mut().errors.push_back(DataError::Refused("x".to_owned()));
        assert_eq!(client.sync_all(0).await, Err(DataFailure::Refused("x".to_owned())));
        assert_eq!(client.unsynced_groups(), 4);
        assert_eq!(client.sync_all(0).await, Ok(()));
        assert_eq!(client.unsynced_groups(), 0);
    });
}

#[test]
fn groups_that_part_during_a_sync_are_synced_one_by_one() {
    run(async {
        let Setup { world, client, map, addresses, .. } = &setup().await;
        write_everywhere(client).await;
        world.borrow_mut().errors.push_back(DataError::NotPrimary { version: 9 });
        let syncing = spawn_local({
            let client = client.clone();
            async move { client.sync_all(0).await }
        });
        while !world.borrow().errors.is_empty() {
            tokio::task::yield_now().await;
        }
        map.replace(parted_map(addresses, 9));
        assert_eq!(syncing.await.expect("no panic"), Ok(()));
        let synced: BTreeSet<PgId> = world.borrow().syncs.iter().flat_map(|(_, pgs)| pgs.clone()).collect();
        assert_eq!(synced, all_groups());
    });
}

/// The same servers with twice as many groups.
fn split_map(addresses: &[SocketAddr], epoch: u64) -> ClusterMap {
    let mut map = map_of(addresses, epoch, 1);
    map.pools.get_mut(&PoolId(1)).expect("the pool").pg_num = 8;
    for seed in 0..8 {
        let config = PgConfig { pg_num: 8, ..map.pgs[&PgId { pool: PoolId(1), seed: seed % 4 }].clone() };
        map.pgs.insert(PgId { pool: PoolId(1), seed }, config);
    }
    map
}

#[test]
fn a_sync_covers_what_was_split_off_meanwhile() {
    run(async {
        let Setup { world, client, map, addresses, .. } = &setup().await;
        let data = || Bytes::from_static(b"12345678");
        client.write(&basis(), piece(), data()).await.expect("written");
        let seed = piece().object.pg(4).seed;
        // Chosen before the split, and also what was noted.
        let file = ChunkedFile { pool: PoolId(1), inode: InodeId(9), chunk_size: 4096 };
        let chosen = client.groups_of(&file, 0..4096);
        map.replace(split_map(addresses, 2));
        let half = |seed| Extent { pg: PgId { pool: PoolId(1), seed }, pg_num: 8 };
        for round in 0..2 {
            match round {
                0 => client.sync(0, chosen.clone()).await.expect("synced"),
                _ => {
                    client.write(&basis(), piece(), data()).await.expect("written");
                    client.sync_all(0).await.expect("synced");
                }
            }
            let mut synced = std::mem::take(&mut world.borrow_mut().synced);
            synced.sort();
            match round {
                0 => assert_eq!(synced, [half(seed), half(seed + 4)], "both halves"),
                _ => assert_eq!(synced, [half(piece().object.pg(8).seed)], "only where it was written"),
            }
            assert_eq!(client.unsynced_groups(), 0);
        }
        assert_eq!(world.borrow().pg_nums, [4, 8]);
    });
}

#[test]
fn a_write_that_is_sent_again_names_its_group_by_the_new_map() {
    run(async {
        let Setup { world, client, map, addresses, .. } = &setup().await;
        world.borrow_mut().errors = VecDeque::from([DataError::NotPrimary { version: 9 }]);
        let basis = basis();
        let write = client.write(&basis, piece(), Bytes::from_static(b"12345678"));
        let split = async {
            while world.borrow().writes.is_empty() {
                tokio::task::yield_now().await;
            }
            map.replace(split_map(addresses, 2));
        };
        let (written, ()) = tokio::join!(write, split);
        written.expect("written");
        let world = world.borrow();
        assert_eq!((&world.pg_nums[..], world.writes[0].1), (&[4, 8][..], world.writes[1].1));
    });
}

#[test]
fn only_a_write_that_was_confirmed_as_durable_needs_no_sync() {
    for (ignores_synced, writes, unsynced) in [(false, 1, 0), (true, 1, 1), (false, 2, 1)] {
        run(async {
            let Setup { client, .. } = &setup_of(World { ignores_synced, ..World::default() }).await;
            let writing = async {
                for _ in 0..writes {
                    client.write(&basis(), piece(), Bytes::from_static(b"12345678")).await.expect("written");
                }
            };
            client.with_synced_write(piece().object.inode, writing).await;
            assert_eq!(client.unsynced_groups(), unsynced, "{ignores_synced}, {writes} writes");
        });
    }
}
