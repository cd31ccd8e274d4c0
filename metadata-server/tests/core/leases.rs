//! Leases: what is granted, what is recalled, and in which order waiters go on.

use super::*;
use protocol::call::{Call, QueueTicket, Reply, Request};
use protocol::lease::{
    Appended, Fetch, Fetched, LeaseChange, Parts, RESERVATION_BYTES, Recall, Release, Update, WriteGrant,
    WriteMode,
};
use protocol::meta::SetAttr;

impl Rig {
    pub(super) fn call(&mut self, owner: Owner, request: Request, ticket: Option<QueueTicket>) -> Response {
        self.asked += 1;
        let (token, now) = (self.asked, self.now());
        self.core.handle_calls_channel(owner.connection);
        self.core.handle_call(owner.connection, token, Call::new(request, ticket), &mut self.quorum, now);
        self.poll();
        self.settle();
        self.responses.remove(&token).expect("an answer")
    }

    /// A session that caches.
    pub(super) fn mount(&mut self, nonce: u128) -> Owner {
        self.quorum.has_lease = true;
        let owner = self.open(nonce);
        self.call(owner, Request::Reassert(Vec::new()), None).expect("it is attached");
        owner
    }

    pub(super) fn fetch(&mut self, owner: Owner, fetch: Fetch) -> Fetched {
        match self.call(owner, Request::Fetch(fetch), None) {
            Ok(Reply::Fetched(fetched)) => fetched,
            other => panic!("a fetch was answered by {other:?}"),
        }
    }

    pub(super) fn change(&mut self, owner: Owner, op: WriteOp, ticket: Option<QueueTicket>) -> Response {
        self.sequence += 1;
        let write = MetaRequest::Write { sequence: self.sequence, low_water: self.sequence, op };
        self.call(owner, Request::Meta(write), ticket)
    }

    pub(super) fn change_lease(
        &mut self,
        owner: Owner,
        change: LeaseChange,
        ticket: Option<QueueTicket>,
    ) -> Response {
        self.sequence += 1;
        let (sequence, low_water) = (self.sequence, self.sequence);
        self.call(owner, Request::ChangeLease { sequence, low_water, change }, ticket)
    }

    pub(super) fn lease(&mut self, owner: Owner, inode: InodeId, mode: WriteMode) -> Response {
        self.change_lease(owner, LeaseChange::new(inode, mode), None)
    }

    /// The notices to `owner` since the last time.
    pub(super) fn told(&mut self, owner: Owner) -> Vec<Notice> {
        self.notices.extract_if(.., |(to, _)| *to == owner.connection).map(|(_, notice)| notice).collect()
    }

    /// Acknowledges the recalls that `owner` got, and returns them.
    pub(super) fn acknowledge(&mut self, owner: Owner, open: &[(InodeId, u64)]) -> Vec<(InodeId, Parts)> {
        let recall = |notice| if let Notice::Recall(recall) = notice { Some(recall) } else { None };
        let release = Release {
            leases: self.told(owner).into_iter().filter_map(recall).collect::<Vec<Recall>>(),
            open: open.to_vec(),
            ..Release::default()
        };
        let recalled = release.leases.iter().map(|recall| (recall.inode, recall.parts)).collect();
        self.call(owner, Request::Release(release), None).expect("a release");
        recalled
    }

    /// Lets time pass, in steps that do not count as a pause of the server. Only `living` renew their sessions.
    pub(super) fn renew_for(&mut self, ms: u64, living: &[Owner]) {
        let end = self.ms + ms;
        while self.ms < end {
            self.ms = end.min(self.ms + 500);
            for owner in living {
                self.call(*owner, Request::Renew { low_water: 0 }, None).expect("it lives");
            }
            let now = self.now();
            self.core.handle_tick(&mut self.quorum, now);
            self.poll();
            self.settle();
        }
    }

    pub(super) fn file(&mut self, owner: Owner, text: &str) -> InodeId {
        match self.change(owner, create(text, None), None) {
            Ok(Reply::Changed(MetaReply::Entry(attr), _)) => attr.inode,
            other => panic!("a creation was answered by {other:?}"),
        }
    }

    /// A file of 100,000 bytes in chunks, without a lease.
    pub(super) fn chunked_file(&mut self, owner: Owner) -> InodeId {
        let inode = self.file(owner, "big");
        let truncate_seq =
            granted(self.lease(owner, inode, WriteMode::Extending)).view.expect("a file").truncate_seq();
        let commit =
            WriteOp::CommitWrite { inode, truncate_seq, end: 100_000, allocated: 0, kill_privileges: false };
        self.change(owner, commit, None).expect("a commit");
        granted(self.lease(owner, inode, WriteMode::None));
        inode
    }

    pub(super) fn exists(&self, inode: InodeId) -> bool {
        self.core.machine().committed().get(&key::inode(inode)).expect("a state").is_some()
    }
}

pub(super) fn entry(text: &str) -> Fetch {
    Fetch::Entry { parent: InodeId::ROOT, name: name(text) }
}

pub(super) fn chmod(inode: InodeId) -> WriteOp {
    WriteOp::Setattr { inode, change: SetAttr { mode: Some(0o700), ..SetAttr::default() } }
}

#[track_caller]
pub(super) fn queued(response: Response, behind: Owner) -> QueueTicket {
    match response {
        Ok(Reply::Queued(queued)) if queued.session == behind.session => queued.ticket,
        other => panic!("it does not wait for {}: {other:?}", behind.session),
    }
}

#[track_caller]
fn done(response: Response) -> Option<Update> {
    match response {
        Ok(Reply::Changed(_, update)) => update,
        other => panic!("a change was answered by {other:?}"),
    }
}

#[track_caller]
fn granted(response: Response) -> WriteGrant {
    match response {
        Ok(Reply::Leased(grant, _)) => grant,
        other => panic!("a lease was answered by {other:?}"),
    }
}

fn upgradable(inode: InodeId, mode: WriteMode) -> LeaseChange {
    let mut change = LeaseChange::new(inode, mode);
    change.upgrade = true;
    change
}

const BOTH: [Parts; 2] = [Parts::NAME, Parts::BODY];

#[test]
fn a_change_recalls_what_it_invalidates_and_is_woken_by_the_release() {
    let mut rig = Rig::new();
    let (one, other) = (rig.mount(1), rig.mount(2));
    let inode = rig.file(other, "f");
    assert_eq!(rig.fetch(one, entry("f")).items[0].parts, BOTH[0] | BOTH[1]);
    done(rig.change(other, create("g", None), None));
    assert_eq!(rig.told(one), [], "a new name leaves the others alone");
    let ticket = queued(rig.change(other, chmod(inode), None), one);
    assert_eq!((rig.core.waiting(), rig.told(other)), (0, vec![]), "it takes no slot");
    assert_eq!(rig.acknowledge(one, &[]), [(inode, Parts::BODY)]);
    assert_eq!(rig.told(other), [Notice::Retry(ticket)]);
    assert_eq!(rig.fetch(one, entry("f")).items[0].parts, Parts::NONE, "a call waits");
    done(rig.change(other, chmod(inode), Some(ticket)));
    assert_eq!(rig.fetch(one, entry("f")).items[0].parts, Parts::NAME, "its body is contended");
    rig.renew_for(2_000, &[one, other]);
    assert!(rig.fetch(one, entry("f")).items[0].parts.has(Parts::BODY));
}

#[test]
fn an_absent_name_is_part_of_the_directory_and_plain_requests_recall_too() {
    let mut rig = Rig::new();
    let (one, plain) = (rig.mount(1), rig.open(2));
    let fetched = rig.fetch(one, entry("f"));
    assert_eq!((fetched.items.len(), fetched.directory.map(|item| item.parts)), (0, Some(Parts::BODY)));
    assert_eq!(rig.write(plain, 1, create("f", None)), Err(MetaError::Busy));
    assert_eq!(rig.acknowledge(one, &[]), [(InodeId::ROOT, Parts::BODY)]);
    rig.write(plain, 1, create("f", None)).expect("the lease is released");
}

#[test]
fn a_session_is_told_what_its_own_change_did_to_its_leases() {
    let mut rig = Rig::new();
    let one = rig.mount(1);
    rig.fetch(one, entry("f"));
    let update = done(rig.change(one, create("f", None), None)).expect("it caches");
    let [directory, file] = &update.items[..] else { panic!("{update:?}") };
    assert_eq!((directory.attr.size, directory.parts, file.parts), (1, Parts::BODY, BOTH[0] | BOTH[1]));
    let inode = file.attr.inode;
    let update = done(rig.change(one, unlink("f"), None)).expect("it caches");
    assert_eq!((update.removed, update.entries), (vec![inode], vec![(InodeId::ROOT, name("f"), None)]));
    assert_eq!((rig.told(one), rig.exists(inode)), (vec![], false));
}

#[test]
fn what_is_being_changed_is_not_leased() {
    let mut rig = Rig::new();
    let (one, other) = (rig.mount(1), rig.open(2));
    rig.ask(other.connection, MetaRequest::Write { sequence: 1, low_water: 1, op: create("f", None) });
    assert_eq!(rig.fetch(one, entry("f")).directory.map(|item| item.parts), Some(Parts::NONE));
}

#[test]
fn without_trust_in_clocks_nothing_is_leased() {
    let mut rig = Rig::new();
    let one = rig.mount(1);
    rig.quorum.has_lease = false;
    assert_eq!(rig.fetch(one, entry("f")).directory.map(|item| item.parts), Some(Parts::NONE));
}

#[test]
fn a_frozen_reader_delays_a_removal_until_its_horizon_and_keeps_the_file() {
    let mut rig = Rig::new();
    let (one, other) = (rig.mount(1), rig.mount(2));
    let inode = rig.file(other, "f");
    rig.fetch(one, entry("f"));
    let ticket = queued(rig.change(other, unlink("f"), None), one);
    rig.renew_for(HORIZON_MS - 1, &[other]);
    assert_eq!(rig.told(other), []);
    rig.renew_for(1, &[other]);
    assert_eq!(rig.told(other), [Notice::Retry(ticket)]);
    done(rig.change(other, unlink("f"), Some(ticket)));
    assert!(rig.exists(inode), "it may have opened the file under its lease");
    rig.acknowledge(one, &[]);
    assert!(!rig.exists(inode));
}

#[test]
fn a_release_that_met_overload_frees_its_pin_when_it_is_repeated() {
    let mut rig = Rig::new();
    let (one, other) = (rig.mount(1), rig.mount(2));
    let inode = rig.file(other, "f");
    rig.fetch(one, entry("f"));
    let ticket = queued(rig.change(other, unlink("f"), None), one);
    rig.renew_for(HORIZON_MS, &[other]);
    done(rig.change(other, unlink("f"), Some(ticket)));
    let [Notice::Recall(recall)] = rig.told(one)[..] else { panic!("there is one recall") };
    let mut release = Release { leases: vec![recall], ..Release::default() };
    rig.quorum.is_overloaded = true;
    assert_eq!(rig.call(one, Request::Release(release.clone()), None), Err(MetaError::Overloaded));
    rig.quorum.is_overloaded = false;
    (release.leases, release.unpin) = (Vec::new(), vec![inode]);
    rig.call(one, Request::Release(release), None).expect("a release");
    assert!(!rig.exists(inode));
}

#[test]
fn a_handle_that_comes_with_the_release_keeps_the_file() {
    let mut rig = Rig::new();
    let (one, other) = (rig.mount(1), rig.mount(2));
    let inode = rig.file(other, "f");
    rig.fetch(one, entry("f"));
    let ticket = queued(rig.change(other, unlink("f"), None), one);
    rig.acknowledge(one, &[(inode, 5)]);
    done(rig.change(other, unlink("f"), Some(ticket)));
    assert!(rig.exists(inode));
    rig.call(one, Request::Meta(MetaRequest::CloseFile { inode, handle: 5, release_hold: false }), None)
        .expect("closed");
    assert!(!rig.exists(inode));
}

#[test]
fn a_new_leader_holds_changes_back_until_sessions_have_reasserted() {
    let mut rig = Rig::new();
    let (one, other, dead) = (rig.mount(1), rig.mount(2), rig.open(3));
    let inode = rig.file(other, "f");
    rig.lead();
    assert_eq!(rig.told(one), [Notice::Leading]);
    for (owner, nonce) in [(one, 1), (other, 2)] {
        let attach = MetaRequest::Attach { session: owner.session, nonce, open: Vec::new() };
        rig.call(owner, Request::Meta(attach), None).expect("it lives");
    }
    rig.call(other, Request::Reassert(Vec::new()), None).expect("it is attached");
    let ticket = queued(rig.change(other, chmod(inode), None), one);
    rig.call(one, Request::Reassert(vec![(inode, Parts::BODY)]), None).expect("it is attached");
    assert!(rig.told(other).contains(&Notice::Retry(ticket)));
    assert!(matches!(rig.change(other, chmod(inode), Some(ticket)), Ok(Reply::Queued(_))));
    assert_eq!(rig.acknowledge(one, &[]), [(inode, Parts::BODY)]);
    let ticket = queued(rig.change(other, chmod(inode), None), dead);
    rig.renew_for(HORIZON_MS, &[one, other]);
    assert!(rig.told(other).contains(&Notice::Retry(ticket)));
    done(rig.change(other, chmod(inode), Some(ticket)));
}

#[test]
fn a_reader_downgrades_an_exclusive_lease_and_gets_none_beside_a_writer() {
    let mut rig = Rig::new();
    let (writer, reader) = (rig.mount(1), rig.mount(2));
    let inode = rig.chunked_file(writer);
    let mut change = upgradable(inode, WriteMode::Extending);
    change.reserve = true;
    let grant = granted(rig.change_lease(writer, change, None));
    assert_eq!((grant.mode, grant.reach), (WriteMode::Exclusive, 100_000 + RESERVATION_BYTES));
    let ticket = queued(rig.call(reader, Request::Fetch(Fetch::Attributes(inode)), None), writer);
    assert_eq!(rig.told(writer), [Notice::Meta(Push::Settle(inode))]);
    let mut change = LeaseChange::new(inode, WriteMode::Shared);
    change.appended = Some(Appended {
        truncate_seq: grant.view.expect("a file").truncate_seq(),
        end: 100_500,
        allocated: 0,
    });
    assert_eq!(granted(rig.change_lease(writer, change, None)).mode, WriteMode::Shared);
    assert_eq!(rig.told(reader), [Notice::Retry(ticket)]);
    let Ok(Reply::Fetched(fetched)) =
        rig.call(reader, Request::Fetch(Fetch::Attributes(inode)), Some(ticket))
    else {
        panic!("the lease is shared now")
    };
    assert_eq!((fetched.items[0].attr.size, fetched.items[0].parts), (100_500, Parts::NONE));
    let again = upgradable(inode, WriteMode::Shared);
    assert_eq!(granted(rig.change_lease(writer, again, None)).mode, WriteMode::Shared, "it is contended");
    rig.renew_for(1_000, &[writer, reader]);
    assert_eq!(granted(rig.change_lease(writer, again, None)).mode, WriteMode::Exclusive);
}

#[test]
fn writers_share_a_file_and_take_turns_for_more() {
    let mut rig = Rig::new();
    let [one, two, three] = [1, 2, 3].map(|nonce| rig.mount(nonce));
    let inode = rig.chunked_file(one);
    granted(rig.lease(one, inode, WriteMode::Shared));
    assert_eq!(
        granted(rig.change_lease(two, upgradable(inode, WriteMode::Shared), None)).mode,
        WriteMode::Shared
    );
    let first = queued(rig.lease(three, inode, WriteMode::Exclusive), one);
    for writer in [one, two] {
        assert_eq!(rig.told(writer), [Notice::Meta(Push::RecallHold(inode))]);
        granted(rig.lease(writer, inode, WriteMode::None));
    }
    let second = queued(rig.lease(one, inode, WriteMode::Shared), three);
    assert_eq!((rig.told(three), rig.told(one)), (vec![Notice::Retry(first)], vec![]));
    granted(rig.change_lease(three, LeaseChange::new(inode, WriteMode::Exclusive), Some(first)));
    assert_eq!(rig.told(one), [Notice::Retry(second)]);
}

#[test]
fn shortening_a_file_recalls_the_shared_write_leases_of_others() {
    let mut rig = Rig::new();
    let (writer, cutter) = (rig.mount(1), rig.mount(2));
    let inode = rig.chunked_file(writer);
    let resize =
        |size| WriteOp::Setattr { inode, change: SetAttr { size: Some(size), ..SetAttr::default() } };
    for owner in [writer, cutter] {
        granted(rig.lease(owner, inode, WriteMode::Shared));
    }
    assert!(
        matches!(rig.change(cutter, resize(200_000), None), Ok(Reply::Changed(..))),
        "growth recalls none"
    );
    let ticket = queued(rig.change(cutter, resize(50_000), None), writer);
    assert_eq!(rig.told(writer), [Notice::Meta(Push::RecallHold(inode))]);
    granted(rig.lease(writer, inode, WriteMode::None));
    let place = queued(rig.lease(writer, inode, WriteMode::Shared), cutter);
    assert_eq!(rig.told(cutter), [Notice::Retry(ticket)]);
    rig.change(cutter, resize(50_000), Some(ticket)).expect("a truncation");
    let grant = granted(rig.change_lease(writer, LeaseChange::new(inode, WriteMode::Shared), Some(place)));
    assert_eq!(grant.view.expect("a file").attr.size, 50_000);
}

#[test]
fn a_write_lease_recalls_pages_and_pages_recall_it() {
    let mut rig = Rig::new();
    let (writer, mapper) = (rig.mount(1), rig.mount(2));
    let inode = rig.chunked_file(writer);
    let pages = Fetch::View { inode, known: 0, pages: true };
    assert_eq!(rig.fetch(mapper, pages.clone()).items[0].parts, Parts::CONTENTS);
    let ticket = queued(rig.lease(writer, inode, WriteMode::Shared), mapper);
    assert_eq!(rig.acknowledge(mapper, &[]), [(inode, Parts::CONTENTS)]);
    let place = queued(rig.call(mapper, Request::Fetch(pages.clone()), None), writer);
    granted(rig.change_lease(writer, LeaseChange::new(inode, WriteMode::Shared), Some(ticket)));
    queued(rig.call(mapper, Request::Fetch(pages.clone()), Some(place)), writer);
    assert!(rig.told(writer).contains(&Notice::Meta(Push::RecallHold(inode))));
    granted(rig.lease(writer, inode, WriteMode::None));
    let Ok(Reply::Fetched(fetched)) = rig.call(mapper, Request::Fetch(pages), Some(place)) else {
        panic!("returned")
    };
    assert_eq!(fetched.items[0].parts, Parts::PAGES, "also under contention");
}

#[test]
fn the_end_of_a_session_with_a_shared_write_lease_raises_mtime() {
    let mut rig = Rig::new();
    let (writer, reader) = (rig.mount(1), rig.mount(2));
    let inode = rig.chunked_file(writer);
    granted(rig.lease(writer, inode, WriteMode::Shared));
    let before = rig.fetch(reader, Fetch::Attributes(inode)).items[0].attr.mtime;
    rig.renew_for(HORIZON_MS + 100, &[reader]);
    assert_eq!(rig.fetch(reader, Fetch::Attributes(inode)).items[0].parts, Parts::NONE, "it does not lapse");
    rig.renew_for(u64::from(TIMEOUT_MS), &[reader]);
    let fetched = rig.fetch(reader, Fetch::Attributes(inode));
    assert!(fetched.items[0].attr.mtime > before && fetched.stamp.fence.0 > 0, "{fetched:?}");
    assert_eq!(fetched.items[0].parts, Parts::BODY);
}
