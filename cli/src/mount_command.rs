//! `zabfs mount`.

use crate::address::Seeds;
use crate::client_arguments::ClientArguments;
use crate::daemon;
use crate::metrics_flags::MetricsFlags;
use crate::mount_helper::Source;
use crate::mounts::hosts;
use crate::mounts::shutdown;
use crate::procedure::local_machine;
use crate::runtime::{self, Termination};
use crate::serve::background;
use anyhow::{Context as _, bail};
use clap::Args;
use fs_client::fuse::mount::is_privileged;
use fs_client::mount_flags::FlagChanges;
use fs_client::mount_options::{MountConfig, OptionList};
use fs_client::remount;
use protocol::settings::FUSEBLK;
use protocol::text::escape;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::ExitCode;
use std::time::Duration;
use tokio::sync::oneshot;

/// A new mount serves no request until its flags are set, so that `sync` covers the first write. Past this time it
/// serves anyway, in case the remount waits for a process that waits for the mount.
const FLAGS_HEAD_START: Duration = Duration::from_secs(2);

/// Mount a cluster; returns when the mount is ready and goes on in the background
#[derive(Debug, Args)]
pub(crate) struct MountCommand {
    #[command(flatten)]
    client: ClientArguments,
    /// Options, separated by commas: ro, timeout=SECONDS (calls fail with ETIMEDOUT instead of waiting),
    /// session_timeout=SECONDS, subtree=/PATH, read_ahead=KIB, cache=strict|full (full defers writes as a local disk does;
    /// default: see 'zabfs config get cache'), memory=MIB (limits the cache; default 256), nokernel_cache, write_through[=always], nowrite_through, noallow_other,
    /// allow_other, errors=remount-ro|continue (after a loss of deferred work; the default refuses changes until
    /// 'zabfs resume'), rescue_dir=/PATH (where that work is saved), fuseblk, nofuseblk (whether sync and umount wait;
    /// default: see 'zabfs config get fuseblk'), relatime (reads update access times), bg (mounts although the cluster does not
    /// answer, and calls wait; the default in fstab with _netdev or nofail), fg, metrics_listen=ADDRESS, network_threads=COUNT,
    /// private_names (the locks and queues in .zabfs belong to the mounted directory),
    /// exclusive[=NAME] (refused while another such mount has the directory), holder=TEXT (what that refusal calls this mount),
    /// async_dio (one thread's asynchronous calls run in parallel; io_uring must then be given offsets), noasync_dio,
    /// and the generic options of mount(8) such as nosuid, nodev, noexec and sync. With remount, changes the generic options of an existing mount
    #[arg(short = 'o', value_name = "OPTIONS")]
    options: Vec<String>,
    /// Ignore unknown options, with a warning
    #[arg(long, short)]
    sloppy: bool,
    /// Stay in the foreground until the mount is taken away, or SIGTERM, SIGINT or SIGHUP
    #[arg(long, short)]
    foreground: bool,
    /// Where the background process logs [default: /var/log/zabfs-mount-MOUNTPOINT.log, or in ~/.local/state for
    /// users other than root]
    #[arg(long, value_name = "FILE")]
    log_file: Option<PathBuf>,
    /// Further metadata servers to try, and the directory to mount, as for 'mount -t zabfs'
    #[arg(long, value_name = "HOST:/PATH")]
    source: Option<Source>,
    /// The directory to mount, as with '-o subtree='; its path may have commas
    #[arg(long, value_name = "PATH", conflicts_with = "source")]
    subtree: Option<String>,
    #[command(flatten)]
    metrics: MetricsFlags,
    /// Where to mount: a directory
    mountpoint: PathBuf,
}

impl MountCommand {
    /// Runs it.
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let options = OptionList::new(self.options.iter().map(String::as_str), self.sloppy);
        if options.is_remount() {
            print_warnings(&remount::remount(&self.mountpoint, &options)?);
            return Ok(ExitCode::SUCCESS);
        }
        let mut client = self.client.resolve(&["client", "admin"])?;
        let (listed, named) =
            (client.metadata.clone(), self.source.as_ref().map(|source| source.servers.clone()));
        if let Some(source) = &self.source {
            let seeds = Seeds::resolve(&source.servers);
            if !daemon::is_child() {
                print_warnings(&seeds.warnings());
            }
            client.metadata.retain(|address| !seeds.addresses.contains(address));
            client.metadata.extend(seeds.addresses);
        }
        let mountpoint = std::path::absolute(&self.mountpoint)
            .with_context(|| format!("cannot resolve the mountpoint {}", self.mountpoint.display()))?;
        let mut config = MountConfig::new(client.metadata, client.identity, mountpoint.clone());
        config.options.allow_other = is_privileged();
        let dir = self.client.directory();
        if let Some(source) = self.source {
            (config.options.source, config.subtree) = (source.text, source.path);
        } else if let Some(dir) = &dir {
            // By which mount(8) knows that a line of fstab is mounted.
            config.options.source = std::path::absolute(dir)?.display().to_string();
        }
        let remainder = options.for_mount(&mut config)?;
        if let Some(path) = self.subtree {
            anyhow::ensure!(path.starts_with('/'), "--subtree needs an absolute path in the cluster");
            config.subtree = path;
        }
        if !daemon::is_child() {
            print_warnings(&remainder.warnings);
        }
        let log_file = self.log_file.unwrap_or_else(|| default_log_file(&log_directory(), &mountpoint));
        (config.resolver, config.user_flags) = (client.resolver, remainder.flags);
        if let Some(dir) = dir.as_ref().filter(|_| self.foreground || daemon::is_child()) {
            background::start_for_client(dir);
        }
        crate::network_flags::apply_mount_option(remainder.network_threads.as_deref())?;
        if let Some(named) = named.filter(|_| !daemon::is_child()) {
            runtime::block_on_local(hosts::check(dir.as_deref(), &config.identity, &listed, &named))?;
        }
        let has = |wanted: &str| {
            self.options.iter().flat_map(|list| list.split(',')).any(|option| option == wanted)
        };
        let is_by_mount = std::env::var_os(shutdown::BY_MOUNT).is_some();
        if (has("bg") || (is_by_mount && (has("_netdev") || has("nofail")))) && !has("fg") {
            config.early = Some(dir.as_deref().is_some_and(|dir| {
                local_machine(dir).is_ok_and(|machine| machine.settings().of(FUSEBLK) == "on")
            }));
        }
        let metrics = self.metrics.or_option(remainder.metrics_listen.as_deref())?;
        if self.foreground || daemon::is_child() {
            metrics.serve()?;
        }
        // mount(8) records that option itself, with others that this process is not told.
        let is_marked = is_by_mount && has("_netdev");
        let mark = move || {
            if !is_marked {
                shutdown::mark(&mountpoint);
            }
        };
        if self.foreground {
            return serve(config, || {
                mark();
                Ok(())
            });
        }
        let launcher = if daemon::is_child() { Vec::new() } else { shutdown::own_unit() };
        match daemon::start(&launcher)? {
            daemon::Process::Parent(exit) => Ok(exit),
            daemon::Process::Child(child) => serve(config, move || {
                mark();
                child.ready(&log_file)
            }),
        }
    }
}

pub(crate) fn print_warnings(warnings: &[String]) {
    warnings.iter().for_each(|warning| eprintln!("zabfs: warning: {}", escape(warning)));
}

/// Mounts, calls `is_ready`, and serves until an unmount or a signal.
pub(crate) fn serve(
    config: MountConfig,
    is_ready: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<ExitCode> {
    // Before the mount starts its threads, which inherit it.
    if let Err(error) = fs_client::fuse::mount::set_io_flusher() {
        tracing::debug!(%error, "not marked as a process that writes file systems back");
    }
    let mountpoint = config.mountpoint.clone();
    let flags = config.user_flags;
    let marked = mountpoint.clone();
    shutdown::prepare(&marked);
    let served = runtime::block_on_local(async {
        // Before mount(2): a signal's default action would leave a dead mount.
        let mut termination = Termination::catch();
        let (ready, became_ready) = oneshot::channel();
        let (stop, stopped) = oneshot::channel::<()>();
        let ending = async { drop(stopped.await) };
        let mut running = pin!(fs_client::mount::run(config, ready, ending));
        tokio::select! {
            biased;
            ended = &mut running => return Ok(ended?),
            Ok(()) = became_ready => {}
            () = termination.received() => bail!("stopped by a signal before the mount was ready"),
        }
        let flags_set = tokio::select! {
            set = set_flags(mountpoint, flags) => set,
            ended = async { tokio::time::sleep(FLAGS_HEAD_START).await; running.as_mut().await } => return Ok(ended?),
        };
        if flags_set.is_ok() {
            if let Err(error) = is_ready() {
                tracing::warn!("nobody learned that the mount is ready: {error:#}");
            }
            tokio::select! {
                ended = &mut running => return Ok(ended?),
                () = termination.received() => {}
            }
        }
        drop(stop);
        running.await?;
        flags_set
    });
    shutdown::unmark(&marked);
    served.map(|()| ExitCode::SUCCESS)
}

/// Sets the flags that a [`MountConfig`] cannot carry on the new mount.
async fn set_flags(mountpoint: PathBuf, flags: FlagChanges) -> anyhow::Result<()> {
    if flags != FlagChanges::default() && is_privileged() {
        tokio::task::spawn_blocking(move || remount::set_flags(&mountpoint, flags)).await??;
    }
    Ok(())
}

/// `/var/log`, or an ordinary user's XDG state directory.
fn log_directory() -> PathBuf {
    let state = std::env::var_os("XDG_STATE_HOME").map(PathBuf::from).filter(|path| path.is_absolute());
    let state = state.or_else(|| Some(std::env::home_dir()?.join(".local/state")));
    let state =
        state.filter(|dir| !rustix::process::geteuid().is_root() && std::fs::create_dir_all(dir).is_ok());
    state.unwrap_or_else(|| "/var/log".into())
}

fn default_log_file(directory: &Path, mountpoint: &Path) -> PathBuf {
    let name = mountpoint.to_string_lossy().trim_matches('/').replace('/', "-");
    directory.join(format!("zabfs-mount-{name}.log"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_mountpoint_has_a_log_of_its_own() {
        assert_eq!(
            default_log_file(Path::new("/var/log"), Path::new("/mnt/a b/c")),
            Path::new("/var/log/zabfs-mount-mnt-a b-c.log")
        );
    }
}
