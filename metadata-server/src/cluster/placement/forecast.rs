//! What becomes of the placement groups if some data servers leave. Pure.

use super::balance::{Targets, weights};
use super::crush_map::without_absent;
use crush::CrushMap;
use protocol::map::{ClusterMap, PgConfig};
use protocol::{DataServerId, PgId};
use std::collections::BTreeMap;

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Forecast {
    /// The bytes that each remaining server gains, less those that it hands on.
    pub growth: BTreeMap<DataServerId, i64>,
    /// Groups whose current copies are all on leaving servers that are down.
    pub stranded: u32,
}

impl Forecast {
    /// `sizes` has the bytes of one replica of each group.
    pub fn new(mut map: ClusterMap, sizes: &BTreeMap<PgId, u64>, leaving: &[DataServerId]) -> Self {
        let is_gone =
            |server| leaving.contains(&server) && map.data_servers.get(&server).is_none_or(|info| !info.up);
        let is_stranded = |config: &&PgConfig| match config.certain().next() {
            Some(_) => config.certain().all(|member| is_gone(member.server)),
            None => config.in_sync.iter().any(|member| is_gone(member.server)),
        };
        let mut forecast =
            Self { stranded: map.pgs.values().filter(is_stranded).count() as u32, ..Self::default() };
        map.data_servers
            .iter_mut()
            .filter(|(id, _)| leaving.contains(id))
            .for_each(|(_, info)| info.reweight = 0);
        let Ok(crush) = CrushMap::parse_text(&map.crush) else { return forecast };
        let (crush, weights) =
            (without_absent(&crush, &Vec::from_iter(map.data_servers.clone())), weights(&map));
        for (id, pool) in &map.pools {
            let mut targets = Targets::new(&map, &crush, (*id, pool), &weights);
            for (pg, config) in map.pgs.iter().filter(|(pg, _)| pg.pool == *id) {
                let bytes = sizes.get(pg).map_or(0, |bytes| bytes.cast_signed());
                for server in targets.with_known(pg.seed, &mut None).0 {
                    *forecast.growth.entry(server).or_default() += bytes;
                }
                for member in &config.in_sync {
                    *forecast.growth.entry(member.server).or_default() -= bytes;
                }
            }
        }
        forecast.growth.retain(|server, _| !leaving.contains(server));
        forecast
    }
}
