mod model;

use super::*;
use crate::step::Step;
use futures_util::FutureExt as _;
use model::{Cluster, LOST, Model, TOP};
use protocol::FileKind::{Directory, File};
use protocol::identity::ClusterId;
use protocol::{EntryName, InodeId, Timestamp};
use rand_chacha::ChaCha8Rng;
use rand_core::SeedableRng as _;
use rustix::fs::SeekFrom;
use rustix::io::Errno;
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::PathBuf;

struct Killed;

/// A process that is killed after some steps, and a disk with a capacity.
#[derive(Clone, Default)]
pub(crate) struct Faults {
    steps_left: Option<u64>,
    capacity: Option<(PathBuf, u64)>,
}

impl Faults {
    pub(crate) fn step(&mut self) {
        self.steps_left = self
            .steps_left
            .map(|left| left.checked_sub(1).unwrap_or_else(|| resume_unwind(Box::new(Killed))));
    }

    pub(crate) fn free_bytes(&self) -> Option<u64> {
        self.capacity.as_ref().map(|(top, capacity)| capacity.saturating_sub(used_bytes(top)))
    }

    pub(crate) fn write(&mut self, file: &fs::File, step: &Step) -> Result<(), Errno> {
        self.step();
        let Step::Write { offset, bytes } = step else { return Ok(()) };
        let growth = (offset + bytes.len() as u64)
            .saturating_sub(rustix::fs::seek(file, SeekFrom::Hole(*offset)).unwrap_or(*offset));
        if self.free_bytes().is_some_and(|free| free < growth) { Err(Errno::NOSPC) } else { Ok(()) }
    }
}

fn used_bytes(top: &Path) -> u64 {
    let (mut files, mut pending) = (BTreeMap::new(), vec![top.to_owned()]);
    while let Some(path) = pending.pop() {
        match path.symlink_metadata().unwrap() {
            found if found.is_dir() => {
                pending.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()))
            }
            _ if path.ends_with("reserve") || path.ends_with("journal") => {}
            found => _ = files.insert(found.ino(), found.blocks() * 512),
        }
    }
    files.values().sum()
}

fn label(id: usize) -> Label {
    Label {
        cluster: ClusterId([7; 16]),
        directory: TOP,
        id: id as u64,
        time: Timestamp::default(),
        name: EntryName::new("s").unwrap(),
    }
}

struct Site {
    live: Model,
    cluster: Rc<Cluster>,
    target: tempfile::TempDir,
    faults: Faults,
    skipped: Vec<String>,
    went_file_by_file: bool,
}

impl Site {
    fn new(live: Model) -> Self {
        let target = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        Self {
            live,
            cluster: Rc::default(),
            target,
            faults: Faults::default(),
            skipped: Vec::new(),
            went_file_by_file: false,
        }
    }

    /// A mirror of `one`, `two` and `d/three`.
    fn small() -> Self {
        let mut site = Self::new(Model::new());
        site.live.create("d", Directory, b"");
        ["one", "two", "d/three"].into_iter().for_each(|path| site.live.create(path, File, b"old"));
        site.succeed();
        site
    }

    fn path(&self, below: &str) -> PathBuf {
        self.target.path().join(below)
    }

    fn text(&self, below: &str) -> String {
        fs::read_to_string(self.path(below)).unwrap()
    }

    fn leave_free(&mut self, bytes: u64) {
        self.faults.capacity = Some((self.path(""), used_bytes(self.target.path()) + bytes));
    }

    fn open(&mut self) -> Mirror {
        let mut mirror = Mirror::open(self.target.path()).unwrap();
        mirror.0.applier.disk.faults = self.faults.clone();
        self.faults.steps_left = None;
        mirror
    }

    fn take_snapshot(&self) -> Label {
        self.cluster.0.borrow_mut().push(self.live.clone());
        label(self.cluster.0.borrow().len() - 1)
    }

    /// `None` if the run is killed.
    fn run(&mut self, adjust: impl FnOnce(&mut Goal)) -> Option<Result<(), String>> {
        let mut mirror = self.open();
        let mut goal = Goal::new(self.take_snapshot(), mirror.snapshots());
        adjust(&mut goal);
        (self.skipped, self.went_file_by_file) = (Vec::new(), false);
        let mut report = |event| match event {
            Event::Skipped(path, _) => self.skipped.push(path.to_string()),
            Event::FileByFile(_) => self.went_file_by_file = true,
            _ => {}
        };
        let run = Run {
            receiver: &mut mirror.0,
            source: Source(self.cluster.clone()),
            goal: &goal,
            report: &mut report,
        };
        let result = unless_killed(run.update())?;
        if result.is_ok() {
            self.assert_current();
        }
        Some(result)
    }

    fn assert_current(&self) {
        assert_eq!(Model::read(self.target.path()).view(), self.live.view());
        assert!(!self.path(".zabfs-incomplete").exists() && !self.path(".zabfs-staging").exists());
    }

    #[track_caller]
    fn succeed(&mut self) {
        assert_eq!(self.run(|_| ()), Some(Ok(())), "{:?}", self.skipped);
    }

    #[track_caller]
    fn skip(&mut self, paths: &[&str]) {
        assert!(self.run(|_| ()).unwrap().is_err());
        assert_eq!(self.skipped, paths);
    }

    /// Returns the target after it has done what it can without the cluster.
    fn complete(&mut self) -> Model {
        self.open().0.complete().unwrap();
        Model::read(self.target.path())
    }
}

fn unless_killed(work: impl Future<Output = Result<()>>) -> Option<Result<(), String>> {
    let work = || tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(work.boxed_local());
    match catch_unwind(AssertUnwindSafe(work)) {
        Ok(result) => Some(result.map_err(|error| format!("{error:#}"))),
        Err(panic) if panic.is::<Killed>() => None,
        Err(panic) => resume_unwind(panic),
    }
}

/// Gives `check` a mirror of the first of three random versions, whose next run is killed after each step in turn. It returns
/// whether that run was killed.
fn after_every_step(mut check: impl FnMut(u64, Site, &[Model; 3]) -> bool) {
    for seed in 0..std::env::var("SEEDS").map_or(8, |seeds| 8 + seeds.parse::<u64>().unwrap() / 100) {
        let (mut rng, mut live) = (ChaCha8Rng::seed_from_u64(seed), Model::new());
        let versions = [30, 10, 6].map(|changes| {
            (0..changes).for_each(|_| live.change(&mut rng));
            live.clone()
        });
        for steps in 0.. {
            println!("seed {seed}, {steps} steps");
            let mut site = Site::new(versions[0].clone());
            site.succeed();
            (site.live, site.faults.steps_left) = (versions[1].clone(), Some(steps));
            if !check(seed, site, &versions) {
                break;
            }
        }
    }
}

#[test]
fn an_interrupted_mirror_reaches_one_snapshot_without_the_cluster() {
    let mut completed = 0;
    after_every_step(|_, mut site, [old, new, next]| {
        let is_killed = site.run(|_| ()).map(Result::unwrap).is_none();
        assert!(!site.went_file_by_file);
        if site.path(".zabfs-incomplete").exists() {
            assert_eq!(site.complete().view(), new.view());
            completed += 1;
        }
        assert!([old.view(), new.view()].contains(&Model::read(site.target.path()).view()));
        site.live = next.clone();
        site.succeed();
        is_killed
    });
    assert!(completed > 0);
}

#[test]
fn on_a_full_disk_no_step_loses_or_tears_a_file() {
    let mut outcomes = [0, 0];
    after_every_step(|seed, mut site, [old, new, next]| {
        site.leave_free(seed % 4 * 12_288);
        let result = site.run(|_| ());
        let (found, old, new) = (site.complete().files(), old.files(), new.files());
        for (path, bytes) in &found {
            assert!([old.get(path), new.get(path)].contains(&Some(bytes)), "{path:?} is torn");
        }
        assert_eq!(old.keys().find(|path| new.contains_key(*path) && !found.contains_key(*path)), None);
        if let Some(result) = &result {
            outcomes[usize::from(result.is_ok())] += 1;
            let is_named = |path: &Path| site.skipped.iter().any(|skipped| path.starts_with(skipped));
            assert_eq!(new.keys().find(|path| new.get(*path) != found.get(*path) && !is_named(path)), None);
        }
        (site.live, site.faults.capacity) = (next.clone(), None);
        site.succeed();
        result.is_none()
    });
    assert!(outcomes[0] > 0 && outcomes[1] > 0, "{outcomes:?}");
}

#[test]
fn an_interrupted_first_run_is_finished() {
    after_every_step(|_, site, [.., next]| {
        let mut site = Site { faults: site.faults, ..Site::new(site.live) };
        let is_killed = site.run(|_| ()).map(Result::unwrap).is_none();
        site.live = next.clone();
        site.succeed();
        is_killed
    });
}

#[test]
fn a_stream_that_outgrows_its_staging_goes_on_in_place() {
    let mut in_place = 0;
    after_every_step(|seed, mut site, _| {
        site.leave_free((288 << 10) + seed % 8 * 4096);
        let transfer = Transfer { from: Some(label(0)), to: site.take_snapshot() };
        let mut receive = || {
            let (Mirror(mut receiver), source) = (site.open(), Source(site.cluster.clone()));
            receiver.set_strategy(Strategy::StagedIfItFits);
            unless_killed(async {
                let resume = receiver.begin(transfer.clone())?;
                Diff::between(source, TOP, Some(0), 1)
                    .await?
                    .send(TreePath::default(), resume, async |step, _| receiver.apply(step))
                    .await?;
                in_place += u64::from(matches!(receiver.holding(), Holding::Incomplete(..)));
                receiver.finish()
            })
        };
        let is_killed = receive().map(Result::unwrap).is_none();
        assert_eq!(receive(), Some(Ok(())));
        site.assert_current();
        is_killed
    });
    assert!(in_place > 0);
}

#[test]
fn edits_stay_until_a_repair() {
    let mut site = Site::small();
    for path in ["one", "d/three", "d/added", "taken"] {
        fs::write(site.path(path), "edit").unwrap();
    }
    ["one", "two", "taken"].into_iter().for_each(|path| site.live.create(path, File, b"new"));
    site.live.remove("d");
    for _ in 0..2 {
        site.skip(&["d", "d/added", "d/three", "one", "taken"]);
        assert_eq!(
            ["one", "d/three", "d/added", "taken", "two"].map(|path| site.text(path)),
            ["edit", "edit", "edit", "edit", "new"]
        );
    }
    assert_eq!(site.run(|goal| goal.repair = true), Some(Ok(())));
}

#[test]
fn missing_files_come_back_and_a_repair_finds_bit_rot() {
    let mut site = Site::small();
    fs::remove_file(site.path("d/three")).unwrap();
    site.succeed();
    let time = site.path("one").metadata().unwrap().modified().unwrap();
    fs::write(site.path("one"), "odd").unwrap();
    fs::File::open(site.path("one")).unwrap().set_modified(time).unwrap();
    assert_eq!(site.run(|goal| goal.repair = true), Some(Ok(())));
}

#[test]
fn an_unreadable_file_keeps_its_old_version_and_stops_no_other() {
    let mut site = Site::small();
    site.live.write("one", LOST);
    for text in ["second", "third"] {
        site.live.write("two", text.as_bytes());
        site.skip(&["one"]);
        assert_eq!([site.text("one"), site.text("two")], ["old", text]);
    }
    site.live.write("one", b"again");
    site.succeed();
}

#[test]
fn a_file_of_more_than_half_the_disk_is_changed_and_moved() {
    let (mut site, mut image) = (Site::small(), vec![1; 3 << 20]);
    site.live.create("d/image", File, &image);
    site.succeed();
    site.leave_free(200 << 10);
    image[2_000_000] = 2;
    site.live.write("d/image", &image);
    site.succeed();
    site.live.rename("d", "moved");
    site.succeed();
    for (from, to) in [("moved/image", "image"), ("two", "moved/two")] {
        site.live.rename(from, to);
        image[9] += 1;
        site.live.write("image", &image);
        site.succeed();
        assert!(site.went_file_by_file);
        site.live.hard_link("image", "second-name");
        site.succeed();
    }
}

#[test]
fn only_a_repair_does_without_the_base_and_none_touches_a_foreign_target() {
    let mut site = Site::small();
    site.live.write("one", b"new");
    let mut refusal = |adjust: fn(&mut Goal)| site.run(adjust).unwrap().unwrap_err();
    assert!(refusal(|goal| goal.available.clear()).contains("--repair"));
    assert!(
        refusal(|goal| (goal.repair, goal.snapshot.cluster) = (true, ClusterId([8; 16])))
            .contains("another cluster")
    );
    assert!(
        refusal(|goal| (goal.repair, goal.snapshot.directory) = (true, InodeId(9)))
            .contains("another directory")
    );
    assert_eq!(site.text("one"), "old");
    assert_eq!(site.run(|goal| (goal.repair, goal.available) = (true, Vec::new())), Some(Ok(())));
}

#[test]
fn an_edit_during_the_staging_stays() {
    let mut site = Site::small();
    site.live.create("one", File, b"new");
    let mut mirror = site.open();
    let goal = Goal::new(site.take_snapshot(), mirror.snapshots());
    let mut edit = Some(site.path("one"));
    let mut report = |_| edit.take().into_iter().for_each(|path| fs::write(path, "edit").unwrap());
    let run = Run {
        receiver: &mut mirror.0,
        source: Source(site.cluster.clone()),
        goal: &goal,
        report: &mut report,
    };
    assert!(unless_killed(run.update()).unwrap().is_err());
    assert_eq!(site.text("one"), "edit");
}

#[test]
fn a_copy_of_the_target_by_hard_links_keeps_its_contents() {
    let (mut site, copy) = (Site::small(), Site::new(Model::new()));
    fs::hard_link(site.path("one"), copy.path("one")).unwrap();
    site.live.write("one", b"new");
    site.succeed();
    assert_eq!(copy.text("one"), "old");
}

#[test]
fn an_edit_after_an_interruption_stays() {
    let mut refusals = 0;
    for path in ["one", "two", "d/three", "d/added", "new"] {
        for steps in 0.. {
            let mut site = Site::small();
            site.live.write("one", b"patched");
            ["two", "new"].into_iter().for_each(|path| site.live.create(path, File, b"new"));
            site.live.remove("d");
            site.faults.steps_left = Some(steps);
            if site.run(|_| ()).is_some() {
                break;
            }
            if fs::write(site.path(path), "edit").is_ok() {
                refusals += u32::from(site.open().0.complete().is_err());
                assert!(site.run(|_| ()).unwrap().is_err(), "{path} after {steps} steps");
                assert_eq!(site.text(path), "edit", "{path} after {steps} steps");
                assert_eq!(site.run(|goal| goal.repair = true), Some(Ok(())));
            }
        }
    }
    assert!(refusals > 0);
}

#[test]
fn one_edited_byte_of_a_half_patched_file_stays() {
    use std::os::unix::fs::FileExt as _;
    let old = vec![1; 600_000];
    let new = [&[2; 100][..], &old[..500_000]].concat();
    // A byte that is overwritten, kept, cut off, and beyond both ends.
    for offset in [50, 300_000, 550_000, 600_000] {
        for (free_bytes, log) in [(1 << 30, "commit"), (200_000, "patch")] {
            let mut refusals = 0;
            for steps in 0.. {
                let mut site = Site::new(Model::new());
                site.live.create("image", File, &old);
                site.succeed();
                site.live.write("image", &new);
                site.leave_free(free_bytes);
                site.faults.steps_left = Some(steps);
                if site.run(|_| ()).map(Result::unwrap).is_some() {
                    break;
                } else if !site.path(".zabfs-incomplete").join(log).exists() {
                    continue;
                }
                let image = site.path("image");
                fs::File::options().write(true).open(&image).unwrap().write_all_at(&[9], offset).unwrap();
                let edited = fs::read(&image).unwrap();
                refusals += u32::from(site.open().0.complete().is_err());
                site.faults.capacity = None;
                assert!(site.run(|_| ()).unwrap().is_err(), "{log}: byte {offset} after {steps} steps");
                assert!(fs::read(&image).unwrap() == edited, "{log}: byte {offset} after {steps} steps");
                assert_eq!(site.run(|goal| goal.repair = true), Some(Ok(())));
            }
            assert!(refusals > 0, "{log}: byte {offset}");
        }
    }
}

#[test]
fn a_completion_patches_no_damaged_file_and_all_others() {
    let damages: [fn(PathBuf) -> std::io::Result<()>; 3] =
        [|path| fs::write(path, "old edit"), |path| fs::write(path, ""), fs::remove_file];
    let (old, new) = ("o".repeat(600_000), "n".to_owned() + &"o".repeat(599_999));
    for (number, damage) in damages.into_iter().enumerate() {
        let mut refusals = 0;
        for steps in 0.. {
            let mut site = Site::new(Model::new());
            ["one", "two"].into_iter().for_each(|path| site.live.create(path, File, old.as_bytes()));
            site.succeed();
            ["one", "two"].into_iter().for_each(|path| site.live.write(path, new.as_bytes()));
            site.faults.steps_left = Some(steps);
            if site.run(|_| ()).is_some() {
                break;
            }
            let mut receiver = site.open().0;
            if !matches!(receiver.holding(), Holding::Incomplete(..)) {
                continue;
            }
            damage(site.path("one")).unwrap();
            receiver.overwrite_edits(true);
            match receiver.complete() {
                Ok(()) => assert!(site.text("one") == new, "damage {number} after {steps} steps"),
                Err(error) => refusals += u32::from(error.to_string().ends_with("date: one")),
            }
            assert!(site.text("two") == new, "damage {number} after {steps} steps");
            drop(receiver);
            assert_eq!(site.run(|goal| goal.repair = true), Some(Ok(())));
        }
        assert!(refusals > 0, "damage {number}");
    }
}
