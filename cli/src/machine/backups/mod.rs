//! Scheduled backups of the metadata: each machine with a metadata server makes and keeps its own.

mod retention;

use super::{Machine, known_settings};
use crate::admin::Admin;
use crate::{metadata_backup_command, runtime};
use anyhow::{Context as _, ensure};
use metadata_server::backup::BackupError;
use metadata_server::backup::format::{BackupReader, verify};
use protocol::fleet::Request;
use protocol::settings::{BACKUP_DIR, BACKUP_INTERVAL, BACKUP_KEEP, retention_seconds};
use protocol::text::escape_path;
use retention::{Disk, Kept, Retention};
use std::fs;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, SystemTime};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// After a failure, unless the interval is shorter.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// The backups of one machine. Their names are `CLUSTER-MACHINE-TIME.bak`.
pub(super) struct Shelf {
    pub(super) dir: PathBuf,
    is_default: bool,
    prefix: String,
    /// The directories of this machine's servers.
    servers: Vec<PathBuf>,
    /// Reads a whole backup.
    verify: fn(&Path) -> Result<(), BackupError>,
}

impl Shelf {
    pub(super) fn of(machine: &Machine) -> anyhow::Result<Self> {
        Self::at(machine, known_settings(&machine.dir).of(BACKUP_DIR).into())
    }

    /// A relative `setting` means the default directory.
    fn at(machine: &Machine, setting: PathBuf) -> anyhow::Result<Self> {
        let server =
            machine.metadata.as_ref().context("only machines with a metadata server make backups")?;
        let cluster: String = machine.cluster_file()?.cluster.chars().take(8).collect();
        let is_default = setting.is_relative();
        let dir = if is_default { server.dir.with_file_name("backups") } else { setting };
        Ok(Self {
            dir,
            is_default,
            prefix: format!("{cluster}-{}-", machine.name),
            servers: super::server_dirs(&machine.dir),
            verify: |path| verify(path).map(drop),
        })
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
        Ok(())
    }

    fn disk(&self) -> std::io::Result<Disk> {
        let (space, device) = (rustix::fs::statvfs(&self.dir)?, self.dir.metadata()?.dev());
        let is_there = |server: &PathBuf| server.metadata().is_ok_and(|dir| dir.dev() == device);
        Ok(Disk {
            bytes: space.f_blocks * space.f_frsize,
            free: space.f_bavail * space.f_frsize,
            is_shared: self.is_default || self.servers.iter().any(is_there),
        })
    }

    /// Newest first. Those from the future, after the clock was set back, count as the oldest.
    fn kept(&self, now: SystemTime) -> Vec<(Kept, PathBuf)> {
        let kept = |(time, path): (SystemTime, PathBuf)| {
            let age = now.duration_since(time).unwrap_or(Duration::from_secs(u32::MAX.into()));
            let generation = BackupReader::open(&path).ok().map(|reader| reader.head().generation);
            Some((Kept { age, bytes: path.metadata().ok()?.len(), generation }, path))
        };
        let mut all: Vec<_> = self.list().into_iter().rev().filter_map(kept).collect();
        all.sort_by_key(|(kept, _)| kept.age);
        all
    }

    /// Removes what is beyond the retention, and leaves room for `coming` bytes if it can. The newest stays. It was verified
    /// before it got its name, and is verified again before an older one is removed.
    fn thin(&self, retention: Retention, now: SystemTime, coming: u64) -> anyhow::Result<()> {
        // Two threads would each choose another one.
        static TURN: Mutex<()> = Mutex::new(());
        let _turn = TURN.lock();
        let remove = |path: &Path, why: &str| match fs::remove_file(path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error),
            _ => {
                tracing::info!("the backup {} is removed: {why}", escape_path(path));
                Ok(())
            }
        };
        while self.list().len() > 1 {
            let (kept, paths): (Vec<_>, Vec<_>) = self.kept(now).into_iter().unzip();
            let surplus = retention.surplus(&kept, self.disk()?, coming);
            match if surplus.is_empty() { Ok(()) } else { (self.verify)(&paths[0]) } {
                Err(error @ (BackupError::Damaged { .. } | BackupError::Foreign { .. })) => {
                    tracing::error!("{error}");
                    remove(&paths[0], "it is damaged")?;
                }
                verdict => {
                    verdict?;
                    for index in surplus {
                        remove(&paths[index], "there are too many, or too little room")?;
                    }
                    break;
                }
            }
        }
        Ok(())
    }

    /// Returns what the next backup has to leave free.
    fn make_room(&self, retention: Retention, now: SystemTime) -> anyhow::Result<u64> {
        let last = self.kept(now).first().map_or(0, |(kept, _)| kept.bytes);
        let coming = last + last / 4;
        self.thin(retention, now, coming)?;
        let disk = self.disk()?;
        ensure!(
            disk.free >= disk.floor() + last,
            "its disk is too full for a second backup; set {BACKUP_DIR}"
        );
        Ok(disk.floor())
    }
}

/// The machine and its schedule, if it makes backups. Without an interval it keeps what it has, but for their room.
fn schedule(dir: &Path) -> Option<(Machine, Retention, bool)> {
    let machine = Machine::load(dir).ok().flatten().filter(|machine| machine.metadata.is_some())?;
    let settings = known_settings(dir);
    let interval = retention_seconds(settings.of(BACKUP_INTERVAL)).map(Duration::from_secs);
    let keep = interval.and_then(|_| settings.of(BACKUP_KEEP).parse().ok()).unwrap_or(usize::MAX);
    Some((machine, Retention { keep, interval: interval.unwrap_or(RETRY_DELAY) }, interval.is_some()))
}

pub(super) fn start(dir: &Path) {
    let (dir, watched) = (dir.to_owned(), dir.to_owned());
    // Apart, as a backup can take longer than the namespace needs to fill the disk.
    std::thread::spawn(move || {
        loop {
            if let Some((machine, retention, _)) = schedule(&watched) {
                // The default directory may have backups from before the setting.
                let default = Shelf::at(&machine, PathBuf::new());
                for shelf in Shelf::of(&machine).into_iter().filter(|shelf| !shelf.is_default).chain(default)
                {
                    if let Err(error) = shelf.thin(retention, SystemTime::now(), 0) {
                        tracing::error!(
                            "cannot remove old backups from {}: {error}",
                            escape_path(&shelf.dir)
                        );
                        std::thread::sleep(RETRY_DELAY);
                    }
                }
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    });
    std::thread::spawn(move || {
        loop {
            if let Some((machine, retention, true)) = schedule(&dir)
                && let Err(error) = back_up_if_due(&machine, retention)
            {
                // The leader serves two at once, and machines that joined together are due together.
                if !error.to_string().contains("backups are under way") {
                    tracing::error!("the scheduled backup has failed: {error:#}");
                    std::thread::sleep(RETRY_DELAY.min(retention.interval));
                }
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    });
}

fn back_up_if_due(machine: &Machine, retention: Retention) -> anyhow::Result<()> {
    let (shelf, now) = (Shelf::of(machine)?, SystemTime::now());
    if !shelf.is_due(now, retention.interval) {
        return Ok(());
    }
    let (file, prepared) =
        (shelf.path_for(now), shelf.prepare().and_then(|()| shelf.make_room(retention, now)));
    let left_free = prepared.with_context(|| format!("cannot use {}", escape_path(&shelf.dir)))?;
    metadata_backup_command::write_leaving(&machine.client(), &file, left_free)?;
    tracing::info!("the metadata is backed up in {}", escape_path(&file));
    shelf.thin(retention, SystemTime::now().max(now), 0)?;
    runtime::block_on_local(async { Admin::new(&machine.client())?.fleet(Request::BackedUp).await.map(drop) })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Only empty files are whole.
    fn shelf(dir: &Path) -> Shelf {
        let verify = |path: &Path| match fs::read(path).is_ok_and(|bytes| bytes.is_empty()) {
            true => Ok(()),
            false => {
                Err(BackupError::Damaged { path: path.to_owned(), offset: 0, why: "it has rotted".into() })
            }
        };
        Shelf {
            dir: dir.to_owned(),
            is_default: false,
            prefix: "ab-node-".into(),
            servers: Vec::new(),
            verify,
        }
    }

    fn at(seconds: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
    }

    #[test]
    fn the_last_whole_backup_outlives_newer_damaged_ones() -> anyhow::Result<()> {
        let dir = tempfile::tempdir()?;
        let shelf = shelf(dir.path());
        for (time, contents) in [(100, ""), (200, ""), (300, "rot"), (400, "rot")] {
            fs::write(shelf.path_for(at(time)), contents)?;
        }
        shelf.thin(Retention { keep: 2, interval: Duration::from_secs(100) }, at(450), 0)?;
        assert_eq!(shelf.list(), [100, 200].map(|time| (at(time), shelf.path_for(at(time)))));
        Ok(())
    }

    #[test]
    fn retention_keeps_the_newest_and_what_is_not_its_own() -> anyhow::Result<()> {
        let dir = tempfile::tempdir()?;
        let shelf = shelf(dir.path());
        for name in ["ab-node-notes.bak", "ab-node-2-1970-01-01T00.00.01Z.bak"] {
            fs::write(dir.path().join(name), "")?;
        }
        [100, 200, 900, 1000].into_iter().try_for_each(|time| fs::write(shelf.path_for(at(time)), ""))?;
        assert_eq!([250, 300].map(|now| shelf.is_due(at(now), Duration::from_secs(100))), [false, true]);
        shelf.thin(Retention { keep: 2, interval: Duration::from_secs(100) }, at(250), 0)?;
        assert_eq!(shelf.list().into_iter().map(|(time, _)| time).collect::<Vec<_>>(), [at(100), at(200)]);
        assert_eq!(shelf.names().count(), 4);
        Ok(())
    }
}
