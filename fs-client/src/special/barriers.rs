//! `.zabfs/barriers/NAME@N`.
//!
//! After a signal, only the leader can say whether the party was counted. If it does not answer in time the call ends with
//! EINTR, and the verdict is kept for the process's next attempt.

use crate::fs::ZabFs;
use crate::fuse::{Interrupt, RequestHeader};
use crate::meta::MetaClient;
use crate::meta::coordination::Claim;
use crate::{callers, watch};
use protocol::coordination::Target;
use protocol::{EntryName, Errno};
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep};

/// After a signal, a party waits this long for the verdict.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a verdict is kept after it has come, and how many are. Further parties wait for theirs.
const KEPT_FOR: Duration = Duration::from_secs(5);
const KEPT_MAX: usize = 1024;

type Verdict = watch::Receiver<Option<(Result<(), Errno>, Instant)>>;

/// The parties that were told EINTR before their verdict, by barrier and process.
#[derive(Default)]
pub(super) struct Interrupted(RefCell<Vec<((EntryName, u32), Verdict)>>);

impl Interrupted {
    fn take(&self, party: &(EntryName, u32)) -> Option<Verdict> {
        let mut all = self.0.borrow_mut();
        all.retain(|(_, verdict)| verdict.borrow().is_none_or(|(_, at)| at.elapsed() < KEPT_FOR));
        let index = all.iter().position(|(other, _)| other == party)?;
        Some(all.remove(index).1)
    }
}

impl ZabFs {
    /// Returns when the barrier's parties have all come.
    pub(super) async fn pass_barrier(
        &self,
        request: RequestHeader,
        name: EntryName,
        flags: u32,
        caller: &Interrupt,
    ) -> Result<(), Errno> {
        let (party, interrupted) = ((name, callers::process_of(request.pid)), &self.special.interrupted);
        caller.note_effect();
        loop {
            let earlier = interrupted.take(&party);
            let mut verdict = earlier.clone().unwrap_or_else(|| {
                let (sender, verdict) = watch::channel(None);
                let passing = pass(
                    self.meta.clone(),
                    party.0.clone(),
                    flags as i32 & libc::O_NONBLOCK == 0,
                    caller.clone(),
                );
                spawn_local(async move { sender.send_replace(Some((passing.await, Instant::now()))) });
                verdict
            });
            let giving_up = async {
                caller.any_signal().await;
                sleep(WITHDRAWAL_TIMEOUT).await;
                interrupted.0.borrow().len() < KEPT_MAX
            };
            tokio::select! {
                biased;
                () = async { _ = verdict.wait_for(Option::is_some).await } => {}
                true = giving_up => {}
            }
            let known = *verdict.borrow();
            match known {
                Some((Err(_), _)) if earlier.is_some() => {}
                Some((passed, _)) => return passed,
                None => {
                    interrupted.0.borrow_mut().push((party, verdict));
                    return Err(Errno::EINTR);
                }
            }
        }
    }
}

async fn pass(meta: Rc<MetaClient>, name: EntryName, wait: bool, caller: Interrupt) -> Result<(), Errno> {
    let claim = Claim::make(&meta, Target::Barrier(name), wait).await?;
    let waited = tokio::select! {
        biased;
        granted = claim.granted() => granted.map(drop).map_err(Errno::from),
        () = caller.any_signal() => Err(Errno::EINTR),
    };
    if waited.is_ok() {
        spawn_local(async move { claim.release(false).await });
        return Ok(());
    }
    // If the others have counted it, a repeated call would wait for the next generation.
    if claim.release(false).await { Ok(()) } else { waited }
}
