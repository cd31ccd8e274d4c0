//! The properties that a cluster can take. Pure.

use crate::step::TreePath;
use protocol::coordination::watch::{is_within, join};
use protocol::meta::PoolStatus;
use protocol::snapshot::Property;
use protocol::text::escape;
use std::cell::OnceCell;
use std::path::Path;

pub(super) struct Abilities {
    place: Vec<u8>,
    pools: Vec<String>,
    pub(super) default_pool: String,
    /// The path of the cluster's export, or else of the one that the import makes.
    export: OnceCell<Vec<u8>>,
}

impl Abilities {
    pub(super) fn new(place: &Path, pools: &[PoolStatus], export: Option<Vec<u8>>) -> Self {
        let default_pool =
            pools.iter().find(|pool| pool.default).map(|pool| pool.name.clone()).unwrap_or_default();
        let (place, pools) = (
            place.as_os_str().as_encoded_bytes().to_vec(),
            pools.iter().map(|pool| pool.name.clone()).collect(),
        );
        Self { place, pools, default_pool, export: export.map(OnceCell::from).unwrap_or_default() }
    }

    pub(super) fn has_several_pools(&self) -> bool {
        self.pools.len() > 1
    }

    /// Removes the properties that cannot be brought back, and returns why. A directory comes before its entries.
    pub(super) fn filter(&self, path: &TreePath, properties: &mut Vec<Property>) -> Vec<String> {
        let path = if path.0.is_empty() { self.place.clone() } else { join(&self.place, &path.to_bytes()) };
        properties.retain(|property| {
            *property != Property::Export
                || (path != b"/" && *self.export.get_or_init(|| path.clone()) == path)
        });
        let is_exported = self.export.get().is_some_and(|top| is_within(&path, top));
        let mut causes = Vec::new();
        properties.retain(|property| {
            let cause = match property {
                Property::Pool(name) if !self.pools.contains(name) => format!("the cluster has no pool '{}', so all of its files get the default one", escape(name)),
                Property::Znode { .. } | Property::ZnodeStat { .. } | Property::LongName(_) if !is_exported => {
                    "it is outside the cluster's export, so its znodes become plain files, without ACLs and counters".to_owned()
                }
                Property::Bucket(settings) if settings.clone().for_copy() != *settings => {
                    causes.push("the bucket comes without its policy, and with its lifecycle rules disabled; set them again through S3".to_owned());
                    return true;
                }
                _ => return true,
            };
            causes.push(cause);
            false
        });
        causes
    }
}
