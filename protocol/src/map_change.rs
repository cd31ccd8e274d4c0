//! A change of the cluster map whose size does not grow with the cluster.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::map::{ClusterMap, DataServerInfo, MapDelta, MapGap};
use crate::{DataServerId, MapEpoch, SessionId};

/// The entries of a table that changed; `None` for those that are gone.
type Differences<K, V> = Vec<(K, Option<V>)>;

/// A [`MapDelta`] with the differences of the data servers and of the blocked sessions, instead of both tables.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MapChange {
    rest: MapDelta,
    data_servers: Differences<DataServerId, DataServerInfo>,
    blocked: Differences<SessionId, MapEpoch>,
}

/// A [`MapChange`] that is encoded once for all who are sent it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Encoded(Bytes);

impl MapChange {
    /// What `delta` does to `map`.
    pub fn new(map: &ClusterMap, delta: &MapDelta) -> Self {
        let mut rest = delta.clone();
        let data_servers = differences(&map.data_servers, rest.data_servers.take());
        let blocked = differences(&map.blocked, rest.blocked.take());
        Self { rest, data_servers, blocked }
    }

    /// The same without the blocked sessions, which only data servers need.
    #[must_use]
    pub fn without_blocked(self) -> Self {
        Self { blocked: Vec::new(), ..self }
    }

    /// For a [`Notice`](crate::call::Notice).
    pub fn encode(&self) -> Encoded {
        Encoded(postcard::to_vec(self).expect("a map is made of types that always encode").into())
    }
}

impl Encoded {
    /// The change as a delta of `map`, to be [applied](ClusterMap::apply) to it.
    ///
    /// # Errors
    /// It does not decode: the whole map is needed.
    pub fn to_delta(&self, map: &ClusterMap) -> Result<MapDelta, MapGap> {
        let gap = |_| MapGap { have: map.epoch, from: MapEpoch(0) };
        let MapChange { rest, data_servers, blocked } = postcard::from_bytes(&self.0).map_err(gap)?;
        Ok(MapDelta {
            data_servers: patched(&map.data_servers, data_servers),
            blocked: patched(&map.blocked, blocked),
            ..rest
        })
    }
}

fn differences<K: Ord + Copy, V: PartialEq>(
    old: &BTreeMap<K, V>,
    new: Option<BTreeMap<K, V>>,
) -> Differences<K, V> {
    let Some(new) = new else { return Vec::new() };
    let mut found: Vec<_> = old.keys().filter(|key| !new.contains_key(key)).map(|key| (*key, None)).collect();
    let changed = new.into_iter().filter(|(key, value)| old.get(key) != Some(value));
    found.extend(changed.map(|(key, value)| (key, Some(value))));
    found
}

fn patched<K: Ord + Clone, V: Clone>(
    old: &BTreeMap<K, V>,
    differences: Differences<K, V>,
) -> Option<BTreeMap<K, V>> {
    let mut new = (!differences.is_empty()).then(|| old.clone())?;
    for (key, value) in differences {
        match value {
            Some(value) => new.insert(key, value),
            None => new.remove(&key),
        };
    }
    Some(new)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::StoreUuid;

    #[test]
    fn a_change_of_a_thousand_servers_carries_the_differences_only() {
        let info = |up| DataServerInfo {
            address: ([10, 0, 0, 1], 7100).into(),
            host: "host".into(),
            up,
            session: SessionId(1),
            store: StoreUuid(2),
            incarnation: 3,
            crush_weight: 4,
            reweight: 5,
            failure: None,
        };
        let data_servers = (0..1000).map(|id| (DataServerId(id), info(true))).collect();
        let blocked = (0..1000).map(|id| (SessionId(id), MapEpoch(id))).collect();
        let map = ClusterMap { epoch: MapEpoch(7), data_servers, blocked, ..ClusterMap::default() };
        let (mut servers, mut blocked) = (map.data_servers.clone(), map.blocked.clone());
        servers.insert(DataServerId(5), info(false));
        servers.remove(&DataServerId(6));
        blocked.insert(SessionId(2000), MapEpoch(8));
        blocked.pop_first();
        let delta = MapDelta {
            from: MapEpoch(7),
            to: MapEpoch(8),
            data_servers: Some(servers),
            pools: None,
            crush: None,
            pgs: Vec::new(),
            blocked: Some(blocked),
            removed_pools: None,
            overrides: Vec::new(),
        };
        let encoded = MapChange::new(&map, &delta).encode();
        assert!(encoded.0.len() < 64, "{} bytes", encoded.0.len());
        assert_eq!(encoded.to_delta(&map), Ok(delta));
        assert!(Encoded(encoded.0.slice(..9)).to_delta(&map).is_err());
    }
}
