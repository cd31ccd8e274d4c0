//! The mirrors that are late, for the health and the metrics.

use crate::state::{StoreError, View};
use crate::tree::snapshot::mirrors::Mirrored;
use protocol::snapshot::MIRRORS_MAX;
use protocol::text::escape;

/// How often all records are read, in milliseconds.
const REFRESH_MS: u64 = 1_000;

#[derive(Debug, Default)]
pub(super) struct LateMirrors {
    refresh_at: u64,
    places: Vec<Vec<u8>>,
}

impl LateMirrors {
    pub(super) fn refresh(
        &mut self,
        state: &dyn View,
        now_ms: u64,
        wall_seconds: i64,
    ) -> Result<(), StoreError> {
        if now_ms >= self.refresh_at {
            let all = Mirrored::list(state, b"", MIRRORS_MAX)?.into_iter();
            self.places =
                all.filter(|(_, mirror)| mirror.is_late(wall_seconds)).map(|(place, _)| place).collect();
            self.refresh_at = now_ms + REFRESH_MS;
        }
        Ok(())
    }

    pub(super) fn count(&self) -> usize {
        self.places.len()
    }

    pub(super) fn warnings(&self) -> impl Iterator<Item = String> {
        self.places
            .iter()
            .map(|place| format!("the mirror {} is late: see 'zabfs snapshot mirrors'", escape(place)))
    }
}
