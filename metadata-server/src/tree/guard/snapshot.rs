//! What a client with a scope may reach in a snapshot: what was inside at that time.

use super::{Denial, Guard, Verdict};
use crate::state::View;
use crate::tree::snapshot::At;

impl<'a> Guard<'a> {
    /// The state that it judges by.
    pub(crate) fn state(&self) -> &'a dyn View {
        self.state
    }

    /// Runs `check` on a snapshot. One that lacks the subtree's directory counts as inside while its own directory is.
    pub(crate) fn in_snapshot(&self, at: &At<'_>, check: impl FnOnce(&Guard<'_>) -> Verdict) -> Verdict {
        let mut top = self.top.ok_or(Denial::Outside)?;
        if !at.has(top)? {
            self.check(at.root, 0)?;
            top = at.root;
        }
        let (scope, session) = (self.scope, self.session);
        check(&Guard {
            state: at,
            scope,
            session,
            approach: Vec::new(),
            top: Some(top),
            places: Default::default(),
        })
    }
}
