//! Scheduled backups of the metadata: each machine with a metadata server makes and keeps its own.

use super::{Machine, known_settings};
use crate::admin::Admin;
use crate::{metadata_backup_command, runtime};
use anyhow::{Context as _, ensure};
use protocol::fleet::Request;
use protocol::settings::{BACKUP_DIR, BACKUP_INTERVAL, BACKUP_KEEP, retention_seconds};
use protocol::text::escape_path;
use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// After a failure, unless the interval is shorter.
const RETRY_DELAY: Duration = Duration::from_secs(60);
/// What a backup leaves free, beside room for two like the last: the servers on the same disk need it.
const LEFT_FREE_BYTES: u64 = 320 << 20;

/// The backups of one machine. Their names are `CLUSTER-MACHINE-TIME.bak`.
pub(super) struct Shelf {
    pub(super) dir: PathBuf,
    is_default: bool,
    prefix: String,
}

impl Shelf {
    pub(super) fn of(machine: &Machine) -> anyhow::Result<Self> {
        let setting = PathBuf::from(known_settings(&machine.dir).of(BACKUP_DIR));
        let server =
            machine.metadata.as_ref().context("only machines with a metadata server make backups")?;
        let cluster: String = machine.cluster_file()?.cluster.chars().take(8).collect();
        let is_default = setting.is_relative();
        let dir = if is_default { server.dir.with_file_name("backups") } else { setting };
        Ok(Self { dir, is_default, prefix: format!("{cluster}-{}-", machine.name) })
    }

    fn names(&self) -> impl Iterator<Item = String> {
        fs::read_dir(&self.dir)
            .into_iter()
            .flatten()
            .flatten()
            .filter_map(|entry| entry.file_name().into_string().ok())
    }

    /// Oldest first. Other files are never touched.
    pub(super) fn list(&self) -> Vec<(SystemTime, PathBuf)> {
        let parse = |name: String| {
            let time = name.strip_prefix(&self.prefix)?.strip_suffix(".bak")?.replace('.', ":");
            Some((humantime::parse_rfc3339(&time).ok()?, self.dir.join(name)))
        };
        let mut all: Vec<_> = self.names().filter_map(parse).collect();
        all.sort();
        all
    }

    fn path_for(&self, time: SystemTime) -> PathBuf {
        let time = humantime::format_rfc3339_seconds(time).to_string().replace(':', ".");
        self.dir.join(format!("{}{time}.bak", self.prefix))
    }

    /// One from the future, after the clock was set back, does not count.
    fn is_due(&self, now: SystemTime, interval: Duration) -> bool {
        !self.list().iter().any(|(time, _)| now.duration_since(*time).is_ok_and(|age| age < interval))
    }

    fn prepare(&self) -> anyhow::Result<()> {
        if self.is_default && !self.dir.exists() {
            fs::DirBuilder::new().mode(0o700).create(&self.dir)?;
        }
        ensure!(self.dir.is_dir(), "there is no such directory; make or mount it");
        ensure!(!crate::tree_command::path::is_on_mount(&self.dir), "it is on a zabfs mount");
        let partial = format!(".{}", self.prefix);
        for name in self.names().filter(|name| name.starts_with(&partial) && name.contains(".bak.partial-")) {
            fs::remove_file(self.dir.join(name))?;
        }
        let last = self.list().last().and_then(|(_, path)| path.metadata().ok()).map_or(0, |file| file.len());
        let space = rustix::fs::statvfs(&self.dir)?;
        let needed = 2 * last + if self.is_default { LEFT_FREE_BYTES } else { 0 };
        ensure!(
            space.f_bavail * space.f_frsize >= needed,
            "its disk is too full; lower {BACKUP_KEEP}, or set {BACKUP_DIR}"
        );
        Ok(())
    }

    /// Keeps `newest`, whatever the clock said of the others.
    fn prune(&self, keep: usize, newest: Option<&Path>) -> std::io::Result<()> {
        let mut all = self.list();
        all.sort_by_key(|(_, path)| Some(path.as_path()) == newest);
        all[..all.len().saturating_sub(keep.max(1))].iter().try_for_each(|(_, path)| fs::remove_file(path))
    }
}

pub(super) fn start(dir: &Path) {
    let dir = dir.to_owned();
    std::thread::spawn(move || {
        loop {
            let interval =
                retention_seconds(known_settings(&dir).of(BACKUP_INTERVAL)).map(Duration::from_secs);
            let machine = Machine::load(&dir).ok().flatten().filter(|machine| machine.metadata.is_some());
            if let Some((interval, machine)) = interval.zip(machine)
                && let Err(error) = back_up_if_due(&machine, interval)
            {
                // The leader serves two at once, and machines that joined together are due together.
                if !error.to_string().contains("backups are under way") {
                    tracing::error!("the scheduled backup has failed: {error:#}");
                    std::thread::sleep(RETRY_DELAY.min(interval));
                }
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    });
}

fn back_up_if_due(machine: &Machine, interval: Duration) -> anyhow::Result<()> {
    let (shelf, now) = (Shelf::of(machine)?, SystemTime::now());
    if !shelf.is_due(now, interval) {
        return Ok(());
    }
    let (keep, file) = (known_settings(&machine.dir).of(BACKUP_KEEP).parse()?, shelf.path_for(now));
    let prepared = shelf.prune(keep, None).map_err(Into::into).and_then(|()| shelf.prepare());
    prepared.with_context(|| format!("cannot use {}", escape_path(&shelf.dir)))?;
    metadata_backup_command::write(&machine.client(), &file, None)?;
    tracing::info!("the metadata is backed up in {}", escape_path(&file));
    shelf.prune(keep, Some(&file))?;
    runtime::block_on_local(async { Admin::new(&machine.client())?.fleet(Request::BackedUp).await.map(drop) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_keeps_the_newest_and_what_is_not_its_own() -> anyhow::Result<()> {
        let dir = tempfile::tempdir()?;
        let shelf = Shelf { dir: dir.path().to_owned(), is_default: false, prefix: "ab-node-".into() };
        let at = |seconds: u64| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        for name in ["ab-node-notes.bak", "ab-node-2-1970-01-01T00.00.01Z.bak"] {
            fs::write(dir.path().join(name), "")?;
        }
        [100, 200, 900, 1000].into_iter().try_for_each(|time| fs::write(shelf.path_for(at(time)), ""))?;
        assert_eq!([250, 300].map(|now| shelf.is_due(at(now), Duration::from_secs(100))), [false, true]);
        shelf.prune(2, Some(&shelf.path_for(at(200))))?;
        assert_eq!(shelf.list().into_iter().map(|(time, _)| time).collect::<Vec<_>>(), [at(200), at(1000)]);
        assert_eq!(shelf.names().count(), 4);
        Ok(())
    }
}
