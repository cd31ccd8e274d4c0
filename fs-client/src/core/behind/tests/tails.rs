//! Which changes leave as tails, and how long the leases of their files last.

use super::*;
use protocol::handle::Purpose;
use protocol::meta::SetAttr;
use protocol::terms::{GrantTerms, Terms};

const SHARED: InodeId = InodeId(3);

fn opening(text: &str, purpose: Purpose) -> WriteOp {
    let WriteOp::Create { parent, name, node, .. } = make(SHARED, text, FileKind::File) else {
        unreachable!()
    };
    WriteOp::Create { parent, name, node, handle: Some(purpose.handle(1)) }
}

/// Has terms and numbers, and was refused the lease on [`SHARED`].
fn beside_another_mount() -> Behind {
    let (mut behind, batched) = asking();
    behind.answer_with(batched, &Terms::default());
    behind.policy.note_refusal(NOW, SHARED);
    behind
}

impl Behind {
    /// Creates a file as a tail, and defers a change of it. Returns it, and the batch that carried it.
    fn made_as_tail(&mut self, text: &str) -> (InodeId, Batch) {
        let carrier = self.carry(NOW, &opening(text, Purpose::Writing)).expect("it is a tail");
        let (inode, batch, mut batched) =
            (carrier.created.expect("a number"), self.sent(NOW), Batched::default());
        batched.grants = vec![Grant::new(attr(inode.0, 0), SHARED, 100)];
        let (mut terms, mut grant) = (Terms::default(), GrantTerms::default());
        grant.xattrs = Some(Vec::new());
        terms.grants = vec![grant];
        self.answer_with(batched, &terms);
        let change = SetAttr { mode: Some(0o600), ..SetAttr::default() };
        self.try_at(NOW, &WriteOp::Setattr { inode, change }).expect("it is deferred");
        (inode, batch)
    }
}

#[test]
fn the_next_creation_carries_the_last_file_and_returns_it_once_it_is_closed() {
    let mut behind = beside_another_mount();
    let (open, _) = behind.made_as_tail("a");
    let (closed, batch) = behind.made_as_tail("b");
    assert_eq!((batch.changes.len(), batch.returns), (1, vec![]));
    behind.note_close(NOW, closed);
    assert_eq!(behind.made_as_tail("c").1.returns, [(closed, Parts::NONE)]);
    assert!(behind.has_lease(open) && !behind.has_lease(closed));
}

#[test]
fn a_change_is_no_tail_where_that_saves_nothing() {
    let mut behind = beside_another_mount();
    for op in [opening("read", Purpose::Access), rename((SHARED, "a"), (SHARED, "b"))] {
        assert_eq!(behind.carry(NOW, &op), None, "{op:?}");
    }
    behind.made(DIRECTORY, "deferred", FileKind::File);
    assert_eq!(behind.carry(NOW, &opening("a", Purpose::Writing)), None, "the batch changes a name");
}

#[test]
fn new_files_get_no_lease_for_a_while_after_one_was_recalled() {
    let mut behind = beside_another_mount();
    let (file, _) = behind.made_as_tail("a");
    behind.recall(NOW, Some(file));
    assert_eq!(behind.carry(NOW, &opening("b", Purpose::Writing)), None);
    assert!(behind.carry(SOON, &opening("b", Purpose::Writing)).is_some());
}
