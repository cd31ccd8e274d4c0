//! ACLs, inode flags, whiteouts, access times, running programs and references.

use super::leases::{chmod, queued};
use super::*;
use protocol::Attr;
use protocol::call::{Call, Reply, Request};
use protocol::handle::Purpose;
use protocol::inode_flags::{FLAGS_XATTR, Flags};
use protocol::lease::{Fetch, Release, WriteMode};
use protocol::meta::{RenameMode, SetAttr, XattrMode};
use protocol::posix_acl::{ACCESS_XATTR, Acl, DEFAULT_XATTR};
use protocol::precondition::{AclDigest, Precondition};
use protocol::qualifier::Qualifier;

const ROOT: InodeId = InodeId::ROOT;

/// An ACL with these bits for owner, mask and others, which gives user 7 everything and the group nothing.
pub(super) fn acl(mode: u32) -> Vec<u8> {
    let entries =
        [[1, 0], [2, 7], [4, 0], [0x10, 0], [0x20, 0]].map(|[tag, bits]| [tag, 0, bits, 0, 7, 0, 0, 0]);
    Acl::decode(&[&[2, 0, 0, 0], entries.as_flattened()].concat())
        .expect("it is valid")
        .with_mode(mode)
        .encode()
}

pub(super) fn set(inode: InodeId, name: &[u8], value: Vec<u8>) -> WriteOp {
    WriteOp::Setxattr { inode, name: name.to_vec(), value, mode: XattrMode::Either }
}

fn make(parent: InodeId, text: &str, kind: FileKind, mode: u32) -> WriteOp {
    let node = NewNode { kind, mode, uid: 1, gid: 1, rdev: 0, target: Vec::new() };
    WriteOp::Create { parent, name: name(text), node, handle: None }
}

fn write_at(inode: InodeId, offset: Option<u64>) -> WriteOp {
    WriteOp::WriteInline { inode, offset, data: vec![1], kill_privileges: false }
}

fn truncate(inode: InodeId) -> WriteOp {
    WriteOp::Setattr { inode, change: SetAttr { size: Some(0), ..SetAttr::default() } }
}

fn rename(from: &str, to: &str) -> WriteOp {
    let (name, new_name) = (name(from), name(to));
    WriteOp::Rename { parent: ROOT, name, new_parent: ROOT, new_name, mode: RenameMode::Replace }
}

#[track_caller]
fn attr(response: MetaResponse) -> Attr {
    match response {
        Ok(MetaReply::Entry(attr) | MetaReply::Attr(attr)) => attr,
        other => panic!("no attributes: {other:?}"),
    }
}

impl Rig {
    pub(super) fn qualified(&mut self, owner: Owner, op: WriteOp, qualifier: Qualifier) -> MetaResponse {
        let write = MetaRequest::Write { sequence: self.sequence + 1, low_water: 0, op };
        self.called(owner, Call::from(write).qualified(Some(qualifier)))
    }

    fn conditional(&self, op: WriteOp, preconditions: &[Precondition]) -> Call {
        let (sequence, preconditions) = (self.sequence + 1, preconditions.to_vec());
        Request::ConditionalWrite { sequence, low_water: 0, op, preconditions }.into()
    }

    fn write_if(
        &mut self,
        owner: Owner,
        op: WriteOp,
        preconditions: &[Precondition],
    ) -> Result<(), MetaError> {
        self.called(owner, self.conditional(op, preconditions)).map(drop)
    }

    fn called(&mut self, owner: Owner, call: Call) -> MetaResponse {
        (self.asked, self.sequence) = (self.asked + 1, self.sequence + 1);
        let (token, now) = (self.asked, self.now());
        self.core.handle_calls_channel(owner.connection);
        self.core.handle_call(owner.connection, token, call, &mut self.quorum, now);
        self.poll();
        self.settle();
        match self.responses.remove(&token).expect("an answer")? {
            Reply::Changed(reply, _) => Ok(reply),
            other => panic!("a change was answered by {other:?}"),
        }
    }

    fn xattr(&mut self, owner: Owner, inode: InodeId, name: &[u8]) -> MetaResponse {
        self.answer(owner.connection, MetaRequest::Read(ReadOp::Getxattr { inode, name: name.to_vec() }))
    }
}

#[test]
fn a_default_acl_replaces_the_umask_and_chmod_changes_the_mask() {
    let mut rig = Rig::new();
    let a = rig.mount(1);
    let unmasked = Qualifier::Unmasked(0o666);
    let plain = attr(rig.qualified(a, make(ROOT, "plain", FileKind::File, 0o600), unmasked));
    assert_eq!(plain.mode, 0o600);
    assert_eq!(rig.write(a, 0, set(plain.inode, DEFAULT_XATTR, acl(0o775))), Err(Errno::EACCES.into()));
    assert_eq!(rig.write(a, 0, set(ROOT, DEFAULT_XATTR, vec![2, 0])), Err(Errno::EINVAL.into()));
    rig.write(a, 0, set(ROOT, DEFAULT_XATTR, acl(0o775))).expect("a default ACL");

    let file = attr(rig.qualified(a, make(ROOT, "file", FileKind::File, 0o600), unmasked));
    assert_eq!(file.mode, 0o664);
    assert_eq!(rig.xattr(a, file.inode, ACCESS_XATTR), Ok(MetaReply::Bytes(acl(0o664))));
    assert_eq!(rig.xattr(a, file.inode, DEFAULT_XATTR), Err(Errno::ENODATA.into()));
    rig.write(a, 0, chmod(file.inode)).expect("a chmod");
    assert_eq!(rig.xattr(a, file.inode, ACCESS_XATTR), Ok(MetaReply::Bytes(acl(0o700))));

    let directory = attr(rig.write(a, 0, make(ROOT, "directory", FileKind::Directory, 0o2750))).inode;
    assert_eq!(rig.xattr(a, directory, DEFAULT_XATTR), Ok(MetaReply::Bytes(acl(0o775))));
    rig.qualified(a, set(directory, ACCESS_XATTR, acl(0o711)), Qualifier::ClearSetgid).expect("an ACL");
    assert_eq!(attr(rig.answer(a.connection, lookup("directory"))).mode, 0o711);
}

#[test]
fn flags_refuse_changes_until_they_are_cleared() {
    let mut rig = Rig::new();
    let a = rig.mount(1);
    let file = attr(rig.write(a, 0, create("file", None))).inode;
    rig.write(a, 0, create("other", None)).expect("a file");
    rig.write(a, 0, write_at(file, None)).expect("a write");
    let changes = [
        write_at(file, Some(0)),
        truncate(file),
        chmod(file),
        unlink("file"),
        rename("file", "new"),
        rename("other", "file"),
        WriteOp::Link { inode: file, parent: ROOT, name: name("new") },
        set(file, b"user.a", Vec::new()),
        set(file, ACCESS_XATTR, acl(0o777)),
    ];
    for flags in [Flags::APPEND_ONLY, Flags::IMMUTABLE] {
        rig.write(a, 0, set(file, FLAGS_XATTR, flags.encode())).expect("flags");
        for op in &changes {
            assert_eq!(rig.write(a, 0, op.clone()), Err(Errno::EPERM.into()), "{op:?}");
        }
        assert_eq!(rig.write(a, 0, write_at(file, None)).is_ok(), flags == Flags::APPEND_ONLY);
    }
    assert_eq!(rig.lease(a, file, WriteMode::Extending), Err(Errno::EPERM.into()));
    let names = rig.answer(a.connection, MetaRequest::Read(ReadOp::Listxattr(file)));
    assert_eq!(names, Ok(MetaReply::Names(Vec::new())));
    rig.write(a, 0, set(file, FLAGS_XATTR, Flags::NONE.encode())).expect("no flags");
    rig.write(a, 0, unlink("file")).expect("it is an ordinary file again");

    rig.write(a, 0, set(ROOT, FLAGS_XATTR, Flags::APPEND_ONLY.encode())).expect("flags");
    rig.write(a, 0, create("added", None)).expect("entries can be added");
    assert_eq!(rig.write(a, 0, unlink("added")), Err(Errno::EPERM.into()));
    rig.write(a, 0, set(ROOT, FLAGS_XATTR, Flags::IMMUTABLE.encode())).expect("flags");
    assert_eq!(rig.write(a, 0, create("refused", None)), Err(Errno::EPERM.into()));
    assert_eq!(rig.write(a, 0, create("added", None)), Err(Errno::EEXIST.into()));
}

#[test]
fn an_immutable_file_refuses_a_commit_without_a_write_lease() {
    let mut rig = Rig::new();
    let a = rig.mount(1);
    let inode = rig.chunked_file(a);
    let Ok(MetaReply::View(view)) =
        rig.answer(a.connection, MetaRequest::Read(ReadOp::View { inode, known: 0 }))
    else {
        panic!("the file has no view")
    };
    let truncate_seq = view.truncate_seq();
    let commit = WriteOp::CommitWrite { inode, truncate_seq, end: 1, allocated: 4096, kill_privileges: true };
    rig.write(a, 0, commit.clone()).expect("an ordinary file takes the commit");
    rig.write(a, 0, set(inode, FLAGS_XATTR, Flags::IMMUTABLE.encode())).expect("flags");
    let before = attr(rig.answer(a.connection, lookup("big")));
    assert_eq!(rig.write(a, 0, commit), Err(Errno::EPERM.into()));
    assert_eq!(attr(rig.answer(a.connection, lookup("big"))), before);
}

#[test]
fn a_flag_waits_for_write_leases() {
    let mut rig = Rig::new();
    let (a, b) = (rig.mount(1), rig.mount(2));
    let file = attr(rig.write(a, 0, create("file", None))).inode;
    rig.lease(b, file, WriteMode::Extending).expect("a lease");
    let immutable = set(file, FLAGS_XATTR, Flags::IMMUTABLE.encode());
    let ticket = queued(rig.change(a, immutable.clone(), None), b);
    rig.lease(b, file, WriteMode::None).expect("it is returned");
    assert!(matches!(rig.change(a, immutable, Some(ticket)), Ok(Reply::Changed(..))));
}

#[test]
fn a_whiteout_takes_the_old_name_in_the_same_transaction() {
    let mut rig = Rig::new();
    let a = rig.mount(1);
    let file = attr(rig.write(a, 0, create("old", None))).inode;
    rig.qualified(a, rename("old", "new"), Qualifier::Whiteout { uid: 3, gid: 4 }).expect("a rename");
    let [old, new] = ["old", "new"].map(|text| attr(rig.answer(a.connection, lookup(text))));
    assert_eq!((old.kind, old.rdev, old.mode, old.uid, old.gid), (FileKind::CharDevice, 0, 0, 3, 4));
    assert_eq!((new.inode, new.ctime), (file, old.ctime));
}

#[test]
fn an_access_changes_only_an_access_time_that_is_due() {
    let mut rig = Rig::new();
    let a = rig.mount(1);
    let created = attr(rig.write(a, 0, create("file", None)));
    let read = attr(rig.qualified(a, chmod(created.inode), Qualifier::Access));
    assert!(read.atime > created.atime);
    assert_eq!(Attr { atime: created.atime, ..read }, created);
    assert_eq!(attr(rig.qualified(a, chmod(created.inode), Qualifier::Access)), read);
}

#[test]
fn a_change_with_an_unmet_precondition_does_nothing() {
    let mut rig = Rig::new();
    let a = rig.mount(1);
    let directory = attr(rig.write(a, 0, make(ROOT, "d", FileKind::Directory, 0o700))).inode;
    rig.write(a, 0, set(directory, ACCESS_XATTR, acl(0o770))).expect("an ACL");
    let (creation, owners) =
        (|| make(directory, "f", FileKind::File, 0), |owners| Precondition::owners(directory, owners));
    let access = |mode, acl: Option<Acl>| owners((1, 1)).with_access(mode, Some(AclDigest::of(acl.as_ref())));
    let current = Acl::decode(&acl(0o700)).ok();
    for unmet in [owners((2, 1)), owners((1, 2)), access(0o777, current.clone()), access(0o770, None)] {
        assert_eq!(rig.write_if(a, creation(), &[unmet, owners((1, 1))]), Err(Errno::EAGAIN.into()));
    }
    assert_eq!(rig.write_if(a, creation(), &[access(0o770, current)]), Ok(()));
    assert_eq!(rig.write_if(a, creation(), &[owners((2, 1))]), Err(Errno::EEXIST.into()));
}

#[test]
fn a_precondition_is_about_a_name_or_an_inode_of_its_change() {
    let mut rig = Rig::new();
    let a = rig.mount(1);
    let file @ Attr { inode, .. } = attr(rig.write(a, 0, make(ROOT, "f", FileKind::File, 0)));
    let same = |inode| Precondition::same_entry((ROOT, name("f")), &Attr { inode, ..file });
    let entry = |text, uid| Precondition::entry((ROOT, name(text)), uid);
    for (preconditions, wanted) in [
        (vec![entry("f", 2)], Err(Errno::EAGAIN.into())),
        (vec![entry("other", 1)], Err(Errno::EINVAL.into())),
        (vec![Precondition::owners(inode, (1, 1))], Err(Errno::EINVAL.into())),
        (vec![entry("f", 1); 5], Err(Errno::EINVAL.into())),
        (vec![same(ROOT)], Err(Errno::EAGAIN.into())),
        (vec![entry("f", 1), same(inode), entry("free", 2)], Ok(())),
    ] {
        assert_eq!(rig.write_if(a, rename("f", "free"), &preconditions), wanted);
    }
}

#[test]
fn a_running_program_is_not_overwritten_and_a_reference_keeps_it() {
    let mut rig = Rig::new();
    let (a, b) = (rig.mount(1), rig.mount(2));
    let file = attr(rig.write(a, 0, create("file", None))).inode;
    let [running, referring] =
        [Purpose::Execution, Purpose::Reference].map(|purpose| (file, purpose.handle(1)));
    let release = |rig: &mut Rig, open: &[(InodeId, u64)], closed: &[(InodeId, u64)]| {
        let release = Release { open: open.to_vec(), closed: closed.to_vec(), ..Release::default() };
        rig.call(b, Request::Release(release), None).expect("a release");
    };
    release(&mut rig, &[running, referring], &[]);
    for op in [truncate(file), write_at(file, None)] {
        assert_eq!(rig.write(a, 0, op), Err(Errno::ETXTBSY.into()));
    }
    assert_eq!(rig.lease(a, file, WriteMode::Extending), Err(Errno::ETXTBSY.into()));
    assert!(rig.fetch(a, Fetch::Open { inode: file, handle: 1 }).items[0].is_running);
    let close = MetaRequest::CloseFile { inode: file, handle: 1, release_hold: false };
    rig.answer(a.connection, close).expect("it is closed");

    release(&mut rig, &[], &[running]);
    rig.write(a, 0, truncate(file)).expect("the program has ended");
    rig.write(a, 0, unlink("file")).expect("an unlink");
    assert_eq!(rig.rows(key::PIN), 1);
    release(&mut rig, &[], &[referring]);
    assert_eq!((rig.rows(key::PIN), rig.rows(key::INODE)), (0, 1));
}

#[test]
fn a_release_that_exceeds_a_transaction_is_repeated_until_no_pin_is_left() {
    let mut rig = Rig::new();
    let (a, b) = (rig.mount(1), rig.mount(2));
    let mut release = Release::default();
    for number in 0..30 {
        let file = attr(rig.write(a, rig.sequence, create("file", None))).inode;
        // Freeing a file deletes its attributes, whose keys fill the transaction.
        for attribute in 0..200 {
            let name = format!("user.{attribute:0>240}");
            rig.write(a, rig.sequence, set(file, name.as_bytes(), Vec::new())).expect("an attribute");
        }
        let opening = Release { open: vec![(file, Purpose::Reference.handle(number))], ..Release::default() };
        release.closed.extend(&opening.open);
        rig.call(b, Request::Release(opening), None).expect("a release");
        rig.write(a, rig.sequence, unlink("file")).expect("an unlink");
    }
    assert_eq!(rig.rows(key::PIN), 30);
    assert_eq!(rig.call(b, Request::Release(release.clone()), None), Err(MetaError::Overloaded));
    (0..30).find_map(|_| rig.call(b, Request::Release(release.clone()), None).ok()).expect("the rest fits");
    assert_eq!((rig.rows(key::PIN), rig.rows(key::INODE)), (0, 1));
}
