//! Bytes on their way to the data servers, with small ones that wait and fail.

use super::*;
use crate::core::behind::{Dropped, Place, Unsent};
use crate::data::Source;
use crate::data::tests::{run, setup};
use crate::engine::locks::whole_file;
use crate::engine::testing::{chunk_view, engine, inline_view, open_held};
use crate::engine::{LockClass, OpenFile};
use crate::interrupt::Interrupt;
use protocol::InodeId;
use protocol::data::DataError;
use protocol::ticket::Ticket;
use tokio::task::spawn_local;

const INODE: u64 = 9;

#[test]
fn a_write_waits_for_every_chunk() {
    run(async {
        let setup = setup().await;
        let engine = engine(&setup);
        setup.world.borrow_mut().held_writes = Some(1);
        let writing = spawn_local(async move {
            let data = Bytes::from(vec![7; 12_288]);
            engine.contents.write_chunks(&chunk_view(INODE, 0, 1), 0, data, 0).await
        });
        while setup.world.borrow().writes() < 2 {
            tokio::task::yield_now().await;
        }
        // Its answer comes after those to the writes.
        let object = protocol::ObjectId { pool: protocol::PoolId(1), inode: InodeId(INODE), chunk: 0 };
        let basis = Basis { generation: 0, truncations: vec![], chunk_size: 4096, ticket: Ticket::default() };
        setup
            .client
            .read(&basis, Piece { object, offset: 0, length: 8, at: 0 }, Source::Primary)
            .await
            .expect("read");
        tokio::task::yield_now().await;
        assert!(!writing.is_finished(), "one chunk is not written");
        setup.world.borrow_mut().held_writes = None;
        setup.world.borrow().released.notify_waiters();
        assert_eq!(writing.await.expect("no panic"), (3 * 4096, Ok(())));
    });
}

#[test]
fn what_leaves_the_znode_is_synced_before_it_is_deleted_there() {
    run(async {
        let setup = setup().await;
        let engine = engine(&setup);
        let node = engine.files.node(InodeId(INODE));
        node.note_view(inline_view(INODE, b"durable", 1));
        node.lease.assume(node.inode, protocol::lease::WriteMode::Extending);
        let mut job = Job::new(Position::At(20_000), Bytes::from_static(b"x"), 0);
        let _gate = node.gate.write().await;
        assert_eq!(engine.contents.write_owning_size(&node, &mut job).await, Ok(Round::Done));
        assert_eq!(setup.world.borrow().syncs.len(), 1);
    });
}

#[test]
fn a_truncation_whose_caller_is_gone_is_not_sent() {
    run(async {
        let engine = engine(&setup().await);
        let caller = Interrupt::new();
        caller.abandon();
        let wanted = protocol::meta::SetAttr { size: Some(0), ..Default::default() };
        let change = engine.begin(&caller).expect("writable");
        assert_eq!(engine.contents.truncate(change, InodeId(INODE), wanted).await, Err(Errno::EINTR));
    });
}

#[test]
fn a_file_whose_lock_went_with_the_session_is_not_changed() {
    run(async {
        let engine = engine(&setup().await);
        let file = open_held(&engine, chunk_view(INODE, 4096, 1));
        engine.locks.note_held(&file, LockClass::Flock, whole_file(1));
        assert_eq!(engine.locks.lose_session(), [file.number()]);
        assert_eq!((file.check_change(), file.check_read()), (Err(Errno::ESTALE), Ok(())));
    });
}

#[test]
fn a_failed_fsync_leaves_the_file_dirty() {
    run(async {
        let setup = setup().await;
        let engine = engine(&setup);
        let file = open_held(&engine, chunk_view(INODE, 4096, 1));
        file.dirty.set(true);
        setup.world.borrow_mut().errors.push_back(DataError::Refused("x".to_owned()));
        assert!(engine.files.sync(&file).await.is_err());
        assert!(file.dirty.get(), "what is not durable can still be lost");
        assert!(engine.files.sync(&file).await.is_ok());
        assert!(!file.dirty.get());
        file.dirty.set(true);
        engine.locks.lose_session();
        assert_eq!(file.check_change(), Ok(()), "the data servers have what it wrote");
        file.lose_writes();
        assert_eq!(file.check_change(), Err(Errno::EIO));
    });
}

#[test]
fn a_file_whose_deferred_bytes_are_dropped_takes_no_more() {
    run(async {
        let setup = setup().await;
        let engine = engine(&setup);
        let [written, other] =
            [INODE, INODE + 1].map(|inode| open_held(&engine, inline_view(inode, b"abc", 1)));
        written.dirty.set(true);
        other.dirty.set(true);
        let place = Place { anchor: written.inode(), names: Vec::new() };
        let unsent = Unsent {
            attr: crate::engine::testing::attr(0, 0),
            names: Vec::new(),
            settings: Default::default(),
            creation: None,
            inode: written.inode(),
            place,
            lacks_bytes: true,
            file: None,
        };
        engine.files.lose_work(Dropped { inodes: vec![unsent], changes: Vec::new() });
        assert_eq!((written.check_change(), other.check_change()), (Err(Errno::EIO), Ok(())));
    });
}

#[test]
fn lost_writes_are_told_to_every_file_that_has_some() {
    run(async {
        let setup = setup().await;
        let engine = engine(&setup);
        let open = |inode| open_held(&engine, chunk_view(inode, 4096, 1));
        let (synced, other, clean) = (open(INODE), open(INODE + 1), open(INODE + 2));
        let (locked, closed) = (open(INODE + 3), INODE + 4..INODE + 2000);
        engine.locks.note_held(&locked, LockClass::Flock, whole_file(1));
        engine.locks.lose_session();
        [&synced, &other, &locked].iter().for_each(|file| file.dirty.set(true));
        closed.clone().for_each(|inode| engine.files.note_unsynced(InodeId(inode)));
        setup.world.borrow_mut().errors.push_back(DataError::LostWrites);
        let sync = async |file: &OpenFile| engine.files.sync(file).await;
        assert_eq!(sync(&synced).await, Err(Errno::EIO));
        assert_eq!(sync(&other).await, Err(Errno::EIO), "its group was not asked again, perhaps");
        assert_eq!(other.check_change(), Err(Errno::EIO));
        assert_eq!(sync(&clean).await, Ok(()));
        assert_eq!(sync(&open(INODE)).await, Ok(()), "opened anew");
        assert_eq!(sync(&locked).await, Err(Errno::EIO), "it had lost its lock before");
        let (_reader, writer) = (open(closed.end - 1), open(closed.end - 1));
        assert_eq!([sync(&writer).await, sync(&writer).await], [Err(Errno::EIO), Ok(())], "said once");
    });
}

#[test]
fn no_write_lands_behind_buffered_ones_that_were_refused() {
    run(async {
        let engine = engine(&setup().await);
        let open = |inode| open_held(&engine, chunk_view(inode, 4096, 1));
        let write = async |file: &OpenFile| engine.files.drain_before_writing(file, Position::At(8192)).await;
        let (first, second, unrelated) = (open(INODE), open(INODE), open(INODE + 1));
        engine.files.lose_buffered(InodeId(INODE), Errno::ENOSPC);
        assert_eq!(write(&unrelated).await, Ok(()));
        assert_eq!(write(&open(INODE)).await, Err(Errno::ENOSPC), "nobody has heard of the loss");
        assert_eq!(write(&open(INODE)).await, Ok(()), "that has reported it");
        assert_eq!(write(&first).await, Err(Errno::ENOSPC), "each writer is told");
        assert_eq!(engine.files.sync(&second).await, Err(Errno::ENOSPC));
        assert_eq!(write(&second).await, Ok(()));
    });
}

#[test]
fn a_loss_is_unheard_until_a_call_has_failed_for_it() {
    run(async {
        let engine = engine(&setup().await);
        let [closed, synced, idle] =
            [0, 1, 2].map(|step| open_held(&engine, chunk_view(INODE + step, 4096, 1)));
        for file in [&closed, &synced, &idle] {
            engine.files.lose_buffered(file.inode(), Errno::ENOSPC);
        }
        engine.files.note_losses([]);
        assert!(engine.files.flush(&closed).await.is_err() && engine.files.sync(&synced).await.is_err());
        let unheard = [(None, None), (Some(idle.inode()), Some(Errno::ENOSPC))];
        assert_eq!([engine.files.hear_losses(), engine.files.hear_losses()], [unheard.into(), [].into()]);
    });
}
