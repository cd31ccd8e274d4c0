//! A replica while the objects of a [split](super::copy) move: it counts as stalled, and takes a step whenever the store has room.
//!
//! Messages wait in the inbox. Requests are refused, time is not looked at, and news of the map is put off until the end.

use std::collections::BTreeMap;

use protocol::DataServerId;

use super::{Context, GroupView, Replica};

/// What has happened meanwhile.
#[derive(Debug, Default)]
pub(super) struct Pause {
    pub(super) view: Option<GroupView>,
    /// Whether each is up.
    pub(super) links: BTreeMap<DataServerId, bool>,
    pub(super) is_pool_removed: bool,
}

impl Replica {
    /// Whether the replica must leave its objects alone. It then has asked for its next step.
    pub(super) fn is_paused(&mut self) -> bool {
        let is_moving = self.group.copy.is_moving();
        if is_moving {
            self.group.stall();
        }
        is_moving
    }

    /// Takes a step if there is one. Returns whether the replica goes on with its work.
    pub(super) fn end_pause(&mut self, cx: &mut Context<'_>) -> bool {
        if self.group.copy.is_moving() {
            if let Err(error) = self.group.copy.move_objects(cx) {
                self.group.note("splitting", error);
            }
            if self.is_paused() {
                return false;
            }
            self.group.stats.recount();
            let Pause { view, links, is_pool_removed } = std::mem::take(&mut self.pause);
            links.into_iter().for_each(|(server, up)| self.handle_link(cx, server, up));
            view.into_iter().for_each(|view| self.handle_view(cx, view));
            if is_pool_removed {
                self.handle_pool_removed(cx);
            }
        }
        !self.group.stalled && !self.is_paused()
    }
}
