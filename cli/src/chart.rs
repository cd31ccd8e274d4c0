//! Advice in the server pods of the Helm chart, where the commands for machines do not work (`docs/operate/CHART.md`).

pub(crate) const SERVER_DOWN: &str = "Run 'kubectl describe' and 'kubectl logs' on its pod, whose number is the server's minus 1. \
    For a dead disk, see \"Replacing a disk\" in CHART.md.";
pub(crate) const DATA_MISSING: &str = "Run 'kubectl describe' and 'kubectl logs' on its pod, whose number is the server's minus 1. \
    Keep its claim while data is lost.";
pub(crate) const NO_QUORUM: &str = "Start a majority of the server pods. If their disks are lost, see \"Restoring the metadata\" in CHART.md.";
pub(crate) const OUTDATED: &str = "Those commands do not work in pods: see \"Lost claims\" in CHART.md. If the cluster is new on \
    purpose, delete the pods and claims of the old one's volumes.";
pub(crate) const DEGRADED: &str = "Start the server pods that are down; 'kubectl get pods' lists them.";

/// Whether this runs in such a pod. The chart sets the variable.
pub(crate) fn is_pod() -> bool {
    std::env::var_os("ZABFS_SERVER_POD").is_some()
}

/// The advice that works here.
pub(crate) fn advice<'a>(on_a_machine: &'a str, in_a_pod: &'a str) -> &'a str {
    if is_pod() { in_a_pod } else { on_a_machine }
}
