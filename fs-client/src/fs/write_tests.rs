//! Bytes on their way to the data servers, with small ones that wait and fail.

use super::*;
use crate::data::Source;
use crate::data::tests::{run, setup};
use crate::fs::testing::{chunk_view, file_system, inline_view};
use crate::fs::{FileHandle, Handle};
use crate::fuse::abi::opcode;
use crate::fuse::{Operation, RequestHeader};
use protocol::InodeId;
use protocol::data::DataError;
use protocol::ticket::Ticket;
use tokio::task::spawn_local;

const INODE: u64 = 9;

#[test]
fn a_write_waits_for_every_chunk() {
    run(async {
        let setup = setup().await;
        let fs = file_system(&setup);
        setup.world.borrow_mut().held_writes = Some(1);
        let writing = spawn_local(async move {
            let data = Bytes::from(vec![7; 12_288]);
            fs.write_chunks(&chunk_view(INODE, 0, 1), 0, data, 0).await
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
        let fs = file_system(&setup);
        let node = fs.nodes.get(InodeId(INODE));
        node.note_view(inline_view(INODE, b"durable", 1));
        node.lease.assume(node.inode, protocol::lease::WriteMode::Extending);
        let mut job = Job {
            range: Range { offset: 20_000, length: 1, append: false },
            data: Bytes::from_static(b"x").into(),
            kill_privileges: false,
            generation: 0,
            allocated: 0,
            reached_chunks: false,
            from_cache: false,
        };
        assert_eq!(fs.write_owning_size(&node, &mut job).await, Ok(Round::Done));
        assert_eq!(setup.world.borrow().syncs.len(), 1);
    });
}

#[test]
fn a_truncation_whose_caller_is_gone_is_not_sent() {
    run(async {
        let fs = file_system(&setup().await);
        let header = RequestHeader { unique: 7, node: INODE, uid: 0, gid: 0, pid: 1 };
        fs.waiting.register(header, &Operation::StatFs, opcode::SETATTR, std::time::Instant::now());
        fs.waiting.abandon(7);
        let change = protocol::meta::SetAttr { size: Some(0), ..Default::default() };
        assert_eq!(fs.resize(7, INODE, change, 0).await, Err(Errno::EINTR));
    });
}

#[test]
fn a_file_whose_lock_went_with_the_session_is_not_changed() {
    run(async {
        let fs = file_system(&setup().await);
        let file = FileHandle::new(1, fs.nodes.get(InodeId(INODE)), libc::O_RDWR as u32);
        file.flocked.set(true);
        file.lose_session();
        assert_eq!((file.check_change(), file.check_read()), (Err(Errno::ESTALE), Ok(())));
    });
}

#[test]
fn a_failed_fsync_leaves_the_file_dirty() {
    run(async {
        let setup = setup().await;
        let fs = file_system(&setup);
        let node = fs.nodes.get(InodeId(INODE));
        node.note_view(chunk_view(INODE, 4096, 1));
        node.lease.assume(node.inode, protocol::lease::WriteMode::Extending);
        let number = fs.handles.number();
        let file = FileHandle::new(number, node, libc::O_RDWR as u32);
        fs.handles.insert(number, Handle::File(file.clone()));
        file.dirty.set(true);
        setup.world.borrow_mut().errors.push_back(DataError::Refused("x".to_owned()));
        assert!(fs.fsync(INODE, number).await.is_err());
        assert!(file.dirty.get(), "what is not durable can still be lost");
        assert!(fs.fsync(INODE, number).await.is_ok());
        assert!(!file.dirty.get());
        file.dirty.set(true);
        file.lose_session();
        assert_eq!(file.check_change(), Ok(()), "the data servers have what it wrote");
        file.lose_writes();
        assert_eq!(file.check_change(), Err(Errno::EIO));
    });
}

#[test]
fn lost_writes_are_told_to_every_file_that_has_some() {
    run(async {
        let setup = setup().await;
        let fs = file_system(&setup);
        let open = |inode| {
            let node = fs.nodes.get(InodeId(inode));
            node.note_view(chunk_view(inode, 4096, 1));
            node.lease.assume(node.inode, protocol::lease::WriteMode::Extending);
            let number = fs.handles.number();
            let file = FileHandle::new(number, node, libc::O_RDWR as u32);
            fs.handles.insert(number, Handle::File(file.clone()));
            file
        };
        let (synced, other, clean) = (open(INODE), open(INODE + 1), open(INODE + 2));
        let (locked, closed) = (open(INODE + 3), INODE + 4..INODE + 2000);
        locked.flocked.set(true);
        locked.lose_session();
        [&synced, &other, &locked].iter().for_each(|file| file.dirty.set(true));
        closed.clone().for_each(|inode| fs.note_unsynced(InodeId(inode)));
        setup.world.borrow_mut().errors.push_back(DataError::LostWrites);
        let sync = async |file: &FileHandle| fs.fsync(file.node.inode.0, file.number).await.map(drop);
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
