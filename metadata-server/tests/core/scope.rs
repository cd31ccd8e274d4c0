//! Certificates that are limited to a subtree, or have root squashed.

use super::leases::chmod;
use super::posix::{acl, set};
use super::*;
use protocol::access::Scope;
use protocol::batch::{Batch, Deferred};
use protocol::call::{Reply, Request};
use protocol::coordination::transaction::{Failure, Step};
use protocol::coordination::watch::Cursor;
use protocol::coordination::{Kind, Op, Permissions, Read};
use protocol::inode_flags::{FLAGS_XATTR, Flags};
use protocol::lease::{Fetch, LeaseChange, Parts, Release, WriteMode};
use protocol::meta::{LockResource, RenameMode, SetAttr};
use protocol::posix_acl::{ACCESS_XATTR, DEFAULT_XATTR};
use protocol::qualifier::Qualifier;
use protocol::ticket::TicketKey;

const ROOT: InodeId = InodeId::ROOT;
const PERMISSIONS: Permissions = Permissions { uid: 0, gid: 0, mode: 0o644 };

pub(super) fn node(parent: InodeId, text: &str, kind: FileKind, uid: u32, mode: u32) -> WriteOp {
    let node = NewNode { kind, mode, uid, gid: uid, rdev: 0, target: Vec::new() };
    WriteOp::Create { parent, name: name(text), node, handle: None }
}

pub(super) fn rename(parent: InodeId, text: &str, new_parent: InodeId) -> WriteOp {
    WriteOp::Rename { parent, name: name(text), new_parent, new_name: name(text), mode: RenameMode::Replace }
}

pub(super) fn remove(parent: InodeId, text: &str) -> WriteOp {
    WriteOp::Unlink { parent, name: name(text) }
}

fn append(inode: InodeId) -> WriteOp {
    WriteOp::WriteInline { inode, offset: None, data: vec![1], kill_privileges: false }
}

fn view(inode: InodeId) -> Request {
    Request::Meta(MetaRequest::Read(ReadOp::View { inode, known: 0 }))
}

#[track_caller]
fn assert_outside<T: std::fmt::Debug>(response: Result<T, MetaError>) {
    assert!(
        matches!(&response, Err(MetaError::Refused(why)) if why.contains("outside the subtree /a/top")),
        "{response:?}"
    );
}

/// `/a/top/file` and `/a/secret`, a client without limits that caches nothing, and one limited to `/a/top`.
struct Tree {
    rig: Rig,
    admin: Owner,
    guest: Owner,
    a: InodeId,
    top: InodeId,
    file: InodeId,
    secret: InodeId,
}

impl Rig {
    pub(super) fn connect_within(&mut self, scope: &Scope) -> u64 {
        self.asked += 1;
        let (cluster, fingerprint, role) = (ClusterId([7; 16]), Fingerprint([0; 32]), Certificate::Client);
        let peer =
            PeerIdentity { cluster, role, name: "guest".into(), id: 2, limits: Limits::NONE, fingerprint };
        self.core.handle_connected(self.asked, Arc::new(peer), scope, ([127, 0, 0, 1], 1).into());
        self.asked
    }

    pub(super) fn make(&mut self, owner: Owner, op: WriteOp) -> InodeId {
        match self.write(owner, 0, op) {
            Ok(MetaReply::Entry(attr)) => attr.inode,
            other => panic!("a creation was answered by {other:?}"),
        }
    }

    fn send_batch(&mut self, owner: Owner, fill: impl FnOnce(&mut Batch)) -> Response {
        let mut batch = Batch::default();
        fill(&mut batch);
        self.sequence += 1;
        self.call(
            owner,
            Request::ExtendedBatch {
                sequence: self.sequence,
                low_water: 0,
                batch,
                extras: Default::default(),
            },
            None,
        )
    }

    fn granted(&mut self, owner: Owner, wanted: &[InodeId]) -> Vec<InodeId> {
        match self.send_batch(owner, |batch| batch.wanted = wanted.iter().map(|id| (*id, 8)).collect()) {
            Ok(Reply::BatchedWithTerms(batched, _)) => {
                batched.grants.iter().map(|grant| grant.attr.inode).collect()
            }
            other => panic!("a batch was answered by {other:?}"),
        }
    }
}

fn scope(root_squash: bool) -> Scope {
    Scope::new(Some("/a/top/"), root_squash).expect("a valid path")
}

fn tree(root_squash: bool) -> Tree {
    let secret = (key::system("tickets"), Bytes::from_static(&[9; 32]));
    let mut rig = Rig::with([secret].into());
    let admin = rig.mount(1);
    let a = rig.make(admin, node(ROOT, "a", FileKind::Directory, 0, 0o700));
    let top = rig.make(admin, node(a, "top", FileKind::Directory, 1, 0o755));
    let file = rig.make(admin, node(top, "file", FileKind::File, 1, 0o600));
    let secret = rig.make(admin, node(a, "secret", FileKind::File, 1, 0o666));
    rig.make(admin, node(a, "beside", FileKind::Directory, 1, 0o777));
    let connection = rig.connect_within(&scope(root_squash));
    let Ok(MetaReply::Session { session, .. }) = rig.answer(connection, opens(2)) else {
        panic!("no session")
    };
    let guest = Owner { connection, session };
    rig.call(guest, Request::Reassert(Vec::new()), None).expect("it is attached");
    Tree { rig, admin, guest, a, top, file, secret }
}

#[test]
fn acls_flags_whiteouts_and_access_times_keep_to_the_scope() {
    let Tree { mut rig, admin, guest, a, top, file, secret } = tree(true);
    let whiteout = |id| Qualifier::Whiteout { uid: id, gid: id };
    assert_outside(rig.write(guest, 0, set(secret, ACCESS_XATTR, acl(0o777))));
    assert_outside(rig.qualified(guest, chmod(secret), Qualifier::Access));
    assert_outside(rig.qualified(guest, rename(a, "secret", top), whiteout(1)));

    let refused = Err(Errno::EPERM.into());
    let roots = rig.make(admin, node(top, "roots", FileKind::Directory, 0, 0o700));
    assert_eq!(rig.write(guest, 0, set(roots, DEFAULT_XATTR, acl(0o777))), refused);
    assert_eq!(rig.write(guest, 0, set(file, FLAGS_XATTR, Flags::IMMUTABLE.encode())), refused);
    assert_eq!(rig.qualified(guest, rename(top, "file", roots), whiteout(1)), Err(Errno::EACCES.into()));
    // An ACL of root's directory lets a user in.
    rig.write(admin, 0, set(roots, ACCESS_XATTR, acl(0o770))).expect("an ACL");
    assert_eq!(rig.qualified(guest, rename(top, "file", roots), whiteout(0)), refused);
    assert_eq!(rig.qualified(guest, rename(top, "file", roots), whiteout(1)), Ok(MetaReply::Done));
    assert_eq!(rig.write(guest, 0, set(file, ACCESS_XATTR, acl(0o600))), Ok(MetaReply::Done));
}

#[test]
fn inodes_outside_are_refused_however_they_are_named() {
    let Tree { mut rig, guest, a, top, file, secret, .. } = tree(false);
    let read = |op| Request::Meta(MetaRequest::Read(op));
    let entry = |parent, text| read(ReadOp::Lookup { parent, name: name(text) });
    for request in [entry(ROOT, "a"), entry(a, "top"), entry(top, "file"), view(file)] {
        rig.call(guest, request, None).expect("it is inside, or on the way there");
    }
    let cursor = Cursor { path: b"/a".to_vec(), after: 0, user: Default::default(), is_foreign_only: false };
    let reads = [
        entry(a, "secret"),
        entry(a, "missing"),
        view(secret),
        read(ReadOp::Getattr(a)),
        read(ReadOp::Parent(top)),
        read(ReadOp::Path(secret)),
        read(ReadOp::Readdir { inode: a, cookie: 0, limit: 9 }),
        read(ReadOp::NamedLocks),
        Request::Meta(MetaRequest::OpenFile { inode: secret, handle: 1 }),
        Request::Fetch(Fetch::Attributes(secret)),
        Request::Fetch(Fetch::Open { inode: secret, handle: 1 }),
        Request::Fetch(Fetch::View { inode: secret, known: 0, pages: true }),
        Request::Fetch(Fetch::Entries { parent: a, cookie: 0, limit: 9, views: true }),
        Request::ReadCoordination(Read::Changes(cursor)),
        Request::ReadCoordination(Read::Locks(None)),
        Request::ZnodeEvents(None),
    ];
    let changes = [
        append(secret),
        chmod(secret),
        remove(a, "secret"),
        rename(a, "secret", top),
        rename(top, "file", a),
        node(a, "new", FileKind::File, 1, 0o600),
        WriteOp::Link { inode: secret, parent: top, name: name("alias") },
        WriteOp::Rmdir { parent: a, name: name("top") },
        WriteOp::Hold(secret),
        WriteOp::KeepLocks(LockResource::Flock(secret)),
    ];
    let write = |path: &str| Op::Transact(vec![Step::Write(path.into(), "x".into(), PERMISSIONS)]);
    let ops = [write("/a/secret"), write("/a/top2/x"), Op::Watch(b"/a".to_vec()), coordination::lock(true)];
    let count = reads.len() + changes.len() + ops.len() + 2;
    reads.into_iter().for_each(|request| assert_outside(rig.call(guest, request, None)));
    changes.into_iter().for_each(|op| assert_outside(rig.change(guest, op, None)));
    ops.into_iter().for_each(|op| assert_outside(rig.coordinate(guest, op)));
    assert_outside(rig.lease(guest, secret, WriteMode::Extending));
    assert_outside(rig.answer(
        guest.connection,
        MetaRequest::ReadAt { at_least: Default::default(), op: ReadOp::Getattr(secret) },
    ));
    assert_eq!(rig.core.access_refusals().outside_subtree, count as u64);
    for op in [write("/a/top/new"), Op::Watch(b"/a/top".to_vec())] {
        assert!(matches!(rig.coordinate(guest, op), Ok(MetaReply::Done | MetaReply::Revision(_))));
    }
}

#[test]
fn a_file_is_inside_while_one_of_its_names_is() {
    let Tree { mut rig, admin, guest, top, secret, .. } = tree(false);
    rig.make(admin, WriteOp::Link { inode: secret, parent: top, name: name("alias") });
    rig.call(guest, view(secret), None).expect("it has a name inside");
    let path = MetaRequest::Read(ReadOp::Path(secret));
    assert_eq!(rig.answer(guest.connection, path), Err(Errno::ENOENT.into()), "its other name is not shown");
    assert_eq!(rig.granted(guest, &[secret]), []);
    rig.answer(guest.connection, MetaRequest::OpenFile { inode: secret, handle: 1 }).expect("it opens");
    rig.write(admin, 0, remove(top, "alias")).expect("it is removed");
    assert_outside(rig.call(guest, view(secret), None));
}

#[test]
fn a_claimed_handle_keeps_only_what_was_inside_when_it_was_removed() {
    let Tree { mut rig, admin, guest, a, top, file, secret } = tree(false);
    let release = Release { open: vec![(file, 1), (secret, 2)], ..Release::default() };
    rig.call(guest, Request::Release(release), None).expect("handles are taken on trust");
    rig.answer(admin.connection, MetaRequest::OpenFile { inode: secret, handle: 1 }).expect("it opens");
    for op in [remove(top, "file"), remove(a, "secret")] {
        rig.write(admin, 0, op).expect("it is removed");
    }
    rig.call(guest, view(file), None).expect("it was open inside");
    assert_eq!(rig.call(guest, view(secret), None), Err(Errno::ENOENT.into()));
    assert!(rig.exists(secret));
    rig.answer(guest.connection, MetaRequest::CloseSession).expect("it closes");
    assert_eq!(rig.rows(key::SCOPE), 0);
}

#[test]
fn no_lease_and_no_view_of_anything_outside_is_handed_out() {
    let Tree { mut rig, admin, guest, a, top, file, secret } = tree(false);
    assert_eq!(rig.granted(guest, &[a, secret, top, file]), [top, file], "nor the subtree's siblings");
    let deferred = Deferred { op: chmod(secret), time: Timestamp::default(), created: None };
    assert!(matches!(
        rig.send_batch(guest, |batch| batch.changes = vec![deferred]),
        Err(MetaError::Refused(_))
    ));

    // The first sequence number is that of a stored reply.
    for sequence in [rig.sequence - 1, rig.sequence + 1] {
        let change = LeaseChange::new(secret, WriteMode::None);
        let returned = rig.call(guest, Request::ChangeLease { sequence, low_water: 0, change }, None);
        assert!(matches!(&returned, Ok(Reply::Leased(grant, _)) if grant.view.is_none()), "{returned:?}");
    }
    rig.call(guest, Request::Reassert(vec![(secret, Parts::ALL)]), None).expect("it is attached");
    rig.write(admin, 0, chmod(secret)).expect("no lease is in the way");
}

#[test]
fn a_rename_takes_effect_at_once_and_a_held_lease_can_be_returned() {
    let Tree { mut rig, admin, guest, a, top, .. } = tree(false);
    let below = rig.make(admin, node(top, "below", FileKind::Directory, 1, 0o755));
    let deep = rig.make(admin, node(below, "deep", FileKind::File, 1, 0o600));
    rig.lease(guest, deep, WriteMode::Extending).expect("it is inside");
    rig.write(admin, 0, rename(top, "below", a)).expect("it is moved");
    assert_outside(rig.change(guest, append(deep), None));
    assert_outside(rig.lease(guest, deep, WriteMode::Exclusive));
    rig.lease(guest, deep, WriteMode::None).expect("it is returned");
    assert_eq!(rig.rows(key::HOLD), 0);
}

#[test]
fn a_squashed_client_cannot_use_a_queue_that_only_root_may() {
    let mut rig = Rig::with([].into());
    let admin = rig.mount(1);
    let connection = rig.connect_within(&Scope::new(None, true).expect("a valid scope"));
    let Ok(MetaReply::Session { session, .. }) = rig.answer(connection, opens(2)) else {
        panic!("no session")
    };
    let guest = Owner { connection, session };
    rig.call(guest, Request::Reassert(Vec::new()), None).expect("it is attached");
    rig.apply(
        admin,
        [Op::ReplacePermissions {
            subject: (Kind::Queue, Some(name("roots"))),
            old: None,
            new: Some(PERMISSIONS),
        }],
    );
    let enqueue = |queue| Op::Enqueue(name(queue), "job".into());
    assert_eq!(rig.coordinate(guest, enqueue("roots")), Err(Errno::EACCES.into()));
    rig.apply(guest, [enqueue("anyones")]);
    rig.apply(admin, [enqueue("roots")]);
}

#[test]
fn a_squashed_client_has_no_rights_of_root() {
    let Tree { mut rig, admin, guest, top, file, .. } = tree(true);
    let public = rig.make(admin, node(top, "public", FileKind::File, 0, 0o644));
    let private = rig.make(admin, node(top, "private", FileKind::File, 0, 0o600));
    let closed = rig.make(admin, node(top, "closed", FileKind::Directory, 0, 0o700));
    let hidden = rig.make(admin, node(closed, "hidden", FileKind::File, 1, 0o666));
    let sticky = rig.make(admin, node(top, "sticky", FileKind::Directory, 0, 0o1777));
    rig.make(admin, node(sticky, "roots", FileKind::File, 0, 0o666));
    let to_root = WriteOp::Setattr { inode: file, change: SetAttr { uid: Some(0), ..SetAttr::default() } };
    for (op, errno) in [
        (node(top, "new", FileKind::File, 0, 0o4755), Errno::EPERM),
        (node(top, "new", FileKind::BlockDevice, 1, 0o666), Errno::EPERM),
        (to_root.clone(), Errno::EPERM),
        (chmod(public), Errno::EPERM),
        (remove(sticky, "roots"), Errno::EPERM),
        (append(public), Errno::EACCES),
        (append(hidden), Errno::EACCES),
        (remove(closed, "hidden"), Errno::EACCES),
    ] {
        assert_eq!(rig.change(guest, op.clone(), None), Err(errno.into()), "{op:?}");
    }
    assert_eq!(rig.call(guest, view(private), None), Err(Errno::EACCES.into()));
    assert_eq!(rig.lease(guest, public, WriteMode::Exclusive), Err(Errno::EACCES.into()));
    assert_eq!(rig.core.access_refusals().squashed, 10);

    let write = |path: &str| Step::Write(path.into(), "x".into(), PERMISSIONS);
    let Ok(MetaReply::Bytes(failure)) =
        rig.coordinate(guest, Op::Transact(vec![write("/a/top/new"), write("/a/top/public")]))
    else {
        panic!("the transaction has not failed")
    };
    assert_eq!(postcard::from_bytes(&failure), Ok(Failure { index: 1, errno: Errno::EACCES }));

    assert_eq!(rig.granted(guest, &[public, sticky, file]), [file]);
    let deferred = Deferred { op: to_root, time: Timestamp::default(), created: None };
    assert_eq!(rig.send_batch(guest, |batch| batch.changes = vec![deferred]), Err(Errno::EPERM.into()));
}

#[test]
fn a_squashed_client_gets_tickets_for_what_it_may_do() {
    let Tree { mut rig, admin, guest, top, file, .. } = tree(true);
    let public = rig.make(admin, node(top, "public", FileKind::File, 0, 0o644));
    rig.make(admin, node(top, "private", FileKind::File, 0, 0o600));
    let (key, holder) = (TicketKey::new(TicketSecret([9; 32])), Fingerprint([0; 32]));
    let ticket = |inode, writer| Some(key.limited_ticket(&holder, inode, writer));
    let page = rig.fetch(guest, Fetch::Entries { parent: top, cookie: 0, limit: 9, views: true });
    let tickets: Vec<_> = page.items.iter().map(|item| item.view.as_ref().map(|view| view.ticket)).collect();
    assert_eq!(tickets, [ticket(file, Some(guest.session)), ticket(public, None), None]);
}

#[test]
fn tickets_of_a_squashed_client_follow_the_acl() {
    let Tree { mut rig, admin, guest, top, .. } = tree(true);
    // Without the ACL only root could open it.
    let shared = rig.make(admin, node(top, "shared", FileKind::File, 0, 0o600));
    rig.write(admin, 0, set(shared, ACCESS_XATTR, acl(0o660))).expect("an ACL");
    let ticket = TicketKey::new(TicketSecret([9; 32])).limited_ticket(
        &Fingerprint([0; 32]),
        shared,
        Some(guest.session),
    );
    let opened = rig.fetch(guest, Fetch::Open { inode: shared, handle: 1 });
    assert_eq!(opened.items[0].view.as_ref().map(|view| view.ticket), Some(ticket));
}
