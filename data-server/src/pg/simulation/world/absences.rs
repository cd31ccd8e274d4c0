//! Members that are away during a takeover, and their reinstatement.

use super::*;

impl World {
    pub(in crate::pg::simulation) fn take_over_without(&mut self, server: DataServerId) {
        let before = self.meta.epoch;
        self.meta.take_over_without(server);
        self.publish(before);
    }

    pub(super) fn answer_reinstatements(&mut self) {
        let asks = |id: &DataServerId| !self.is_lonely(*id) && self.nodes[id].paused_until <= self.now;
        let wanted = |id: DataServerId| {
            self.nodes[&id]
                .replicas
                .values()
                .filter_map(move |replica| Some((id, replica.wanted_reinstatement()?)))
        };
        for (server, asked) in self.ids().into_iter().filter(asks).flat_map(wanted).collect::<Vec<_>>() {
            if self.meta.reinstate(asked) == Some(false) {
                self.with(server, asked.pg, |replica, cx| replica.handle_not_reinstated(cx, asked));
            }
        }
    }
}
