//! Commits: the metadata changes that make written bytes, their size, times and space part of a file.

use super::Contents;
use super::commits::{Basis, Closed, Commits, Turn};
use super::write::{Job, Round};
use crate::engine::files::Node;
use crate::meta::{MetaFailure, Qualified};
use protocol::meta::{MetaReply, WriteOp};
use protocol::qualifier::Qualifier;
use protocol::{Errno, FileView};
use std::rc::Rc;

/// What a write has to tell the leader.
pub(super) enum Commit<'a> {
    /// The bytes themselves, for the znode. Without an offset they are appended.
    Inline { offset: Option<u64>, data: Vec<u8> },
    /// Chunks were written up to `end` under `view`, and took the job's space.
    Chunks { view: &'a FileView, end: u64 },
    /// Chunks below the size are being written. Such writes share a commit if it sets nothing but the times.
    Overwrite { view: &'a FileView, end: u64, allocated: i64 },
}

impl Contents {
    /// Commits a write. [`Round::Again`] if the file was truncated or has left its znode meanwhile.
    pub(super) async fn commit(
        self: &Rc<Self>,
        node: &Node,
        job: &Job,
        commit: Commit<'_>,
    ) -> Result<Round, Errno> {
        let (inode, kill_privileges, tenure) =
            (node.inode, job.kill_privileges, || node.lease.get().exclusive_tenure());
        let (view, end, allocated, may_share) = match commit {
            Commit::Inline { offset, data } => {
                let op = WriteOp::WriteInline { inode, offset, data, kill_privileges };
                return self.send(node, (job.generation, job.is_buffered), op).await;
            }
            Commit::Chunks { view, end } => (view, end, job.allocated, false),
            // Under the exclusive lease, one commit of its own spares the next writes theirs.
            Commit::Overwrite { view, end, allocated } => {
                (view, end, allocated, allocated == 0 && !kill_privileges && tenure().is_none())
            }
        };
        assert_eq!(view.attr.inode, inode, "a write is committed under a view of its own file");
        if allocated < 0 {
            // The count stops at zero, so what is freed has to be counted first.
            self.files.settle_writes(node).await;
        }
        let basis = Basis { generation: job.generation, truncate_seq: view.truncate_seq() };
        let commits = may_share.then(|| self.commits.get_or(inode, Rc::default));
        let _slot = match commits.as_ref().map(|commits| (commits, commits.join(basis, end))) {
            None => None,
            Some((_, Turn::Now(slot))) => slot,
            // The task that answers ends early only with the whole engine.
            Some((_, Turn::Shared(outcome))) => return outcome.await.unwrap_or(Err(Errno::EIO)),
            Some((commits, Turn::First(outcome))) => {
                tokio::task::spawn_local(self.clone().send_batch(self.files.node(inode), commits.clone()));
                return outcome.await.unwrap_or(Err(Errno::EIO));
            }
        };
        let moment = tenure().map(|tenure| node.privileges.moment(tenure));
        let op =
            WriteOp::CommitWrite { inode, truncate_seq: basis.truncate_seq, end, allocated, kill_privileges };
        let round = self.send(node, (job.generation, job.is_buffered), op).await?;
        if let Some(moment) = moment.filter(|_| round == Round::Done) {
            node.privileges.taken(moment, kill_privileges);
        }
        Ok(round)
    }

    async fn send_batch(self: Rc<Self>, node: Rc<Node>, commits: Rc<Commits>) {
        let Some(Closed { basis, end, members, slot }) = commits.close_batch().await else { return };
        let Basis { generation, truncate_seq } = basis;
        let op = WriteOp::CommitWrite {
            inode: node.inode,
            truncate_seq,
            end,
            allocated: 0,
            kill_privileges: false,
        };
        let outcome = self.send(&node, (generation, true), op).await;
        drop(slot);
        // A member may be gone.
        members.into_iter().for_each(|member| _ = member.send(outcome));
    }

    /// Sends a commit and follows its answer. Bytes that were buffered get the time at which they were written, and the
    /// room that a quota has allowed for them.
    async fn send(
        &self,
        node: &Node,
        (generation, is_buffered): (u64, bool),
        op: WriteOp,
    ) -> Result<Round, Errno> {
        let is_inline = matches!(op, WriteOp::WriteInline { .. });
        let written_at = self.files.time_of_round(node.inode).filter(|_| is_buffered);
        let qualifier =
            if is_inline { written_at.map(Qualifier::Written) } else { node.lease.qualifier(written_at) };
        match self.meta.write_qualified(Some(generation), Qualified::new(op, qualifier)).await {
            Ok(MetaReply::Written { attr, .. }) if is_inline => node.note_inline(attr.size),
            Ok(MetaReply::Written { attr, data_revision, .. }) => {
                node.note_commit(attr, data_revision, node.lease.owns_size());
            }
            Ok(_) => return Err(MetaFailure::Unexpected("a commit").into()),
            Err(MetaFailure::Respill) => return Ok(Round::Again),
            Err(failure) => return Err(failure.into()),
        }
        Ok(Round::Done)
    }
}
