//! The requests that a mount refuses while its engine is stopped after a loss of deferred work.

use super::fence::Effect;
use crate::fs::ZabFs;
use crate::fuse::Operation;
use protocol::Errno;
use protocol::presence::Stop;
use protocol::text::escape;

impl ZabFs {
    /// Refuses what a stopped mount does not do. A change that passes is checked again before it is sent or deferred.
    pub(in crate::fs) fn check_running(&self, thread: u32, operation: &Operation) -> Result<(), Errno> {
        if !self.meta.is_stopped() {
            return self.fence.removals.check(thread, operation);
        }
        match operation {
            Operation::Write(write) if !write.from_cache => {
                self.handles.file(write.handle)?.open.check_change().and(Err(Errno::EROFS))
            }
            Operation::Open { flags, .. } if *flags as i32 & libc::O_ACCMODE != libc::O_RDONLY => {
                Err(Errno::EROFS)
            }
            _ if Effect::of(operation) == Effect::Changes => Err(Errno::EROFS),
            _ => Ok(()),
        }
    }

    /// A line about a stop; nothing while the mount runs.
    pub(crate) fn stop_text(&self) -> String {
        if self.meta.is_ousted() {
            let saved = self.meta.stop().and_then(|stop| stop.saved_in);
            let saved = saved.map(|place| format!("; its deferred work is in {}", escape(&place)));
            return format!(
                "STOPPED: this exclusive mount has lost its session, so another may have its directory; it refuses changes \
                 until it is unmounted{}\n",
                saved.unwrap_or_default()
            );
        }
        let line =
            |stop: Stop| format!("STOPPED: this mount has {}\n", stop.describe(&self.config.mountpoint));
        self.meta.stop().map(line).unwrap_or_default()
    }
}
