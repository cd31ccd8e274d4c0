//! Questions and repairs of `zabfs fsck`.

use super::examine::examine;
use super::mend::{self, Mended, fsck_file, mend_counts, mend_objects};
use crate::replica::{Kind, Next, confirm, done, settle_result};
use crate::state::history::Reprieve;
use crate::state::{Found, Inode, PrepError, StoreError, View, find, key};
use crate::tree::files::read::read;
use crate::tree::leases::{may_be_staged, writers};
use crate::tree::pipeline::{self, Growth};
use crate::tree::{Context, Flow, Prep, Step};
use protocol::meta::{FSCK_NAMES_MAX, FsckAnswer, FsckRequest, MetaError, MetaReply, ReadOp, Space};
use protocol::{EntryName, InodeId, SessionId};

/// A question, once it arrived at the leader.
pub(crate) fn fsck(cx: &mut Context<'_>, request: FsckRequest) -> Flow {
    let next = check_or_repair(cx, request);
    // *Busy* would say that the file has changed. The repair is to be repeated once the leases are recalled.
    if cx.blocked.is_some() { Err(MetaError::Overloaded) } else { next }
}

fn check_or_repair(cx: &mut Context<'_>, request: FsckRequest) -> Flow {
    match request {
        FsckRequest::Look { names, .. } if names.len() > FSCK_NAMES_MAX => {
            Err(MetaError::Refused(format!("a check names at most {FSCK_NAMES_MAX} entries")))
        }
        FsckRequest::Look { inode, names, repair: false } => {
            confirm(Step::then(move |cx| look(cx, inode, &names)))
        }
        FsckRequest::Look { inode, names, repair: true } => {
            let names_again = names.clone();
            let mended = move |mended: Mended| {
                for problem in mended.found.difference(&mended.left) {
                    tracing::warn!("inode {inode} was repaired: {problem}");
                }
                Step::then(move |cx| answer_mended(cx, inode, &names_again, mended))
            };
            let event = format!("fsck has repaired inode {inode}");
            repair(cx, move |prep| mend::mend(prep, inode, &names), &event, mended)
        }
        FsckRequest::Objects { inode, file, mend } => {
            tracing::warn!("objects of inode {inode} are repaired: {mend:?}");
            let event = format!("fsck has repaired the objects of inode {inode}");
            repair(cx, move |prep| mend_objects(prep, inode, file, &mend), &event, done)
        }
        FsckRequest::Counts { revision, inodes, pools, next_inode } => {
            tracing::warn!("counts are repaired: inodes by {inodes}, of pools by {pools:?}");
            pipeline::change(
                cx,
                Growth::Exempt,
                move |prep| mend_counts(prep, revision, inodes, &pools, next_inode),
                done,
            )
        }
    }
}

/// Proposes a repair, and gives the journal the `event` unless it is refused.
fn repair<V>(
    cx: &mut Context<'_>,
    decide: impl FnOnce(&mut Prep<'_>) -> Result<V, PrepError>,
    event: &str,
    then: impl FnOnce(V) -> Step,
) -> Flow {
    let result =
        cx.propose(decide).inspect(|_| cx.replica.notes.add(cx.now.wall.seconds, Kind::Repair, event));
    settle_result(result.map(then))
}

/// What is said of an inode now.
fn look(cx: &mut Context<'_>, inode: InodeId, names: &[(InodeId, EntryName)]) -> Flow {
    let answer = looked(cx, inode, names);
    let answer = cx.replica.stored(answer)?;
    Ok(Next::Reply(MetaReply::Fsck(Box::new(answer))))
}

/// What was wrong, now that it is mended.
fn answer_mended(
    cx: &mut Context<'_>,
    inode: InodeId,
    names: &[(InodeId, EntryName)],
    mended: Mended,
) -> Flow {
    let answer = looked(cx, inode, names);
    let mut answer = cx.replica.stored(answer)?;
    answer.found = mended.found.into_iter().collect();
    answer.left = mended.left.into_iter().collect();
    answer.also = mended.also.into_iter().collect();
    Ok(Next::Reply(MetaReply::Fsck(Box::new(answer))))
}

fn looked(cx: &Context<'_>, id: InodeId, names: &[(InodeId, EntryName)]) -> Result<FsckAnswer, StoreError> {
    let machine = &cx.replica.machine;
    let state = machine.committed();
    let found = examine(&state, id, names)?;
    let inode = find::<Inode>(&state, &key::inode(id))?;
    let exists = !matches!(inode, Found::Absent);
    let inode = inode.value();
    let in_use = !machine.open.holders(id).is_empty()
        || Reprieve::is_sweep_due(&state, id)?
        || state.get(&key::hold(id))?.is_some()
        || (inode.as_ref().is_none_or(|inode| !inode.chunked) && may_be_staged(&state, id)?)
        || inode.as_ref().map_or(Ok(false), |inode| writers(&state, inode).map(|all| !all.is_empty()))?
        || inode.as_ref().is_some_and(|inode| inode.open_end().is_some());
    // A path that cannot be told is no reason to stop: names may be what is wrong.
    let path = match read(&state, SessionId::default(), &ReadOp::Path(id), Space::default()) {
        Ok(MetaReply::Bytes(path)) => Some(path),
        _ => None,
    };
    Ok(FsckAnswer {
        path,
        file: inode.as_ref().and_then(fsck_file),
        exists,
        in_use,
        found: found.into_iter().collect(),
        left: Vec::new(),
        also: Vec::new(),
    })
}
