//! Shows the cluster map to the replicas.
//!
//! A change of some groups goes to those at once. The others only need its epoch, and get that with their next request or at
//! the next tick. Otherwise a change of every group, one after the other, would cost the square of their number.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Instant;

use protocol::PgId;
use protocol::map::{ClusterMap, MapDelta};

use super::{Driver, fences_of, stripes, view_of};
use crate::pg::GroupView;

impl Driver {
    /// A new map: replicas of every group that this server is in, or holds, see it. An older one than that at
    /// hand is ignored: what was learned is never unlearned.
    pub(crate) fn adopt_map(self: &Rc<Self>, map: ClusterMap) {
        if map.epoch < self.map_epoch() {
            return;
        }
        let before = self.map.borrow().as_ref().map(|known| known.generation.number);
        if before.is_some_and(|known| known < map.generation.number) {
            tracing::warn!(
                "the metadata was restored from a backup (generation {} now): groups serve again when all their members \
                 are back",
                map.generation.number
            );
        }
        self.fences.replace(fences_of(&map));
        let changed = map.pgs.keys().copied().collect();
        *self.map.borrow_mut() = Some(map);
        stripes::update_layouts(self);
        self.show_map(changed);
    }

    /// Applies a change in place: its cost must not grow with the cluster. `false` if the whole map is needed.
    pub(super) fn adopt_delta(self: &Rc<Self>, delta: MapDelta) -> bool {
        let (changed, has_fences): (Vec<_>, _) =
            (delta.pgs.iter().map(|(pg, _)| *pg).collect(), delta.blocked.is_some());
        let mut own = delta
            .pgs
            .iter()
            .map(|(_, config)| config)
            .filter(|config| config.member(self.me.server).is_some());
        let changes_layouts = delta.data_servers.is_some() || delta.pools.is_some() || delta.crush.is_some();
        let concerns_all = has_fences
            || delta.data_servers.is_some()
            || delta.pools.is_some()
            || delta.removed_pools.is_some()
            || own.any(|config| !self.peers.keeps_links_for(config));
        {
            let mut map = self.map.borrow_mut();
            let Some(map) = map.as_mut() else { return false };
            if map.apply(delta).is_err() {
                return false;
            }
            if has_fences {
                self.fences.replace(fences_of(map));
            }
        }
        if changes_layouts {
            stripes::update_layouts(self);
        }
        if concerns_all {
            self.show_map(changed);
        } else {
            self.owes_map.set(true);
            changed.into_iter().for_each(|pg| self.show_group(pg));
            self.epoch.send_replace(self.map_epoch());
        }
        true
    }

    /// Shows the map to one group, if this server is in it or holds it.
    pub(super) fn show_group(self: &Rc<Self>, pg: PgId) {
        let view = self.map.borrow().as_ref().and_then(|map| view_of(map, pg, &self.fences.borrow()));
        let Some(view) = view else { return };
        if view.config.member(self.me.server).is_some() {
            self.ensure(pg);
        }
        self.step(pg, |replica, cx| replica.handle_view(cx, view));
    }

    /// Shows the map to every replica, and makes replicas for those of the `changed` groups that this server has joined.
    pub(super) fn show_map(self: &Rc<Self>, changed: Vec<PgId>) {
        let began = Instant::now();
        self.owes_map.set(false);
        let (views, orphans) = {
            let (map, fences) = (self.map.borrow(), self.fences.borrow());
            let Some(map) = map.as_ref() else { return };
            let member = |pg: &PgId| map.pgs.get(pg).is_some_and(|c| c.member(self.me.server).is_some());
            let mut concerned: BTreeSet<PgId> = changed.into_iter().filter(member).collect();
            concerned.extend(self.groups.borrow().keys());
            let views: Vec<(PgId, GroupView)> =
                concerned.into_iter().filter_map(|pg| Some((pg, view_of(map, pg, &fences)?))).collect();
            self.peers.adopt_groups(map, views.iter().map(|(_, view)| &view.config), self);
            let removed = |pg: &PgId| map.removed_pools.contains(&pg.pool);
            (views, self.groups.borrow().keys().copied().filter(removed).collect::<Vec<_>>())
        };
        for pg in orphans {
            self.step(pg, |replica, cx| replica.handle_pool_removed(cx));
        }
        for (pg, view) in views {
            self.ensure(pg);
            self.step(pg, |replica, cx| replica.handle_view(cx, view));
        }
        self.epoch.send_replace(self.map_epoch());
        self.longest_turn.borrow_mut().note(began);
    }
}
