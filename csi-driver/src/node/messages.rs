//! The parts of CSI 1's messages that the driver uses, and those of kubelet's plugin registration.
//!
//! Field numbers are those of the specifications. A decoder skips the fields that are missing here.

use prost::Message;
use std::collections::BTreeMap;

pub(super) mod access_mode {
    pub(in crate::node) const KNOWN: std::ops::RangeInclusive<i32> = 1..=7;
    pub(in crate::node) const READER_ONLY: [i32; 2] = [2, 3];
    pub(in crate::node) const SINGLE_NODE: [i32; 4] = [1, 2, SINGLE_POD, 7];
    /// SINGLE_NODE_SINGLE_WRITER, for ReadWriteOncePod.
    pub(in crate::node) const SINGLE_POD: i32 = 6;
}

pub(super) mod capability {
    pub(in crate::node) const STAGE_UNSTAGE_VOLUME: i32 = 1;
    pub(in crate::node) const GET_VOLUME_STATS: i32 = 2;
    pub(in crate::node) const VOLUME_CONDITION: i32 = 4;
    pub(in crate::node) const SINGLE_NODE_MULTI_WRITER: i32 = 5;
}

pub(super) mod unit {
    pub(in crate::node) const BYTES: i32 = 1;
    pub(in crate::node) const INODES: i32 = 2;
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct PluginInfo {
    #[prost(string, tag = "1")]
    pub(super) name: String,
    #[prost(string, tag = "2")]
    pub(super) vendor_version: String,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct NodeInfo {
    #[prost(string, tag = "1")]
    pub(super) node_id: String,
    #[prost(int64, tag = "2")]
    pub(super) max_volumes_per_node: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct NodeCapabilities {
    #[prost(message, repeated, tag = "1")]
    pub(super) capabilities: Vec<NodeCapability>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct NodeCapability {
    #[prost(message, optional, tag = "1")]
    pub(super) rpc: Option<Code>,
}

/// A message whose one field is an enum.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Code {
    #[prost(int32, tag = "1")]
    pub(super) value: i32,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct VolumeCapability {
    #[prost(message, optional, tag = "1")]
    pub(super) block: Option<()>,
    #[prost(message, optional, tag = "2")]
    pub(super) mount: Option<MountVolume>,
    #[prost(message, optional, tag = "3")]
    pub(super) access_mode: Option<Code>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct MountVolume {
    #[prost(string, tag = "1")]
    pub(super) fs_type: String,
    #[prost(string, repeated, tag = "2")]
    pub(super) mount_flags: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Stage {
    #[prost(string, tag = "1")]
    pub(super) volume_id: String,
    #[prost(string, tag = "3")]
    pub(super) staging_target_path: String,
    #[prost(message, optional, tag = "4")]
    pub(super) volume_capability: Option<VolumeCapability>,
    #[prost(btree_map = "string, string", tag = "5")]
    pub(super) secrets: BTreeMap<String, String>,
    #[prost(btree_map = "string, string", tag = "6")]
    pub(super) volume_context: BTreeMap<String, String>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Publish {
    #[prost(string, tag = "1")]
    pub(super) volume_id: String,
    #[prost(string, tag = "3")]
    pub(super) staging_target_path: String,
    #[prost(string, tag = "4")]
    pub(super) target_path: String,
    #[prost(message, optional, tag = "5")]
    pub(super) volume_capability: Option<VolumeCapability>,
    #[prost(bool, tag = "6")]
    pub(super) readonly: bool,
    #[prost(btree_map = "string, string", tag = "8")]
    pub(super) volume_context: BTreeMap<String, String>,
}

/// The request of NodeUnstageVolume, NodeUnpublishVolume and NodeGetVolumeStats.
#[derive(Clone, PartialEq, Message)]
pub(super) struct VolumeAt {
    #[prost(string, tag = "1")]
    pub(super) volume_id: String,
    #[prost(string, tag = "2")]
    pub(super) path: String,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct VolumeStats {
    #[prost(message, repeated, tag = "1")]
    pub(super) usage: Vec<VolumeUsage>,
    #[prost(message, optional, tag = "2")]
    pub(super) volume_condition: Option<VolumeCondition>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct VolumeUsage {
    #[prost(int64, tag = "1")]
    pub(super) available: i64,
    #[prost(int64, tag = "2")]
    pub(super) total: i64,
    #[prost(int64, tag = "3")]
    pub(super) used: i64,
    #[prost(int32, tag = "4")]
    pub(super) unit: i32,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct VolumeCondition {
    #[prost(bool, tag = "1")]
    pub(super) abnormal: bool,
    #[prost(string, tag = "2")]
    pub(super) message: String,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct Registration {
    #[prost(string, tag = "1")]
    pub(super) kind: String,
    #[prost(string, tag = "2")]
    pub(super) name: String,
    #[prost(string, tag = "3")]
    pub(super) endpoint: String,
    #[prost(string, repeated, tag = "4")]
    pub(super) supported_versions: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct RegistrationStatus {
    #[prost(bool, tag = "1")]
    pub(super) plugin_registered: bool,
    #[prost(string, tag = "2")]
    pub(super) error: String,
}
