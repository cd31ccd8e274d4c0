//! A seeded tree with every kind of state is damaged, and its restore is interrupted after each step in turn.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::pin::Pin;

use anyhow::{Result, ensure};
use backup::Diff;
use backup::restore::{Event, Host, Options};
use backup::step::Step;
use fs_client::data::{DataClient, DataFailure};
use fs_client::meta::znodes::{CreateOptions, Znodes};
use fs_client::snapshot::SnapshotReader;
use protocol::crc32c::crc32c;
use protocol::inode_flags::Flags;
use protocol::object::Labels;
use protocol::quota::LimitsChange;
use protocol::snapshot::{Property, Reply, Request};
use protocol::znode::{Acl, Lifetime};
use protocol::{EntryName, InodeId};
use rand_chacha::ChaCha8Rng;
use rand_core::{Rng as _, SeedableRng as _};

use super::commands::small;
use super::{delete_all, prelude};
use crate::scene::Scene;

const IMMUTABLE: [u8; 4] = [0x10, 0, 0, 0];

/// The inode number of everything below a directory.
fn inodes(top: &Path) -> BTreeMap<PathBuf, u64> {
    let mut all = BTreeMap::new();
    for entry in top.read_dir().into_iter().flatten().flatten() {
        all.insert(entry.path(), std::os::unix::fs::DirEntryExt::ino(&entry));
        all.extend(inodes(&entry.path()));
    }
    all
}

struct Site {
    mount: PathBuf,
    znodes: Znodes,
    reader: SnapshotReader,
    snapshots: Cell<u64>,
    /// After so many steps the disks are full for good.
    steps_left: Cell<u64>,
    /// A path that is renamed as soon as the restore has brought it back.
    rotated: Option<PathBuf>,
}

impl Host for Site {
    fn report(&mut self, _: Event) {
        self.rotated.take_if(|path| fs::rename(&*path, path.with_extension("1")).is_ok());
    }

    fn prepare(&mut self, needs_safety: bool) -> Pin<Box<dyn Future<Output = Result<Option<u64>>> + '_>> {
        Box::pin(async move { if needs_safety { self.snapshot().await.map(Some) } else { Ok(None) } })
    }

    fn before_change(&self) -> Result<()> {
        Ok(self
            .steps_left
            .get()
            .checked_sub(1)
            .map(|left| self.steps_left.set(left))
            .ok_or(DataFailure::Full)?)
    }
}

impl Site {
    /// A number that the leader knows, because the mount has committed what it deferred.
    fn inode(&self, path: impl AsRef<Path>) -> Result<InodeId> {
        fs::read(self.mount.join(".zabfs/sync"))?;
        Ok(InodeId(self.mount.join(path).symlink_metadata()?.ino()))
    }

    async fn snapshot(&self) -> Result<u64> {
        let number = self.snapshots.replace(self.snapshots.get() + 1);
        let create = Request::Create {
            directory: self.inode("t")?,
            name: EntryName::new(format!("s{number}"))?,
            nonce: (number + 1).into(),
            is_held: false,
        };
        loop {
            if let Reply::Created(snapshot, _) = self.reader.ask(create.clone()).await? {
                return Ok(snapshot.id);
            }
        }
    }

    async fn set(&self, path: &Path, property: Property) -> Result<()> {
        Ok(self
            .reader
            .ask(Request::SetProperties { inode: self.inode(path)?, properties: vec![property] })
            .await
            .map(drop)?)
    }

    /// Many changes are refused, such as a link into the export.
    async fn change(&self, rng: &mut ChaCha8Rng) -> Result<()> {
        let mut below = |limit: usize| rng.next_u32() as usize % limit;
        let all: Vec<_> = inodes(&self.mount.join("t")).into_keys().collect();
        let parents: Vec<_> = all
            .iter()
            .filter(|path| path.is_dir())
            .cloned()
            .chain(["t", "t", "outside"].map(|top| self.mount.join(top)))
            .collect();
        let (any, place) =
            (&all[below(all.len())], parents[below(parents.len())].join(["a", "b", "c", "d"][below(4)]));
        let (value, znode) = (below(250) as u8 + 1, ["/a", "/b", "/a/a", "/a/b", "/a/a/c"][below(5)]);
        let (size, offset) = ([3, 3, 70_000][below(3)], [0, 0, 66_000, 1_100_000][below(4)]);
        match below(30) {
            0..3 => fs::create_dir(place)?,
            3..8 => fs::write(place, vec![value; size])?,
            8..11 => fs::File::options().write(true).open(any)?.write_all_at(&vec![value; size], offset)?,
            11 => fs::File::options().write(true).open(any)?.set_len(offset)?,
            12..14 => fs::hard_link(any, place)?,
            14..18 if !any.ends_with("zk") => fs::rename(any, place)?,
            18..21 => fs::remove_file(any).or_else(|_| fs::remove_dir_all(any))?,
            21 => std::os::unix::fs::symlink("no/where", place)?,
            22 => std::os::unix::fs::lchown(any, Some(value.into()), None)
                .and(fs::set_permissions(any, fs::Permissions::from_mode(value.into())))?,
            23 => {
                _ = std::process::Command::new("setfacl")
                    .args(["-m", &format!("u:{value}:r")])
                    .arg(any)
                    .output()?
            }
            24 => {
                self.set(
                    any,
                    Property::Object {
                        labels: Labels { tags: vec![("k".into(), value.to_string())], ..Labels::default() },
                        digest: None,
                    },
                )
                .await?
            }
            25 if any.is_dir() => self.set(any, Property::Pool(["data", "fast"][below(2)].into())).await?,
            26 => self.znodes.delete(znode, protocol::znode::ANY_VERSION).await?,
            _ => {
                _ = self.znodes.create(znode, Some(vec![value].into()), CreateOptions::default()).await;
                let acl = Some(
                    Acl::open().into_iter().map(|open| Acl { rights: (value % 31).into(), ..open }).collect(),
                );
                self.set(
                    format!("t/zk{znode}").as_ref(),
                    Property::Znode { acl, lifetime: Lifetime::Persistent, is_null: false },
                )
                .await?;
            }
        }
        Ok(())
    }

    async fn change_some(&self, seed: u64, count: u32) {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        for _ in 0..count {
            _ = self.change(&mut rng).await;
        }
    }

    /// A line for each inode, with all that a stream has of it. Access times and a znode's counters do not go back.
    async fn state(&self, snapshot: u64) -> Result<Vec<String>> {
        let (mut all, mut path) = (BTreeMap::<String, (Vec<String>, Vec<u8>, String)>::new(), String::new());
        let take = async |step, _| {
            match step {
                Step::Item(_, next) => path = next.to_string(),
                Step::Link(first) => all.entry(first.to_string()).or_default().0.push(path.clone()),
                Step::Make(node) => {
                    _ = all.insert(path.clone(), (vec![path.clone()], Vec::new(), format!("{node:?}")))
                }
                Step::Resize(size) => all.entry(path.clone()).or_default().1.resize(size as usize, 0),
                Step::Write { offset, bytes } => all.entry(path.clone()).or_default().1[offset as usize..]
                    [..bytes.len()]
                    .copy_from_slice(&bytes),
                Step::Attributes(mut attributes) => {
                    let mut properties = attributes.take_properties().expect("they decode");
                    properties.retain(|property| !matches!(property, Property::ZnodeStat { .. }));
                    attributes.atime = Default::default();
                    all.entry(path.clone()).or_default().2 += &format!(" {attributes:?} {properties:?}");
                }
                other => panic!("{other:?}"),
            }
            Ok(())
        };
        Diff::gather(self.reader.clone(), self.inode("t")?, None, snapshot)
            .await?
            .send(Default::default(), Default::default(), take)
            .await?;
        all.values_mut().for_each(|(names, ..)| names.sort());
        Ok(all
            .values()
            .map(|(names, bytes, rest)| format!("{names:?} {} {:x} {rest}", bytes.len(), crc32c(bytes)))
            .collect())
    }

    async fn restore(&mut self, snapshot: u64, steps: u64) -> Result<u64> {
        let mut options = Options::default();
        (options.job.snapshot, options.job.place) = (snapshot, vec![EntryName::new("t")?]);
        self.steps_left.set(steps);
        backup::restore::run(self.reader.clone(), &options, self).await
    }

    async fn rename_meanwhile(&mut self) -> Result<()> {
        let log = self.mount.join("t/log");
        fs::write(&log, "text")?;
        let good = self.snapshot().await?;
        fs::remove_file(&log)?;
        self.rotated = Some(log.clone());
        self.restore(good, u64::MAX).await?;
        ensure!(self.rotated.is_none() && log.exists(), "a renamed file is gone");
        Ok(())
    }

    async fn interrupt_everywhere(&mut self, seed: u64) -> Result<()> {
        let (top, limited, outside) =
            (self.mount.join("t"), self.mount.join("t/limited"), self.mount.join("outside"));
        self.change_some(2 * seed, 70).await;
        fs::create_dir_all(&limited)?;
        self.reader.meta().set_quota(self.inode(&limited)?, LimitsChange::new(None, Some(Some(999)))).await?;
        self.set(&limited, Property::Flags(Flags::decode(&IMMUTABLE)?)).await?;
        let good = self.snapshot().await?;
        let wanted = self.state(good).await?;
        let (files, contents) =
            (inodes(&top).into_keys().filter(|path| path.is_file()).collect::<Vec<_>>(), || {
                inodes(&outside).keys().map(|path| fs::read(path).ok()).collect::<Vec<_>>()
            });
        for steps in 0.. {
            println!("seed {seed}, {steps} steps");
            self.set(&limited, Property::Flags(Flags::default())).await?;
            fs::remove_dir_all(&outside).and_then(|()| fs::create_dir(&outside))?;
            self.change_some(2 * seed + 1, 40).await;
            let (mut before, untouched) = (inodes(&top), contents());
            before.retain(|path, _| path.is_file() && files.contains(path));
            let is_interrupted = self.restore(good, steps).await.is_err();
            let after = inodes(&top);
            before
                .retain(|path, inode| !after.contains_key(path) && !after.values().any(|left| left == inode));
            ensure!(before.is_empty(), "both versions have {before:?}, and the tree has {after:?}");
            let left = self.restore(good, u64::MAX).await?;
            let found = self.state(self.snapshot().await?).await?;
            let wrong: Vec<_> = wanted
                .iter()
                .chain(&found)
                .filter(|line| wanted.contains(line) != found.contains(line))
                .collect();
            ensure!(wrong.is_empty(), "first wanted, then found: {wrong:#?}");
            ensure!(contents() == untouched, "a file outside has changed");
            if !is_interrupted {
                ensure!(left == 0, "a second run finds {left} differences");
                break;
            }
            ensure!(steps < 80, "the first run fails without an interruption");
        }
        self.set(&limited, Property::Flags(Flags::default())).await
    }
}

pub(super) fn run(scene: &Scene) -> Result<()> {
    let cluster = scene.cluster_with(&small())?;
    let (mount, prelude) = (scene.mount(&cluster, "a")?, prelude(&cluster)?);
    scene.bash(
        30,
        &format!(
            "{prelude}mkdir a/t a/outside; zabfs zookeeper export /t/zk; zabfs pool create fast --size 1"
        ),
    )?;
    let (servers, runtime) = (
        vec![cluster.address(cluster_tests::harness::Server::metadata(1))?],
        tokio::runtime::Builder::new_current_thread().enable_all().build()?,
    );
    for seed in (0..scene.sizes(1, 20, 100)).map(|number| scene.seed() % 1_000_000 + number) {
        tokio::task::LocalSet::new().block_on(&runtime, async {
            let identity = protocol::identity::Identity::load(&cluster.layout().identity("admin"))?;
            let endpoint = fs_client::mount::bind(&servers, identity)?;
            let znodes = Znodes::connect(endpoint.clone(), servers.clone()).await?;
            let reader = SnapshotReader::new(DataClient::new(
                endpoint,
                znodes.session().clone(),
                znodes.map().clone(),
            ));
            let mut site = Site {
                mount: mount.clone(),
                znodes,
                reader,
                snapshots: Cell::default(),
                steps_left: Cell::default(),
                rotated: None,
            };
            let result = site.rename_meanwhile().await.and(site.interrupt_everywhere(seed).await);
            site.znodes.close().await;
            result
        })?;
        scene.bash(
            30,
            &format!(
                "{prelude}zabfs fsck; zabfs config set trash {}",
                if seed % 2 == 0 { "1d" } else { "off" }
            ),
        )?;
        delete_all(&cluster)?;
    }
    Ok(())
}
