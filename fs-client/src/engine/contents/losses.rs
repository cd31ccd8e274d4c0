//! Checks for lost erasure-coded bytes, before a change that would fail halfway at them.

use crate::data::DataClient;
use crate::meta::cold::ColdData;
use protocol::data_call::Question;
use protocol::snapshot::restore::LIVE;
use protocol::{FileView, Layout};
use std::cell::Cell;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// The leader's word that nothing is lost counts for so long.
const TRUSTED_FOR: Duration = Duration::from_secs(1);
/// A change does not wait longer for the leader, or for a placement group.
const PATIENCE: Duration = Duration::from_secs(5);

pub(super) struct Losses {
    data: Rc<DataClient>,
    none_until: Cell<Option<Instant>>,
}

impl Losses {
    pub(super) fn new(data: Rc<DataClient>) -> Self {
        Self { data, none_until: Cell::new(None) }
    }

    /// Whether the cluster has lost any stripe.
    pub(super) async fn exist(&self) -> bool {
        if self.none_until.get().is_some_and(|until| Instant::now() < until) {
            return false;
        }
        let exist =
            timeout(PATIENCE, Box::pin(ColdData::new(self.data.meta()).has_lost_stripes())).await == Ok(true);
        self.none_until.set((!exist).then(|| Instant::now() + TRUSTED_FOR));
        exist
    }

    /// Whether some of these bytes are known to be lost.
    pub(super) async fn include(&self, view: &FileView, bytes: Range<u64>) -> bool {
        let mut rest = bytes.start..bytes.end.min(view.attr.size);
        while view.layout == Layout::Chunks && !rest.is_empty() {
            let survey = self.data.survey_at((LIVE, view), rest.clone(), &Question::Lost);
            let Ok(Ok(found)) = timeout(PATIENCE, survey).await else { break };
            if !found.stored.spans.is_empty() {
                return true;
            }
            rest.start = found.stored.until;
        }
        false
    }
}
