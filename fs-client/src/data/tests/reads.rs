//! Reads: ahead, from the local disk, and from other members.

use super::*;

#[test]
fn several_objects_are_read_as_they_were_at_one_moment() {
    run(async {
        let Setup { world, client, .. } = &setup().await;
        let file = ChunkedFile { pool: PoolId(1), inode: InodeId(9), chunk_size: 4096 };
        let pieces = file.pieces(0, 8192, 4096).expect("in reach");
        let read = async || {
            let read = client.read_together(&basis(), &pieces, Source::Any).await.expect("they are read");
            read.iter().map(|read| read.bytes[0]).collect::<Vec<_>>()
        };
        assert_eq!(read().await, b"xx");
        assert_eq!(world.borrow().reads, 4, "bytes, and whether they are still the same");
        world.borrow_mut().written_behind = Some(0);
        assert_eq!(read().await, b"yy", "not the first as before the write and the second as after it");
        world.borrow_mut().is_written_elsewhere = true;
        assert_eq!(read().await, b"yy");
    });
}

#[test]
fn what_was_read_ahead_counts_while_nothing_changed_it() {
    run(async {
        let Setup { world, client, .. } = &setup().await;
        let (basis, file) = (basis(), ChunkedFile { pool: PoolId(1), inode: InodeId(9), chunk_size: 4096 });
        let read = async |at: u64, length: u64| {
            let piece = file.pieces(at, length, 4096).expect("in reach")[0];
            let read = client.read(&basis, piece, Source::Any).await.expect("it is read");
            (read.bytes.first().copied(), read.bytes.len(), client.read_counts().ahead)
        };
        client.read_ahead(&basis, &file, (4096, 4096), 8192, 12_000, true);
        assert_eq!(read(0, 4096).await, (Some(b'x'), 2048, 0), "it begins behind that");
        assert_eq!(read(4096, 1000).await, (Some(b'x'), 1000, 1));
        assert_eq!(read(5096, 3096).await, (Some(b'x'), 1048, 2), "the object ends there");
        assert_eq!(read(5096, 3096).await, (Some(b'x'), 1548, 2), "who read to the end needed it last");
        world.borrow_mut().changed = 1;
        assert_eq!(read(8192, 3000).await, (Some(b'y'), 1500, 2), "somebody wrote since");

        client.read_ahead(&basis, &file, (0, 4096), 4096, 4096, true);
        let other = Basis { truncations: vec![Truncation { seq: 1, size: 9 }], ..basis.clone() };
        let piece = file.pieces(0, 4096, 4096).expect("in reach")[0];
        client.read(&other, piece, Source::Any).await.expect("it is read");
        assert_eq!(client.read_counts().ahead, 2, "the file was cut since");
        client.forget_ahead(InodeId(9));
        assert_eq!(read(0, 4096).await, (Some(b'y'), 2048, 2), "the file was closed");
    });
}

#[test]
fn under_a_read_lease_bytes_that_were_read_ahead_are_not_confirmed() {
    run(async {
        let Setup { world, client, .. } = &setup().await;
        let file = ChunkedFile { pool: PoolId(1), inode: InodeId(9), chunk_size: 4096 };
        let piece = file.pieces(0, 100, 4096).expect("in reach")[0];
        let questions = async |lease| {
            client.forget_ahead(InodeId(9));
            client.read_ahead(&basis(), &file, (0, 4096), 4096, 4096, lease);
            client.read(&basis(), piece, Source::Any).await.expect("it is read");
            let before = world.borrow().reads;
            client.read(&basis(), piece, Source::Any).await.expect("it is read");
            world.borrow().reads - before
        };
        assert_eq!(questions(true).await, 1, "there is no lease");
        world.borrow_mut().leases = true;
        let began = Instant::now();
        client.meta().confirm(InodeId(9), 0).await.expect("a view");
        while questions(true).await > 0 {
            assert!(began.elapsed() < Duration::from_secs(30), "it asks although it has the lease");
        }
        assert_eq!(questions(false).await, 1, "the caller does not rely on it");
        client.read_ahead(&basis(), &file, (0, 4096), 4096, 4096, true);
        let change = protocol::lease::LeaseChange::new(InodeId(9), WriteMode::Shared);
        client.meta().change_lease(0, (change, None), None).await.map(drop).expect("a write lease");
        assert_eq!(questions(true).await, 1, "this client may write");
    });
}

#[test]
fn a_small_file_is_asked_for_once_and_only_under_a_lease() {
    run(async {
        let Setup { world, client, .. } = &setup().await;
        let file = ChunkedFile { pool: PoolId(1), inode: InodeId(9), chunk_size: 1 << 20 };
        let is_asked_for = |size| {
            client.forget_ahead(InodeId(9));
            client.read_whole_ahead(&basis(), &file, size)
        };
        assert!(!is_asked_for(4000), "there is no lease");
        world.borrow_mut().leases = true;
        let began = Instant::now();
        while !is_asked_for(4000) {
            assert!(began.elapsed() < Duration::from_secs(30), "the lease has no effect");
            client.meta().confirm(InodeId(9), 0).await.expect("a view");
            tokio::task::yield_now().await;
        }
        assert!(!client.read_whole_ahead(&basis(), &file, 4000), "a second opening asks again");
        let piece = file.pieces(0, 4000, 4096).expect("in reach")[0];
        client.read(&basis(), piece, Source::Any).await.expect("it is read");
        assert_eq!(client.read_counts().ahead, 1);
        assert!(!is_asked_for(0) && !is_asked_for(200_000));
    });
}

#[test]
fn who_reads_in_sequence_finds_it_ahead_whatever_the_size() {
    const END: u64 = 50_000;
    run(async {
        let Setup { client, .. } = &setup().await;
        for size in [1000_u32, 3000, 4096, 5000, 8192] {
            let file = ChunkedFile { pool: PoolId(1), inode: InodeId(size.into()), chunk_size: 4096 };
            let (mut pieces, before) = (0, client.read_counts().ahead);
            for at in (0..END).step_by(size as usize) {
                let next = at + u64::from(size);
                client.read_ahead(&basis(), &file, (next, size), at, END, true);
                for piece in file.pieces(at, next.min(END) - at, 4096).expect("in reach") {
                    pieces += u64::from(at >= 2 * u64::from(size));
                    client.read(&basis(), piece, Source::Any).await.expect("it is read");
                }
            }
            assert_eq!(client.read_counts().ahead - before, pieces, "of READs of {size} bytes");
            assert!(client.ahead.borrow().is_empty(), "what nobody comes for is left");
        }
    });
}

#[test]
fn little_is_read_ahead_when_many_read_at_once() {
    run(async {
        let Setup { client, .. } = &setup().await;
        let file = |inode| ChunkedFile { pool: PoolId(1), inode: InodeId(inode), chunk_size: 4096 };
        for inode in 0..1000 {
            client.read_ahead(&basis(), &file(inode), (0, 4096), 4096, 4096, true);
        }
        for inode in 0..1000 {
            let piece = file(inode).pieces(0, 4096, 4096).expect("in reach")[0];
            client.read(&basis(), piece, Source::Any).await.expect("it is read");
        }
        assert_eq!(client.read_counts().ahead, 32);
    });
}

#[test]
fn bytes_on_this_machines_disk_are_taken_from_there_unless_they_changed() {
    run(async {
        let Setup { world, client, .. } = &setup().await;
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("extents");
        let contents = vec![b'd'; 1 << 17];
        std::fs::write(&path, &contents).expect("writes");
        let at = Some((path.to_str().expect("a plain name").to_owned(), 0));
        let placement = Placement { parts: vec![PlacedPart { at, blocks: 32 }], skip: 0, length: 1 << 17 };
        let sums = contents.chunks(4096).flat_map(|block| crc32c(block).to_le_bytes()).collect();
        world.borrow_mut().placed = Some((placement, sums));
        let read = async |length| {
            let read = client.read(&basis(), Piece { length, ..piece() }, Source::Any).await.expect("reads");
            (read.bytes[0], read.bytes.len(), world.borrow().reads, client.read_counts().near)
        };
        assert_eq!(read(1 << 17).await, (b'd', 1 << 17, 1, 1));
        assert_eq!(read(8192).await, (b'x', 4096, 2, 1), "not worth the way");
        std::fs::write(&path, vec![b'n'; 1 << 17]).expect("writes");
        assert_eq!(read(1 << 17).await, (b'x', 1 << 16, 4, 1), "the server is asked for the bytes");
        std::fs::remove_file(&path).expect("removes");
        assert_eq!(read(1 << 17).await, (b'x', 1 << 16, 6, 1));
        assert_eq!(read(1 << 17).await, (b'x', 1 << 16, 8, 1));
        assert_eq!(read(1 << 17).await, (b'x', 1 << 16, 9, 1), "left alone for a while");
    });
}

/// The first server leads all groups, the second is a member.
fn map_with_members(addresses: &[SocketAddr], epoch: u64) -> ClusterMap {
    let mut map = map_of(addresses, epoch, 1);
    for config in map.pgs.values_mut() {
        config.activated = true;
        config.in_sync = [1, 2].map(|id| Member { server: DataServerId(id), ..member() }).to_vec();
    }
    map
}

/// The same, the member on this machine and the primary on another.
fn map_with_near_member(client: &DataClient, addresses: &[SocketAddr]) -> ClusterMap {
    let mut map = map_with_members(addresses, 5);
    client.near.own.borrow_mut().insert(addresses[0].ip(), false);
    map.data_servers.get_mut(&DataServerId(2)).expect("it exists").host = os::host_name();
    map
}

fn member() -> Member {
    Member { server: DataServerId(1), store: StoreUuid(1), incarnation: 1, uncertain: false }
}

#[test]
fn a_member_answers_where_the_primary_is_silent() {
    run(async {
        let Setup { world, client, map, addresses, .. } = &setup().await;
        map.replace(map_with_members(addresses, 5));
        let basis = basis();
        let read = || client.read(&basis, piece(), Source::PrimaryFirst);
        assert_eq!(read().await, Ok(half_read(None)), "the primary has to be shown the fence first");
        world.borrow_mut().mute = Some(1);
        for _ in 0..3 {
            assert_eq!(read().await, Ok(half_read(Some(5))));
        }
        let counts = client.read_counts();
        assert_eq!((counts.by_primaries, counts.by_members, counts.hedged, counts.hedges_won), (1, 3, 3, 3));
        client.note_epoch(MapEpoch(8));
        assert_eq!(client.read(&basis, piece(), Source::Any).await, Ok(half_read(Some(8))));
        let floor = |known| Some(ReadFloor { known: MapEpoch(known), at: AT });
        let expected = [(1, None), (2, floor(5)), (2, floor(5)), (2, floor(5)), (2, floor(8))];
        assert_eq!(world.borrow().floors, expected);
    });
}

#[test]
fn a_new_fence_is_shown_to_the_primary_before_members_are_asked() {
    run(async {
        let Setup { world, client, map, addresses, .. } = &setup().await;
        map.replace(map_with_near_member(client, addresses));
        let before = DataReply::Written { allocated: 0, at: AT, written: AT };
        client.ends.borrow_mut().note(piece().object.pg(4), MapEpoch(FENCE.0 - 1), &before);
        assert_eq!(client.read(&basis(), piece(), Source::Any).await, Ok(half_read(None)));
        assert_eq!(world.borrow().floors, [(1, None)], "the member is nearer, but was not to be asked");
    });
}

#[test]
fn what_a_member_cannot_answer_the_primary_is_asked() {
    run(async {
        let Setup { world, client, map, addresses, .. } = &setup().await;
        map.replace(map_with_near_member(client, addresses));
        let basis = basis();
        assert_eq!(client.read(&basis, piece(), Source::Any).await, Ok(half_read(None)));
        // It is nearer, but the first connection to it takes a while, in which the primary is asked, too.
        while client.read(&basis, piece(), Source::Any).await != Ok(half_read(Some(5))) {}
        while client.read_counts().referred == 0 {
            world.borrow_mut().errors.push_back(DataError::NotPrimary { version: 1 });
            // On a busy machine the primary is asked first and gets the error.
            client.read(&basis, piece(), Source::Any).await.expect("one of the two answers");
            world.borrow_mut().errors.clear();
        }
        world.borrow_mut().floors.clear();
        assert_eq!(client.read(&basis, piece(), Source::Primary).await, Ok(half_read(None)));
        assert_eq!(world.borrow().floors, [(1, None)]);
    });
}

/// Another server would have valid bytes, and the corrupt ones would stay unnoticed.
#[test]
fn a_failed_short_circuit_read_is_repeated_at_the_same_server() {
    run(async {
        let Setup { world, client, map, addresses, .. } = &setup().await;
        map.replace(map_with_members(addresses, 5));
        client.read(&basis(), piece(), Source::Primary).await.expect("the primary knows the fence");
        let (length, now) = (1 << 17, client.started.elapsed());
        // Hedges come late, and the member is preferred as soon as the primary has been timed.
        for (server, took) in [(9, Duration::from_secs(1)), (2, Duration::from_nanos(1))].repeat(64) {
            client.policy.borrow_mut().answered(now, DataServerId(server), length, took);
        }
        let parts = vec![PlacedPart { at: Some(("/nonexistent/extents.00000".to_owned(), 0)), blocks: 32 }];
        world.borrow_mut().placed = Some((Placement { parts, skip: 0, length }, Bytes::new()));
        world.borrow_mut().floors.clear();
        client.read(&basis(), Piece { length, ..piece() }, Source::Any).await.expect("it is read");
        assert_eq!(world.borrow().floors, [(1, None), (1, None)]);
    });
}
