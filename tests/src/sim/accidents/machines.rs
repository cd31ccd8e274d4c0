//! What an operator does to whole machines: takes images, puts them back, and restores backups.

use std::collections::BTreeMap;
use std::sync::Arc;

use metadata_server::backup::succession::Succession;
use metadata_server::state::key;
use metadata_server::state::record::encode;
use protocol::history::Mark;
use zab::{DataUuid, Membership, PeerId, Record, SnapshotRef, Zxid};

use crate::sim::actor::Actor;
use crate::sim::contents::ChunkServer;
use crate::sim::disk::SimDisk;
use crate::sim::server::Image;
use crate::sim::world::{DATA_SERVERS, Happening, World};
use crate::simulation::invariants::Checker;

/// Whatever was under way has arrived after so long.
const OFF_MS: u64 = 3_000;

/// All disks at one moment.
pub(super) struct Images {
    metadata: BTreeMap<PeerId, (SimDisk, BTreeMap<u64, Image>, Record)>,
    stores: BTreeMap<u32, data_server::store::SimDisk>,
}

pub(super) fn stores(world: &World) -> impl Iterator<Item = (u32, &ChunkServer)> {
    world.actors.iter().filter_map(|(id, actor)| match actor {
        Actor::Chunks(server) => Some((id - DATA_SERVERS, &**server)),
        _ => None,
    })
}

impl Images {
    pub(super) fn take(world: &World) -> Self {
        let servers = world.servers.iter();
        Self {
            metadata: servers
                .map(|(id, one)| (*id, (one.disk.copy(), one.images.clone(), one.fresh.clone())))
                .collect(),
            stores: stores(world).map(|(id, server)| (id, server.image())).collect(),
        }
    }

    /// Rolls back all metadata servers, and these stores.
    pub(super) fn put_back(&self, world: &mut World, stores: &[u32]) -> Result<(), String> {
        switch_off(world)?;
        for (id, (disk, images, fresh)) in &self.metadata {
            let server = world.server(*id);
            (server.disk, server.images, server.fresh) = (disk.copy(), images.clone(), fresh.clone());
        }
        self.put_back_stores(world, stores)
    }

    pub(super) fn put_back_stores(&self, world: &mut World, stores: &[u32]) -> Result<(), String> {
        stores.iter().try_for_each(|id| stop_store(world, *id, self.stores.get(id)))
    }
}

pub(super) fn stop_store(
    world: &mut World,
    id: u32,
    image: Option<&data_server::store::SimDisk>,
) -> Result<(), String> {
    world.with_data_server(id, "is switched off", |server, stage| {
        server.switch_off(image, stage);
        Ok(())
    })
}

/// Ends every server. What comes next may be another history, so the checks of one history start over.
pub(super) fn switch_off(world: &mut World) -> Result<(), String> {
    world.ids().into_iter().for_each(|id| world.kill(id));
    (1..=world.shape.data_servers).try_for_each(|id| stop_store(world, id, None))?;
    world.reboot_clients()?;
    world.run_until(world.time + OFF_MS)?;
    (world.checker, world.base) = (Checker::new(), Zxid::new(u64::MAX, 0));
    (world.oracle, world.leaders) = Default::default();
    Ok(())
}

/// Starts all metadata servers and these stores, in any order.
pub(super) fn switch_on(world: &mut World, stores: impl IntoIterator<Item = u32>) -> Result<(), String> {
    for server in world.ids() {
        let after = world.rng.below(1_000);
        world.schedule_in(after, Happening::Restart { server });
    }
    for id in stores {
        world.with_data_server(id, "is switched on", |server, stage| {
            server.switch_on(stage.time + stage.rng.between(200, 3_000));
            Ok(())
        })?;
    }
    world.run_until(world.time + 1_000)
}

/// The leader's state.
pub(super) fn back_up(world: &World) -> Result<Image, String> {
    let leader =
        world.leader().and_then(|id| world.servers[&id].running.as_ref()).ok_or("there is no leader")?;
    let mut rows = BTreeMap::from_iter(leader.core.rows().map_err(|error| error.to_string())?);
    rows.insert(key::system("progress"), encode(&leader.core.machine().progress()));
    Ok(Image(Arc::new(rows)))
}

/// Gives all metadata servers new directories. The clock may stand at the time of the backup, so that only the marks make
/// the numbers new.
pub(super) fn restore(world: &mut World, backup: &Image) -> Result<(), String> {
    let succession = Succession {
        seen: stores(world).map(|(_, server)| server.mark()).fold(Mark::default(), Mark::max),
        reprieve_s: world.rng.pick(&[0, 30]),
        ..Succession::default()
    };
    switch_off(world)?;
    let clocks = [backup.progress().time, world.servers[&PeerId(1)].moment(world.time).now.wall];
    let rows = succession.restore_rows((*backup.0).clone(), world.rng.pick(&clocks));
    let image = Image(Arc::new(rows.map_err(|error| error.to_string())?));
    let (zxid, state) = (image.zxid(), world.rng.next());
    let uuid = |id: PeerId| DataUuid(u128::from(state) << 32 | u128::from(id.0));
    let membership = Membership {
        version: zxid.epoch,
        ..Membership::bound(world.ids().into_iter().map(|id| (id, uuid(id))))
    };
    for (id, server) in &mut world.servers {
        server.fresh = Record {
            accepted_epoch: zxid.epoch,
            current_epoch: zxid.epoch,
            snapshot: Some(SnapshotRef { id: state, zxid }),
            log_start: zxid,
            ..Record::fresh(uuid(*id), membership.clone())
        };
        (server.disk, server.images) = (SimDisk::default(), [(state, image.clone())].into());
    }
    Ok(())
}
