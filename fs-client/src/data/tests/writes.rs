//! Writes, and the answers that end them.

use super::*;

#[test]
fn a_write_is_repeated_under_one_number_until_it_succeeds() {
    run(async {
        let Setup { world, client, .. } = &setup().await;
        world.borrow_mut().errors = VecDeque::from([
            DataError::Unavailable("taking over".to_owned()),
            DataError::Overloaded,
            DataError::NotPrimary { version: 1 },
        ]);
        let data = Bytes::from_static(b"12345678");
        assert_eq!(client.write(&basis(), piece(), data.clone()).await, Ok(4096));
        assert_eq!(client.write(&basis(), piece(), data).await, Ok(4096));
        let sequences: Vec<u64> = world.borrow().writes.iter().map(|(_, request)| request.sequence).collect();
        assert_eq!(sequences, [1, 1, 1, 1, 2]);
        let last = world.borrow().writes[4].1;
        assert_eq!((last.session, last.low_water), (SessionId(5), 2));
        assert!(
            world.borrow().fences.iter().all(|fence| *fence == FENCE),
            "a new primary must learn of fences"
        );
    });
}

#[test]
fn no_write_is_sent_while_the_session_may_have_expired() {
    run(async {
        let Setup { world, client, .. } =
            &setup_of(World { timeout_ms: Some(1000), ..World::default() }).await;
        world.borrow_mut().is_leader_held = true;
        while client.meta().is_session_valid() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let writing = spawn_local({
            let client = client.clone();
            async move { client.write(&basis(), piece(), Bytes::from_static(b"12345678")).await }
        });
        // The write would have arrived before the second of these.
        for _ in 0..2 {
            client.read(&basis(), piece(), Source::Primary).await.expect("the primary answers");
        }
        assert_eq!(world.borrow().writes(), 0);
        world.borrow_mut().is_leader_held = false;
        world.borrow().released.notify_waiters();
        assert_eq!(writing.await.expect("no panic"), Ok(4096));
    });
}

#[test]
fn a_new_map_moves_what_waits_for_a_server_that_is_gone() {
    run(async {
        let Setup { world, client, map, addresses, .. } = &setup().await;
        world.borrow_mut().mute = Some(1);
        let writing = spawn_local({
            let client = client.clone();
            async move { client.write(&basis(), piece(), Bytes::from_static(b"12345678")).await }
        });
        // Whether it has reached the mute server by now or not, it must end at the other one.
        tokio::task::yield_now().await;
        map.replace(map_of(addresses, 2, 2));
        assert_eq!(writing.await.expect("no panic"), Ok(4096));
        assert_eq!(world.borrow().writes.iter().map(|(id, _)| *id).collect::<Vec<_>>(), [2]);
    });
}

#[test]
fn a_group_that_does_not_serve_keeps_no_other_waiting() {
    run(async {
        let Setup { world, client, .. } = &setup().await;
        world.borrow_mut().held_writes = Some(0);
        let data = Bytes::from(vec![7; 1 << 20]);
        let of = |chunk| {
            let object = ObjectId { chunk, ..piece().object };
            Piece { object, length: 1 << 20, ..piece() }
        };
        for _ in 0..IN_FLIGHT_BYTES_MAX >> 20 {
            let (client, stuck, data) = (client.clone(), of(0), data.clone());
            spawn_local(async move { client.write(&basis(), stuck, data).await });
        }
        tokio::task::yield_now().await;
        assert_eq!(client.write(&basis(), of(1), data).await, Ok(4096));
    });
}

#[test]
fn final_answers_are_told_apart() {
    run(async {
        let Setup { world, client, .. } = &setup().await;
        let basis = &basis();
        let read = || client.read(basis, piece(), Source::Any);
        assert_eq!(read().await, Ok(half_read(None)));
        world.borrow_mut().damage_next = true;
        assert_eq!(read().await, Ok(half_read(None)), "read again after damage on the way");
        assert_eq!(world.borrow().reads, 3, "what was damaged is not what is returned");
        for (error, failure) in [
            (DataError::StaleTruncation { known: 3 }, DataFailure::Stale),
            (DataError::WrongTicket(InodeId(5)), DataFailure::Stale),
            (DataError::Full, DataFailure::Full),
            (DataError::Corrupt("x".to_owned()), DataFailure::Corrupt("x".to_owned())),
            (DataError::Fenced, DataFailure::SessionLost),
        ] {
            world.borrow_mut().errors.push_back(error);
            assert_eq!(read().await, Err(failure));
        }
        assert_eq!(client.meta.generation(), 1, "being fenced ends the session");
        assert_eq!(read().await, Err(DataFailure::SessionLost), "the old generation sends nothing more");
    });
}
