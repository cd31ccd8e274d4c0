//! `/zookeeper`, which every server makes up.
//!
//! Its children are `config` and `quota`. Clients store quotas below the second, so `zookeeper/quota` is a real directory
//! while there is one.

use protocol::znode::Stat;

pub(super) const PATH: &str = "/zookeeper";
pub(super) const CONFIG_PATH: &str = "/zookeeper/config";
pub(super) const QUOTA_PATH: &str = "/zookeeper/quota";
pub(super) const QUOTA_NAME: &str = "quota";

/// Whether `path` exists without having been created, and cannot be changed.
pub(super) fn is_builtin(path: &str) -> bool {
    matches!(path, PATH | CONFIG_PATH | QUOTA_PATH)
}

/// The znode whose usage `path` reports, if it is the statistics of a quota.
pub(super) fn measured_by(path: &str) -> Option<&str> {
    path.strip_prefix(QUOTA_PATH)?.strip_suffix("/zookeeper_stats").filter(|path| path.starts_with('/'))
}

/// Adds `/zookeeper` to the stat of `/`. As in ZooKeeper, it is a child that takes no sequence number.
pub(super) fn count_in(top: &mut Stat, is_real: bool) {
    top.num_children = top.num_children.saturating_add(i32::from(!is_real));
    top.cversion = top.cversion.wrapping_sub(1);
}
