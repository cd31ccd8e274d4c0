//! An uncertain member whose group has lost its last certain one.
//!
//! If it was only away, it has every acknowledged operation; the metadata leader knows that. It may also have some that the
//! other lacked while that served reads. Those may take effect late, unless their sessions have been fenced meanwhile.

use protocol::MapEpoch;
use protocol::failover::Reinstatement;

use super::group::Group;

#[derive(Debug, Default)]
pub(super) struct Absence {
    /// Every operation that is not known to be committed came under this map or a later one.
    committed_at: MapEpoch,
    /// The configuration in the map. One that a peer has told of comes without its fences.
    mapped_version: u64,
    refused_version: u64,
}

impl Absence {
    /// A map with this version of the configuration is about to replace that of the group.
    pub(super) fn note_map(&mut self, g: &Group, version: u64, committed: u64) {
        self.mapped_version = version;
        if committed >= g.copy.head().sequence {
            self.committed_at = g.view.epoch;
        }
    }

    pub(super) fn note_refusal(&mut self, asked: Reinstatement) {
        self.refused_version = asked.version;
    }

    pub(super) fn wanted_reinstatement(&self, g: &Group) -> Option<Reinstatement> {
        let config = g.config();
        let is_needed = config.primary.is_none()
            && config.certain().next().is_some()
            && config.in_sync_member(g.me.server).is_some_and(|member| member.uncertain);
        let is_current = g.version() == self.mapped_version && g.version() != self.refused_version;
        (is_needed && is_current && self.may_lead(g)).then(|| Reinstatement {
            pg: g.copy.pg,
            version: g.version(),
            server: g.me.server,
        })
    }

    fn may_lead(&self, g: &Group) -> bool {
        let window_start = g.copy.head().sequence.saturating_sub(g.settings.window_ops as u64);
        let mut doubtful =
            g.copy.log.after(g.copy.committed.max(window_start)).filter_map(|entry| entry.request);
        g.copy.fill.is_none()
            && g.copy.pg_num >= g.config().pg_num
            && doubtful.all(|request| g.view.fences.judge(request.session, self.committed_at).is_ok())
    }
}
