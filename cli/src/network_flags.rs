//! Flags of every command that say how the process uses the network.

use anyhow::anyhow;
use clap::Args;
use protocol::text::escape;
use protocol::transport::{NETWORK_THREADS_MAX, set_network_threads};
use protocol::version;

#[derive(Debug, Args)]
pub(crate) struct NetworkFlags {
    /// Threads over which connections with bulk data are spread; 0 keeps them on the main thread [default: the number of
    /// cores less 2, at most 8]
    #[arg(long, global = true, env = "ZABFS_NETWORK_THREADS", value_name = "COUNT", value_parser = thread_count)]
    #[arg(hide_short_help = true)]
    network_threads: Option<usize>,
    /// Announce no newer protocol version than this, as the release before would
    #[arg(long, global = true, env = "ZABFS_MAX_PROTOCOL", value_name = "VERSION", hide_short_help = true)]
    max_protocol: Option<u16>,
}

impl NetworkFlags {
    /// Before any endpoint is bound.
    pub(crate) fn apply(&self) -> anyhow::Result<()> {
        self.network_threads.into_iter().for_each(set_network_threads);
        self.max_protocol
            .map_or(Ok(()), version::cap)
            .map_err(|why| anyhow!("--max-protocol is wrong: {why}"))
    }
}

/// Applies the mount option `network_threads`, which overrides the flag.
pub(crate) fn apply_mount_option(count: Option<&str>) -> anyhow::Result<()> {
    let count = count.map(thread_count).transpose();
    let count = count.map_err(|why| anyhow!("the mount option 'network_threads' is wrong: {why}"))?;
    count.into_iter().for_each(set_network_threads);
    Ok(())
}

fn thread_count(text: &str) -> Result<usize, String> {
    let count = text.trim().parse().ok().filter(|count| *count <= NETWORK_THREADS_MAX);
    count.ok_or_else(|| format!("'{}' is no number from 0 to {NETWORK_THREADS_MAX}", escape(text)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_thread_count_is_refused_with_its_range() {
        assert_eq!(thread_count(" 4"), Ok(4));
        for wrong in ["", "-1", "65", "many"] {
            assert!(thread_count(wrong).unwrap_err().ends_with("is no number from 0 to 64"));
        }
    }
}
