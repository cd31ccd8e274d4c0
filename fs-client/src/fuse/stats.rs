//! Counts the requests that a mount has completed. No I/O and no clock.

use super::abi::opcode;
use super::reply::Reply;
use protocol::metrics::Operations;
use protocol::monitor::Load;
use protocol::{Errno, InodeId};
use std::collections::BTreeMap;
use std::time::Duration;

/// Most nodes whose load is counted between two reports. A busy one is almost certainly among the first so many.
const NODES_MAX: usize = 1024;

/// Requests for `.zabfs` are left out: many of them wait by design, and monitoring should not measure itself.
#[derive(Debug, Default)]
pub(crate) struct RequestStats {
    pub(crate) operations: Operations,
    pub(crate) errors: BTreeMap<Errno, u64>,
    /// Since the last report.
    pub(crate) nodes: BTreeMap<u64, Load>,
}

impl RequestStats {
    pub(super) fn record(
        &mut self,
        (name, opcode): (&'static str, u32),
        node: u64,
        latency: Duration,
        reply: &Reply,
    ) {
        if node >= InodeId::LOCAL_BASE {
            return;
        }
        let mut load = Load { requests: 1, ..Load::default() };
        match (opcode, reply) {
            (opcode::READ, Reply::Data(data)) => load.read_bytes = data.len() as u64,
            (opcode::READ, Reply::DataParts(parts)) => {
                load.read_bytes = parts.iter().map(|part| part.len() as u64).sum();
            }
            (_, Reply::Written(bytes)) => load.written_bytes = (*bytes).into(),
            _ => {}
        }
        self.operations.record(name, latency, load.read_bytes + load.written_bytes);
        if let Some(known) = self.nodes.get_mut(&node) {
            known.merge(load);
        } else if self.nodes.len() < NODES_MAX {
            self.nodes.insert(node, load);
        }
    }

    pub(super) fn record_error(&mut self, node: u64, errno: Errno) {
        if node < InodeId::LOCAL_BASE {
            *self.errors.entry(errno).or_default() += 1;
        }
    }
}
