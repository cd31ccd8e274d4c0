//! Objects beside a model, and beside the leases of mounts.

use super::leases::queued;
use super::scope::node;
use super::totals::{ROOT, Volume};
use super::*;
use protocol::call::{Notice, Reply, Request, Response};
use protocol::lease::WriteMode;
use protocol::meta::Push;
use protocol::object::key::{common_prefix, successor};
use protocol::object::{
    AccessKey, Attempt, CommittedRead, Condition, Contents, Context, Digest, KeyRequest, Labels, List, Op,
    Outcome, PART_BYTES_MIN, Part, Put, Read, Reading, Refusal, Upload,
};
use rand_chacha::ChaCha8Rng;
use rand_core::{Rng, SeedableRng};
use std::collections::BTreeSet;

fn context() -> Context {
    Context { root: ROOT, bucket: "b".into(), access_key: None, owner: (1, 1) }
}

fn put(key: &str, etag: &str, condition: Condition) -> Box<Put> {
    let (contents, digest) =
        (Contents::Inline(Bytes::new()), Digest { etag: etag.into(), ..Digest::default() });
    Box::new(Put { key: key.into(), contents, digest, labels: Labels::default(), condition })
}

impl Volume {
    fn with_bucket() -> (Self, InodeId) {
        let mut volume = Self::new();
        let bucket = volume.mkdir(ROOT, "b");
        (volume, bucket)
    }

    fn send(&mut self, op: Op) -> Response {
        let (sequence, low_water) = (self.rig.sequence, self.rig.sequence);
        self.rig.call(
            self.admin,
            Request::ChangeObjects { sequence, low_water, context: context(), op },
            None,
        )
    }

    fn change(&mut self, op: Op) -> Result<Outcome, Refusal> {
        self.rig.sequence += 1;
        match self.send(op) {
            Ok(Reply::ObjectsChanged(outcome)) => outcome,
            other => panic!("a change was answered by {other:?}"),
        }
    }

    fn try_read(&mut self, read: Read) -> Response {
        self.rig.call(self.admin, Request::ReadObjects(context(), read), None)
    }

    fn read(&mut self, read: Read) -> Result<Reading, Refusal> {
        match self.try_read(read) {
            Ok(Reply::ObjectsRead(reading)) => reading,
            other => panic!("a read was answered by {other:?}"),
        }
    }

    fn head(&mut self, key: &str) -> Option<protocol::object::Object> {
        if let Ok(Reading::Object(object, _)) = self.read(Read::Head(key.into())) {
            Some(*object)
        } else {
            None
        }
    }

    /// Every key and common prefix, and the number of pages.
    fn list_all(&mut self, mut list: List) -> (Vec<String>, usize) {
        let mut found = Vec::new();
        for pages in 1.. {
            let Ok(Reading::Listing(page)) = self.read(Read::List(list.clone())) else {
                panic!("no listing")
            };
            found.extend(page.entries.into_iter().map(|entry| entry.key));
            match page.next {
                Some(next) => {
                    assert!(std::mem::replace(&mut list.from, next) < list.from, "a listing makes progress")
                }
                None => return (found, pages),
            }
        }
        unreachable!("pages are counted for ever")
    }
}

/// Names that are prefixes of each other, with bytes on both sides of the slash.
const NAMES: [&str; 7] = ["a", "a-", "a-1", "a.b", "a0", "b", "é"];

fn random_key(rng: &mut ChaCha8Rng) -> String {
    let names: Vec<_> =
        (0..=rng.next_u32() % 3).map(|_| NAMES[rng.next_u32() as usize % NAMES.len()]).collect();
    names.join("/") + if rng.next_u32().is_multiple_of(6) { "/" } else { "" }
}

#[test]
fn keys_conditions_and_listings_follow_a_model() {
    let (mut conflicts, mut failed_conditions) = (0, 0);
    for seed in 0..12 {
        let ((mut volume, _), mut rng) = (Volume::with_bucket(), ChaCha8Rng::seed_from_u64(seed));
        let mut model = BTreeMap::<String, String>::new();
        for step in 0..150 {
            let key = random_key(&mut rng);
            let guess = model.get(&key).cloned().filter(|_| step % 3 > 0).unwrap_or_default();
            let condition = [Condition::Always, Condition::Absent, Condition::Matches(guess)]
                [rng.next_u32() as usize % 3]
                .clone();
            let is_below = |file: &str, key: &str| key.starts_with(&format!("{file}/"));
            let expected = match model.keys().any(|other| is_below(other, &key) || is_below(&key, other)) {
                true => Err(Refusal::Obstructed),
                false => condition.check(model.get(&key).map(String::as_str)),
            };
            assert_eq!(
                volume.change(Op::Put(put(&key, &step.to_string(), condition))).map(drop),
                expected,
                "{seed}: {key}"
            );
            match expected {
                Ok(()) => drop(model.insert(key, step.to_string())),
                Err(Refusal::Obstructed) => conflicts += 1,
                Err(_) => failed_conditions += 1,
            }
            let doomed = random_key(&mut rng);
            assert_eq!(
                volume.change(Op::Delete(vec![(doomed.clone(), Condition::Always)])),
                Ok(Outcome::Deleted(vec![None]))
            );
            model.remove(&doomed);

            let mut text =
                || random_key(&mut rng).chars().take(rng.next_u32() as usize % 5).collect::<String>();
            let (prefix, after) = (if step % 2 == 0 { text() } else { String::new() }, text());
            let delimiter = ["", "/", "/", "-", "/a"][rng.next_u32() as usize % 5];
            let rolled = model
                .keys()
                .filter(|key| key.starts_with(&prefix))
                .map(|key| common_prefix(key, &prefix, delimiter).unwrap_or(key));
            let expected: Vec<_> =
                rolled.filter(|key| **key > *after).collect::<BTreeSet<_>>().into_iter().collect();
            let from = successor(&after, &prefix, delimiter);
            let list = List {
                prefix: prefix.clone(),
                delimiter: delimiter.into(),
                from,
                limit: 1 + rng.next_u32() % 20,
            };
            assert_eq!(volume.list_all(list.clone()).0, expected, "{seed}: {list:?} after {after:?}");
        }
        volume.assert_clean();
        volume
            .change(Op::Delete(model.into_keys().map(|key| (key, Condition::Always)).collect()))
            .expect("a bucket");
        assert_eq!(volume.rig.rows(key::DENTRY), 1, "only the bucket is left");
    }
    assert!(conflicts > 100 && failed_conditions > 100, "{conflicts} {failed_conditions}");
}

#[test]
fn a_listing_and_the_removal_of_a_bucket_do_bounded_work() {
    let (mut volume, bucket) = Volume::with_bucket();
    (0..2_500).for_each(|number| _ = volume.mkdir(bucket, &number.to_string()));
    volume.change(Op::Put(put("last", "", Condition::Always))).expect("a new key");
    let (found, pages) = volume.list_all(List { limit: 1000, ..List::default() });
    assert!(found == ["last"] && pages > 1, "{found:?} in {pages}");
    volume.change(Op::Delete(vec![("last".into(), Condition::Always)])).expect("a bucket");
    let rounds = std::iter::repeat_with(|| volume.change(Op::DeleteBucket))
        .take_while(|outcome| *outcome == Ok(Outcome::Unfinished))
        .count();
    assert_eq!((rounds, volume.read(Read::Bucket)), (9, Err(Refusal::NoSuchBucket)));
    volume.assert_clean();
}

#[test]
fn a_conditional_put_that_is_repeated_under_the_next_leader_still_wins() {
    let ((mut volume, _), op) = (Volume::with_bucket(), Op::Put(put("d/k", "1", Condition::Absent)));
    let won = volume.change(op.clone()).expect("it is absent");
    volume.fail_over();
    assert_eq!(volume.send(op.clone()), Ok(Reply::ObjectsChanged(Ok(won))));
    assert_eq!(volume.change(op), Err(Refusal::ConditionFailed));
}

#[test]
fn an_etag_ends_with_its_bytes_and_a_read_waits_for_writers() {
    let (mut volume, _) = Volume::with_bucket();
    volume.change(Op::Put(put("k", "md5", Condition::Always))).expect("a new key");
    let (version, mount) = (volume.head("k").expect("an object").version, volume.rig.mount(1));
    volume.rig.lease(mount, version.inode, WriteMode::Extending).expect("a lease");
    queued(volume.try_read(Read::Get("k".into())), mount);
    queued(volume.try_read(Read::Confirm(version)), mount);
    assert!(volume.rig.told(mount).contains(&Notice::Meta(Push::RecallHold(version.inode))));
    let write =
        WriteOp::WriteInline { inode: version.inode, offset: None, data: vec![1], kill_privileges: false };
    volume.rig.change(mount, write, None).expect("a write");
    assert_eq!(volume.read(Read::Confirm(version)), Err(Refusal::Changed));
    assert!(volume.head("k").expect("an object").digest.etag.ends_with("-1"));
}

#[test]
fn nothing_is_derived_from_a_directory_that_a_mount_has_leased() {
    let ((mut volume, bucket), whole) = (Volume::with_bucket(), List { limit: 10, ..List::default() });
    let (directory, mount) = (volume.mkdir(bucket, "d"), volume.rig.mount(1));
    volume.rig.renew_for(2_000, &[mount]);
    assert_eq!(volume.rig.leased(mount, directory, 0), [(directory, true)]);
    queued(volume.try_read(Read::Head("d/deferred".into())), mount);
    assert_eq!(volume.try_read(Read::List(whole)), Err(MetaError::Busy));
    volume.rig.sequence += 1;
    queued(volume.send(Op::Put(put("d/deferred", "", Condition::Present))), mount);
    assert_eq!(volume.send(Op::DeleteBucket), Err(MetaError::Busy));
}

#[test]
fn expiry_ends_no_stale_session() {
    let (mut volume, bucket) = Volume::with_bucket();
    let (directory, mount) = (volume.mkdir(bucket, "d"), volume.rig.patient_mount(1));
    volume.rig.renew_for(2_000, &[mount]);
    assert_eq!(volume.rig.leased(mount, directory, 0), [(directory, true)]);
    volume.rig.pass(2 * u64::from(TIMEOUT_MS), &[volume.admin]);
    volume.read(Read::Committed(CommittedRead::List(List::default()))).expect("it does not wait");
    volume.change(Op::Expire(vec!["elsewhere".into()], 1)).expect("no lease is in the way");
    volume.rig.sequence += 1;
    assert_eq!(volume.send(Op::Expire(vec!["d/f".into()], 1)), Err(Errno::EAGAIN.into()));
    volume.rig.pass(1_000, &[volume.admin]);
    assert!(volume.rig.lives(mount));
}

#[test]
fn only_a_first_attempt_and_one_completion_may_write_to_a_data_file() {
    let (mut volume, _) = Volume::with_bucket();
    let (id, part) = (String::from("id"), Part { size: PART_BYTES_MIN, md5: [0; 16], checksum: None });
    volume
        .change(Op::StartUpload(id.clone(), Upload { key: "k".into(), ..Upload::default() }))
        .expect("an upload");
    let begin =
        |volume: &mut Volume, number| volume.change(Op::BeginPart(id.clone(), number, PART_BYTES_MIN));
    let Ok(Outcome::Place(Some((data, PART_BYTES_MIN)))) = begin(&mut volume, 2) else { panic!("no place") };
    volume.change(Op::EndPart(id.clone(), 2, Attempt::InPlace(part))).expect("it was begun");
    assert_eq!(begin(&mut volume, 2), Ok(Outcome::Place(None)));
    assert_eq!(volume.change(Op::Claim(id.clone(), 1)), Err(Refusal::Changed));
    assert_eq!(
        [2, 2].map(|version| volume.change(Op::Claim(id.clone(), version))),
        [Ok(Outcome::Done), Err(Refusal::Changed)]
    );
    assert_eq!(begin(&mut volume, 1), Ok(Outcome::Place(None)));
    let whole = Box::new(Put { contents: Contents::File(data), ..*put("k", "", Condition::Always) });
    assert_eq!(volume.change(Op::Complete(id.clone(), 1, whole.clone())), Err(Refusal::Changed));
    volume.change(Op::Complete(id, 2, whole)).expect("it is claimed");
    assert_eq!(
        (volume.head("k").map(|object| object.version.inode), volume.rig.rows(key::DENTRY)),
        (Some(data), 2)
    );
    volume.assert_clean();
}

#[test]
fn a_file_of_another_session_does_not_become_an_object() {
    let (mut volume, bucket) = Volume::with_bucket();
    let (mount, WriteOp::Create { node, .. }) =
        (volume.rig.mount(1), node(bucket, "f", FileKind::File, 1, 0o600))
    else {
        unreachable!("it makes a creation")
    };
    let file = opened(volume.rig.write(mount, 0, WriteOp::Tmpfile { parent: bucket, node, handle: 1 }));
    volume.rig.sequence += 1;
    let theft = Put { contents: Contents::File(file), ..*put("k", "", Condition::Always) };
    assert_eq!(volume.send(Op::Put(Box::new(theft))), Err(Errno::ESTALE.into()));
}

#[test]
fn only_administrators_manage_access_keys_and_a_listing_has_no_secrets() {
    let (mut volume, _) = Volume::with_bucket();
    let key = AccessKey { name: "n".into(), id: "id".into(), secret: "s".into(), ..AccessKey::default() };
    let (admin, client) = (volume.admin, volume.rig.mount(1));
    let mut ask = |owner, request| volume.rig.call(owner, Request::AccessKeys(request), None);
    assert!(ask(client, KeyRequest::Add(key.clone())).is_err());
    assert!([(); 2].iter().all(|()| ask(admin, KeyRequest::Add(key.clone())).is_ok()), "it may be repeated");
    assert!(ask(admin, KeyRequest::Add(AccessKey { id: "other".into(), ..key.clone() })).is_err());
    assert_eq!(ask(client, KeyRequest::Find("id".into())), Ok(Reply::AccessKeys(vec![key.clone()])));
    let listed = AccessKey { secret: String::new(), ..key };
    assert_eq!(ask(admin, KeyRequest::List(String::new())), Ok(Reply::AccessKeys(vec![listed])));
    ask(admin, KeyRequest::Delete("id".into())).expect("an administrator");
    let read = Request::ReadObjects(Context { access_key: Some("id".into()), ..context() }, Read::Bucket);
    assert_eq!(volume.rig.call(client, read, None), Ok(Reply::ObjectsRead(Err(Refusal::NoSuchAccessKey))));
}
