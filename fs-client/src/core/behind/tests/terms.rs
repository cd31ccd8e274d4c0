//! What is deferred under terms.

use super::*;
use protocol::PoolId;
use protocol::meta::XattrMode;
use protocol::terms::{Amount, Extras, GrantTerms, Staging, Terms};
use protocol::ticket::Ticket;

const POOL: PoolId = PoolId(1);

impl Behind {
    pub(super) fn answer_with(&mut self, mut batched: Batched, terms: &Terms) {
        batched.digest = self.stream.sealed[0].digest;
        batched.stamp.number = self.stream.committed + 1;
        self.committed(NOW, 1, (&batched, terms));
    }

    fn extras(&mut self, now: Duration) -> Extras {
        match self.poll(now) {
            Step::Send(_, extras) => extras,
            other => panic!("nothing is sent: {other:?}"),
        }
    }

    fn try_to_stage(&mut self, file: InodeId, offset: u64) -> Option<Staged> {
        let mut extents = Extents::default();
        extents.write(offset, &[7; 5000]);
        self.stage(NOW, file, (&mut extents, None), |_| true).map(|(staged, _)| staged)
    }
}

/// With the lease on [`DIRECTORY`], which has a quota if there is an `allowance`.
fn with_terms(allowance: Option<Amount>) -> Behind {
    let ((mut behind, batched), mut terms, mut grant) = (asking(), Terms::default(), GrantTerms::default());
    (grant.pool, grant.quota, grant.xattrs) = (POOL, allowance.map(|_| DIRECTORY), Some(Vec::new()));
    (terms.grants, terms.allowances) =
        (vec![grant], Vec::from_iter(allowance.map(|amount| (DIRECTORY, amount))));
    behind.answer_with(batched, &terms);
    behind
}

/// Has tickets for its next files.
fn staging() -> Behind {
    let mut behind = with_terms(None);
    let first = behind.made(DIRECTORY, "first", FileKind::File);
    assert!(behind.try_to_stage(first, 0).is_none(), "it has no ticket yet");
    let (pool, numbers) = behind.extras(SOON).staging.expect("it asks for some");
    assert_eq!((pool, numbers.start), (POOL, first.0 + 1));
    let (mut terms, mut right) = (Terms::default(), Staging::default());
    right.chunk_size = 8192;
    right.tickets = numbers.map(|number| (InodeId(number), Ticket::default())).collect();
    terms.staging = Some(right);
    behind.answer_with(Batched::default(), &terms);
    behind
}

#[test]
fn a_batch_waits_for_the_chunks_that_it_stages() {
    let mut behind = staging();
    let file = behind.made(DIRECTORY, "f", FileKind::File);
    assert!(behind.try_to_stage(file, 1).is_none(), "it would have a hole");
    let staged = behind.try_to_stage(file, 0).expect("it is new");
    assert_eq!(behind.attr(file).map(|(attr, _)| (attr.size, attr.blocks)), Some((5000, 16)));
    assert!(behind.try_to_stage(file, 0).is_none(), "it is staged once");
    behind.made(DIRECTORY, "later", FileKind::File);
    assert!(matches!(behind.poll(SOON), Step::Wait(until) if until > SOON));
    let lost = behind.uncommitted().inodes.into_iter().find(|unsent| unsent.inode == file);
    assert_eq!(lost.and_then(|unsent| unsent.file), Some((5000, Some(vec![7; 5000]))));
    behind.staged_file_written(staged.batch);
    assert_eq!(behind.sent(SOON).changes.len(), 3);
}

#[test]
fn tickets_are_void_once_they_are_given_back_or_refused() {
    for is_refused in [false, true] {
        let mut behind = staging();
        let file = behind.made(DIRECTORY, "f", FileKind::File);
        if !is_refused {
            behind.end_staging();
        }
        assert_eq!(behind.extras(SOON).staging.is_some(), is_refused);
        if is_refused {
            behind.answer_with(Batched::default(), &Terms::default());
        }
        assert!(behind.try_to_stage(file, 0).is_none());
    }
}

#[test]
fn work_below_a_quota_ends_with_the_allowance() {
    let mut behind = with_terms(Some(Amount { bytes: 100, inodes: 1 }));
    let file = behind.made(DIRECTORY, "f", FileKind::File);
    assert_eq!(behind.try_at(NOW, &make(DIRECTORY, "g", FileKind::File)), Err(Verdict::Asked(2)));
    assert_eq!(behind.may_buffer(NOW, file, true, |size| (size, 101)), Err(Verdict::Synchronous));
    assert_eq!(behind.may_buffer(NOW, file, true, |size| (size, 100)), Ok(0));
    assert_eq!(behind.extras(NOW).quotas, [DIRECTORY]);
}

#[test]
fn an_extended_attribute_is_deferred_only_if_it_would_be_set() {
    let mut behind = with_terms(None);
    let inode = behind.made(DIRECTORY, "f", FileKind::File);
    let mut set = |name: &str, mode| {
        behind
            .try_at(NOW, &WriteOp::Setxattr { inode, name: name.into(), value: b"v".to_vec(), mode })
            .is_ok()
    };
    assert!(
        !set("user.a", XattrMode::Replace)
            && set("user.a", XattrMode::Create)
            && !set("user.a", XattrMode::Create)
    );
    for name in ["user.", "other.a", "security.capability", "zabfs.pool", "system.posix_acl_access"] {
        assert!(!set(name, XattrMode::Either), "{name}");
    }
    assert_eq!(behind.xattrs(inode).map(|(xattrs, _)| xattrs.names()), Some(vec![b"user.a".to_vec()]));
    assert_eq!(behind.may_buffer(NOW, inode, true, |size| (size, 1)), Ok(0));
}
