//! The leader asks a holder's mount before it refuses a lock.

use super::*;
use protocol::meta::{ClientInfo, LockRequest, LockResource};

fn resource() -> LockResource {
    LockResource::Named(name("n"))
}

fn try_lock() -> WriteOp {
    let request = LockRequest { owner: 1, exclusive: true, start: 0, end: u64::MAX, pid: 1 };
    WriteOp::Lock { resource: resource(), request, wait: false, holder: Default::default() }
}

fn mount(rig: &mut Rig, nonce: u128) -> Owner {
    let connection = rig.connect();
    let info = ClientInfo { mountpoint: "/mnt".to_owned(), ..ClientInfo::default() };
    match rig.answer(connection, MetaRequest::OpenSession { nonce, timeout_ms: TIMEOUT_MS, info }) {
        Ok(MetaReply::Session { session, .. }) => Owner { connection, session },
        other => panic!("a session was answered by {other:?}"),
    }
}

#[test]
fn a_lock_is_refused_only_after_its_holders_mount_has_answered() {
    let mut rig = Rig::new();
    let (holder, other) = (mount(&mut rig, 1), mount(&mut rig, 2));
    rig.write(holder, 1, try_lock()).expect("it is free");
    for _ in 0..2 {
        assert_eq!(rig.write(other, 1, try_lock()), Err(MetaError::Busy));
    }
    assert_eq!(rig.pushed, [(holder.connection, Push::ReturnLocks(resource()))]);
    rig.write(holder, 1, WriteOp::ReturnLocks { resource: resource(), holders: vec![] }).expect("an answer");
    assert_eq!(rig.write(other, 1, try_lock()), Err(Errno::EAGAIN.into()));
    assert_eq!(rig.write(other, 1, try_lock()), Err(MetaError::Busy), "a new request");
    let unlock = WriteOp::Unlock { resource: resource(), owner: 1, start: 0, end: u64::MAX };
    rig.write(holder, 1, unlock).expect("its descriptor was closed");
    assert!(matches!(rig.write(other, 1, try_lock()), Ok(MetaReply::Granted { .. })));
}

#[test]
fn a_client_that_is_no_mount_is_not_asked() {
    let mut rig = Rig::new();
    let (holder, other) = (rig.open(1), mount(&mut rig, 2));
    rig.write(holder, 1, try_lock()).expect("it is free");
    assert_eq!(rig.write(other, 1, try_lock()), Err(Errno::EAGAIN.into()));
    assert_eq!(rig.pushed, []);
}
