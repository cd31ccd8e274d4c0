//! Scheduled backups of the metadata: each machine with a metadata server makes and keeps its own.

mod retention;

use crate::client::Order;
use crate::env::Env;
use crate::error::{Error, ErrorKind};
use crate::event::{Event, Operator};
use crate::plan::{Catch as _, Facts, Plan, action};
use futures_util::future::LocalBoxFuture;
use protocol::settings::{BACKUP_DIR, BACKUP_INTERVAL, BACKUP_KEEP, retention_seconds};
use protocol::text::escape_path;
use retention::{Disk, Kept, Retention};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, SystemTime};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// After a failure, unless the interval is shorter.
const RETRY_DELAY: Duration = Duration::from_secs(60);
/// How long one thread waits for another that verifies a backup.
const THIN_TIMEOUT: Duration = Duration::from_secs(3600);

/// The scheduled backups of one machine. Each method does what is due, and returns the pause before its next call. They belong
/// on two threads, as a backup can take longer than the namespace needs to fill the disk. Each needs a local runtime.
pub struct Backups {
    env: Env,
    /// Since when the leader has begun no backup.
    busy_since: Option<Duration>,
}

impl Backups {
    /// For the machine in `dir`.
    ///
    /// # Errors
    /// The directory has no absolute path.
    pub fn new(dir: &Path, operator: Rc<dyn Operator>) -> Result<Self, Error> {
        Ok(Self::within(Env::real(Some(dir), operator)?))
    }

    pub(crate) fn within(env: Env) -> Self {
        Self { env, busy_since: None }
    }

    /// Makes a backup.
    pub fn make(&mut self) -> LocalBoxFuture<'_, Duration> {
        Box::pin(async {
            let Ok(Some((retention, true))) = self.env.drive(schedule).await else { return POLL_INTERVAL };
            let time = self.env.clock.now();
            let made = self.back_up(retention, time).await;
            self.env.clients.borrow_mut().clear();
            let (now, busy_since) = (self.env.clock.uptime(), self.busy_since.take());
            match made {
                Ok(()) => POLL_INTERVAL,
                // The leader serves two at once, and machines that joined together are due together.
                Err(error)
                    if error.kind() == ErrorKind::Busy
                        && busy_since.is_none_or(|since| now - since < RETRY_DELAY) =>
                {
                    self.busy_since = busy_since.or(Some(now));
                    POLL_INTERVAL
                }
                Err(error) => {
                    self.env
                        .operator
                        .report(Event::Failure(format!("the scheduled backup has failed: {error}")));
                    RETRY_DELAY.min(retention.interval)
                }
            }
        })
    }

    async fn back_up(&self, retention: Retention, time: SystemTime) -> Result<(), Error> {
        let Some((file, left_free)) =
            self.env.drive(|facts| Shelf::of(facts)?.prepare(facts, retention, time)).await?
        else {
            return Ok(());
        };
        let write = |facts: &Facts| {
            facts.cluster().back_up(file.clone(), left_free)?;
            facts.done(format_args!("the metadata is backed up in {}", escape_path(&file)))?;
            Shelf::of(facts)?.thin(facts, retention, facts.now()?.max(time), 0)?;
            facts.cluster().order(Order::BackedUp)
        };
        self.env.drive(write).await
    }

    /// Removes the backups that are too many, or take too much room.
    pub fn thin(&mut self) -> LocalBoxFuture<'_, Duration> {
        let thin = |facts: &Facts| {
            let Ok(Some((retention, _))) = schedule(facts).caught()? else { return Ok(POLL_INTERVAL) };
            let mut pause = POLL_INTERVAL;
            for shelf in Shelf::all(facts)? {
                if let Err(error) = shelf.thin(facts, retention, facts.now()?, 0).caught()? {
                    facts.report(Event::Failure(format!(
                        "cannot remove old backups from {}: {error}",
                        escape_path(&shelf.dir)
                    )))?;
                    pause = RETRY_DELAY;
                }
            }
            Ok(pause)
        };
        Box::pin(async move { self.env.drive(thin).await.unwrap_or(POLL_INTERVAL) })
    }
}

/// The schedule of a machine that has a metadata server, and whether it makes backups. Without an interval it keeps what it has,
/// but for their room.
fn schedule(facts: &Facts) -> Plan<Option<(Retention, bool)>> {
    let settings = facts.settings()?;
    let interval = retention_seconds(settings.of(BACKUP_INTERVAL)).map(Duration::from_secs);
    let keep = interval.and_then(|_| settings.of(BACKUP_KEEP).parse().ok()).unwrap_or(usize::MAX);
    let schedule = (Retention { keep, interval: interval.unwrap_or(RETRY_DELAY) }, interval.is_some());
    Ok(facts.machine()?.metadata.is_some().then_some(schedule))
}

/// The backups of one machine in one directory. Their names are `CLUSTER-MACHINE-TIME.bak`.
pub(crate) struct Shelf {
    pub(crate) dir: PathBuf,
    is_default: bool,
    prefix: String,
}

impl Shelf {
    pub(crate) fn of(facts: &Facts) -> Plan<Self> {
        Self::at(facts, Path::new(facts.settings()?.of(BACKUP_DIR)))
    }

    /// With the default directory, which may have backups from before the setting.
    pub(crate) fn all(facts: &Facts) -> Plan<[Self; 2]> {
        Ok([Self::of(facts)?, Self::at(facts, Path::new(""))?])
    }

    /// A relative `setting` means the default directory.
    fn at(facts: &Facts, setting: &Path) -> Plan<Self> {
        let machine = facts.machine()?;
        let server = machine.metadata.as_ref().ok_or("only machines with a metadata server make backups")?;
        let (cluster, is_default) =
            (String::from_iter(facts.cluster_file()?.cluster.chars().take(8)), setting.is_relative());
        let dir = if is_default { server.dir.with_file_name("backups") } else { setting.to_owned() };
        Ok(Self { dir, is_default, prefix: format!("{cluster}-{}-", machine.name) })
    }

    fn names<'a>(&self, facts: &'a Facts) -> Plan<impl Iterator<Item = &'a str> + use<'a>> {
        Ok(facts.names(&self.dir)?.iter().filter_map(|name| name.to_str()))
    }

    /// Oldest first. Other files are never touched.
    pub(crate) fn list(&self, facts: &Facts) -> Plan<Vec<(SystemTime, PathBuf)>> {
        let parse = |name: &str| {
            let time = name.strip_prefix(&self.prefix)?.strip_suffix(".bak")?.replace('.', ":");
            Some((humantime::parse_rfc3339(&time).ok()?, self.dir.join(name)))
        };
        let mut all = Vec::from_iter(self.names(facts)?.filter_map(parse));
        all.sort();
        Ok(all)
    }

    /// Makes room for the backup of `now`, if that is due. Returns its file, and the bytes that it has to leave free.
    fn prepare(&self, facts: &Facts, retention: Retention, now: SystemTime) -> Plan<Option<(PathBuf, u64)>> {
        // One from the future, after the clock was set back, does not count.
        if self
            .list(facts)?
            .iter()
            .any(|(time, _)| now.duration_since(*time).is_ok_and(|age| age < retention.interval))
        {
            return Ok(None);
        }
        let left_free = self
            .make_room(facts, retention, now)
            .during(format_args!("cannot use {}", escape_path(&self.dir)))?;
        let time = humantime::format_rfc3339_seconds(now).to_string().replace(':', ".");
        Ok(Some((self.dir.join(format!("{}{time}.bak", self.prefix)), left_free)))
    }

    fn make_room(&self, facts: &Facts, retention: Retention, now: SystemTime) -> Plan<u64> {
        // The directory above may be a mountpoint that is gone.
        if self.is_default
            && !facts.exists(&self.dir)?
            && facts.exists(self.dir.parent().unwrap_or(&self.dir))?
        {
            facts.once(action::create_dir(&self.dir))?;
        }
        ensure!(
            facts.stat(&self.dir)?.is_some_and(|found| found.is_dir),
            "there is no such directory; make or mount it"
        );
        ensure!(!facts.is_on_zabfs(&self.dir)?, "it is on a zabfs mount");
        let partial = format!(".{}", self.prefix);
        for name in
            self.names(facts)?.filter(|name| name.starts_with(&partial) && name.contains(".bak.partial-"))
        {
            facts.once(action::delete(&self.dir.join(name)))?;
        }
        let last = self.kept(facts, now)?.first().map_or(0, |(kept, _)| kept.bytes);
        self.thin(facts, retention, now, last + last / 4)?;
        let disk = self.disk(facts)?;
        ensure!(
            disk.free >= disk.floor() + last,
            "its disk is too full for a second backup; set {BACKUP_DIR}"
        );
        Ok(disk.floor())
    }

    fn disk(&self, facts: &Facts) -> Plan<Disk> {
        let (space, mut is_shared) = (facts.space(&self.dir)?, self.is_default);
        for server in facts.machine()?.servers() {
            is_shared = is_shared || facts.device(&server.dir)? == facts.device(&self.dir)?;
        }
        Ok(Disk { bytes: space.bytes, free: space.free, is_shared })
    }

    /// Newest first. Those from the future, after the clock was set back, count as the oldest.
    fn kept(&self, facts: &Facts, now: SystemTime) -> Plan<Vec<(Kept, PathBuf)>> {
        let mut all = Vec::new();
        for (time, path) in self.list(facts)?.into_iter().rev() {
            let (age, generation) = (
                now.duration_since(time).unwrap_or(Duration::from_secs(u32::MAX.into())),
                facts.generation(&path)?,
            );
            all.extend(facts.stat(&path)?.map(|file| (Kept { age, bytes: file.bytes, generation }, path)));
        }
        all.sort_by_key(|(kept, _)| kept.age);
        Ok(all)
    }

    /// Removes what is beyond the retention, and leaves room for `coming` bytes if it can. The newest stays. It was verified
    /// before it got its name, and is verified again before an older one is removed.
    fn thin(&self, facts: &Facts, retention: Retention, now: SystemTime, coming: u64) -> Plan {
        let (kept, paths): (Vec<_>, Vec<_>) = self.kept(facts, now)?.into_iter().unzip();
        if kept.len() < 2 {
            return Ok(());
        }
        let Some(&first) = retention.surplus(&kept, self.disk(facts)?, coming).first() else { return Ok(()) };
        // Two threads would each choose another one.
        facts.hold("backups", THIN_TIMEOUT, "another thread is removing backups")?;
        let (path, why) = match facts.damage(&paths[0])? {
            Some(damage) => {
                facts.report(Event::Failure(damage.clone())).map(|()| (&paths[0], "it is damaged"))?
            }
            None => (&paths[first], "there are too many, or too little room"),
        };
        facts.done(format_args!("the backup {} is removed: {why}", escape_path(path)))?;
        facts.correct(action::delete(path))
    }
}
