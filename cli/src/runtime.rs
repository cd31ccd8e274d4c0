//! The runtime that every long-running command uses: one thread, local tasks.

use futures_util::future::{FutureExt as _, LocalBoxFuture};
use std::task::Poll;
use std::time::Duration;
use tokio::runtime::{Builder, LocalOptions};
use tokio::signal::unix::{Signal, SignalKind, signal};

/// What is still being done on other threads when everything else has ended is waited for so long: reading from a disk
/// that does not answer, say.
const LEFT_OVER_MAX: Duration = Duration::from_secs(5);

/// Runs `future` on a runtime of this thread alone, which takes local tasks.
///
/// Not a `LocalSet`: a message that wakes one of its tasks wakes the set first, through an eventfd and another `epoll_wait`.
pub(crate) fn block_on_local<T>(future: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let mut result = None;
    run_to_end(Box::pin(future.map(|ended| result = Some(ended))))?;
    result.expect("the future has ended")
}

/// Not generic, so that the scheduler is compiled once, and not for each command.
fn run_to_end(future: LocalBoxFuture<'_, ()>) -> std::io::Result<()> {
    let runtime = Builder::new_current_thread().enable_all().build_local(LocalOptions::default())?;
    runtime.block_on(future);
    runtime.shutdown_timeout(LEFT_OVER_MAX);
    Ok(())
}

/// A server that has a bug in one of its tasks must not go on with the others: what they share may be half changed, and its peers
/// replace one that ended, not one that is half dead.
pub(crate) fn end_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        tracing::error!(
            "This server ends because of a bug, see above. Please report it, and start the server again."
        );
        std::process::abort();
    }));
}

/// Ends at the first SIGTERM, SIGINT or SIGHUP.
pub(crate) async fn termination() {
    Termination::catch().received().await;
}

/// The signals that ask a process to stop. They are caught from the moment this value is made.
pub(crate) struct Termination(Vec<Signal>);

impl Termination {
    /// Catches SIGTERM, SIGINT and, unless it is ignored as under nohup(1), SIGHUP.
    pub(crate) fn catch() -> Self {
        let hangup = (!is_ignored(libc::SIGHUP)).then(SignalKind::hangup);
        let kinds = [SignalKind::terminate(), SignalKind::interrupt()].into_iter().chain(hangup);
        let signals = kinds.filter_map(|kind| {
            signal(kind).inspect_err(|error| tracing::warn!(?kind, %error, "cannot catch a signal")).ok()
        });
        Self(signals.collect())
    }

    /// Waits for the next of them.
    pub(crate) async fn received(&mut self) {
        std::future::poll_fn(|context| {
            let received = self.0.iter_mut().any(|signal| signal.poll_recv(context).is_ready());
            if received { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}

#[allow(unsafe_code, reason = "sigaction(2) has no safe wrapper in our dependencies")]
fn is_ignored(signal: libc::c_int) -> bool {
    // SAFETY: all zeros is a valid `sigaction`, and with a null new action the call only writes to it.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        libc::sigaction(signal, std::ptr::null(), &mut action) == 0 && action.sa_sigaction == libc::SIG_IGN
    }
}
