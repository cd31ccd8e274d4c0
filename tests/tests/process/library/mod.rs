//! The client library and `zabfs fs`, on real servers. A client has the cache mode of the test's mounts.

mod beside_ext4;
mod commands;
mod revocation;

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use cluster_tests::harness::{Cluster, Signal, Target};
use cluster_tests::programs;
use cluster_tests::workload::bytes;
use fs_client::client::{CacheMode, Client, Credentials, File, LockOptions, OpenOptions, Rename};
use futures_util::FutureExt;
use rustix::fs::{FlockOperation, fcntl_lock, flock};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use crate::Row;
use crate::programs::SHORT;
use crate::scene::Scene;

pub(crate) const TESTS: &[Row] = &[
    ("library::the_example_copies_without_root_or_fuse", (60, 60), example),
    (
        "library::a_client_and_a_mount_agree_and_exclude_each_other_while_leaders_die",
        (120, 600),
        beside_a_mount,
    ),
    ("library::random_calls_of_several_users_give_the_results_of_ext4", (120, 1800), beside_ext4::compare),
    ("library::no_change_lands_after_another_client_has_revoked_its_right", (90, 90), revocation::race),
    ("library::a_rename_knows_the_directories_above_a_handle", (60, 60), nested_renames),
    ("library::tasks_share_a_file_and_drop_their_futures", (90, 90), tasks),
    ("library::a_lost_lock_fences_its_file_and_no_path_leaves_the_root", (90, 90), fences),
    ("library::the_commands_copy_trees_and_lose_nothing_on_bad_input", (120, 120), commands::run),
];

fn connect(scene: &Scene, cluster: &Cluster, root: &str) -> anyhow::Result<(Runtime, Client)> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let cache = if scene.defers() { CacheMode::Full } else { CacheMode::Strict };
    let client =
        runtime.block_on(Client::builder(cluster.layout().dir()).cache(cache).root(root).connect())?;
    Ok((runtime, client))
}

fn read_write() -> OpenOptions {
    OpenOptions::new().read(true).write(true).create(true)
}

fn errno<T>(result: fs_client::client::Result<T>) -> Option<i32> {
    result.err().map(|error| error.errno())
}

fn example(scene: &Scene) -> anyhow::Result<()> {
    let source = fs::read_to_string(programs::workspace().join("fs-client/examples/copy.rs"))?;
    let page = fs::read_to_string(programs::workspace().join("docs/use/LIBRARY.md"))?;
    ensure!(
        source.lines().count() <= 40 && page.contains(&source),
        "docs/use/LIBRARY.md shows the example, in 40 lines at most"
    );
    let cluster = scene.cluster()?;
    let (runtime, client) = connect(scene, &cluster, "/")?;
    runtime.block_on(async {
        client.with_credentials(Credentials::new(0, 0).umask(0)).create_dir("/shared").await?;
        client.close().await
    })?;
    fs::write(scene.dir().join("in"), bytes(scene.seed(), 9_000_001))?;
    let (example, cluster) =
        (programs::target_directory().join("debug/examples/copy"), cluster.layout().dir());
    let output = scene.bash(
        40,
        &format!(
            "mkdir -p own/client; cp -r {cluster:?}/client/tls own/client/; cp {cluster:?}/cluster.json {example:?} in own/
             chown -R 65534 own; cd own
             unshare --mount sh -ec 'mount --bind /dev/null /dev/fuse
                 setpriv --reuid 65534 --regid 65534 --clear-groups ./copy . in /shared/object out'
             cmp in out"
        ),
    )?;
    ensure!(output == "copied 9000001 bytes in and out\n", "{output}");
    Ok(())
}

/// Each side changes something, and the other's very next call has to show it.
async fn take_turns(client: &Client, mount: &Path, round: u64) -> anyhow::Result<()> {
    let (name, size) = (format!("file-{}", round % 3), [10, 5_000, 300_000][(round / 3 % 3) as usize]);
    let (ours, theirs, path) = (bytes(round, size), bytes(!round, size), mount.join(&name));
    client.write("new", ours.clone()).await?;
    client.rename("new", &name).await?;
    ensure!(
        fs::read(&path)? == ours && !mount.join("new").exists(),
        "the mount misses a rename in round {round}"
    );
    let (file, mounted) =
        (client.open(&name, read_write()).await?, fs::File::options().read(true).write(true).open(&path)?);
    ensure!(file.read_at(0, size).await? == ours);
    mounted.write_all_at(&theirs, 0)?;
    ensure!(file.read_at(0, 2 * size).await? == theirs, "the client misses a write in round {round}");
    file.append("end").await?;
    ensure!(mounted.metadata()?.len() == size as u64 + 3, "the mount misses an append in round {round}");
    mounted.set_len(4)?;
    ensure!(client.metadata(&name).await?.size() == 4, "the client misses a truncation in round {round}");
    file.write_at(1, "xy").await?;
    ensure!(
        fs::read(&path)? == [theirs[0], b'x', b'y', theirs[3]],
        "the mount misses a write in round {round}"
    );
    exclude_each_other(&file, &mounted).await.with_context(|| format!("round {round}"))?;
    fs::remove_file(&path)?;
    ensure!(
        errno(client.metadata(&name).await) == Some(libc::ENOENT),
        "the client misses a removal in round {round}"
    );
    ensure!(file.read_at(1, 2).await? == "xy", "an open file outlives its name");
    Ok(file.close().await?)
}

async fn exclude_each_other(file: &File, mounted: &fs::File) -> anyhow::Result<()> {
    type Take = fn(&fs::File, FlockOperation) -> rustix::io::Result<()>;
    let kinds: [(LockOptions, Take); 2] = [
        (LockOptions::exclusive(), |file, operation| flock(file, operation)),
        (LockOptions::exclusive().range(2..9), |file, operation| fcntl_lock(file, operation)),
    ];
    for (options, take) in kinds {
        // Often enough for the locks to be delegated.
        for _ in 0..4 {
            file.lock(options).await?.unlock().await?;
        }
        let lock = file.try_lock(options).await?.context("a free lock is refused")?;
        ensure!(
            take(mounted, FlockOperation::NonBlockingLockShared).is_err(),
            "the mount got the client's lock"
        );
        lock.unlock().await?;
        take(mounted, FlockOperation::NonBlockingLockExclusive).context("a released lock is refused")?;
        ensure!(file.try_lock(options).await?.is_none(), "the client got the mount's lock");
        take(mounted, FlockOperation::Unlock)?;
    }
    Ok(())
}

/// Adds to a counter under its lock until `is_done`. Returns how often.
async fn count_in_client(client: Client, is_done: Arc<tokio::sync::Semaphore>) -> anyhow::Result<u64> {
    let (file, mut count) = (client.open("counter", read_write()).await?, 0);
    while !is_done.is_closed() {
        let lock = file.lock(LockOptions::exclusive()).await?;
        let value = u64::from_le_bytes(file.read_at(0, 8).await?[..].try_into()?);
        file.write_at(0, (value + 1).to_le_bytes().to_vec()).await?;
        lock.unlock().await?;
        count += 1;
    }
    Ok(count)
}

fn count_on_mount(path: &Path, is_done: &tokio::sync::Semaphore) -> anyhow::Result<u64> {
    let (file, mut value, mut count) = (fs::File::options().read(true).write(true).open(path)?, [0; 8], 0);
    while !is_done.is_closed() {
        flock(&file, FlockOperation::LockExclusive)?;
        file.read_exact_at(&mut value, 0)?;
        file.write_all_at(&(u64::from_le_bytes(value) + 1).to_le_bytes(), 0)?;
        flock(&file, FlockOperation::Unlock)?;
        count += 1;
    }
    Ok(count)
}

fn beside_a_mount(scene: &Scene) -> anyhow::Result<()> {
    let cluster = scene.cluster()?;
    let mount = scene.mount(&cluster, "mnt")?;
    let (runtime, client) = connect(scene, &cluster, "/")?;
    let (counter, is_done) = (mount.join("counter"), Arc::new(tokio::sync::Semaphore::new(0)));
    fs::write(&counter, [0; 8])?;
    let ours = runtime.spawn(count_in_client(client.clone(), is_done.clone()));
    let theirs = std::thread::spawn({
        let (counter, is_done) = (counter.clone(), is_done.clone());
        move || count_on_mount(&counter, &is_done)
    });
    for round in 0..scene.sizes(9, 27, 270) {
        let leader = (round % 4 == 2).then(|| cluster.leader(SHORT)).transpose()?;
        leader.map(|leader| cluster.kill(&Target::Server(leader), Signal::KILL)).transpose()?;
        runtime.block_on(take_turns(&client, &mount, round))?;
        leader.map_or(Ok(()), |leader| cluster.start(leader).and_then(|()| cluster.wait_ready(SHORT)))?;
    }
    is_done.close();
    let (ours, theirs) =
        (runtime.block_on(ours)??, theirs.join().ok().context("the mount's thread panicked")??);
    let total = u64::from_le_bytes(fs::read(&counter)?[..].try_into()?);
    ensure!(ours > 0 && theirs > 0 && total == ours + theirs, "{ours} + {theirs} increments made {total}");
    Ok(runtime.block_on(client.close())?)
}

/// Appends numbered records, and drops every other future as soon as its call has begun.
async fn append_records(file: Arc<File>, task: u8) -> anyhow::Result<()> {
    for number in 0..RECORDS {
        let append = file.append([task, number].repeat(RECORD_BYTES / 2));
        if number % 2 == 0 { append.now_or_never().transpose().map(drop)? } else { append.await? }
    }
    Ok(())
}

const RECORDS: u8 = 40;
const RECORD_BYTES: usize = 1000;

fn tasks(scene: &Scene) -> anyhow::Result<()> {
    let cluster = scene.cluster()?;
    let (runtime, client) = connect(scene, &cluster, "/")?;
    runtime.block_on(async {
        let file = Arc::new(client.open("log", read_write()).await?);
        let appenders: JoinSet<_> = (0..8).map(|task| append_records(file.clone(), task)).collect();
        appenders.join_all().await.into_iter().collect::<anyhow::Result<()>>()?;
        let (log, mut next) = (client.read("log").await?, [0; 8]);
        for record in log.chunks(RECORD_BYTES) {
            let next = &mut next[usize::from(record[0])];
            ensure!(
                record == [record[0], *next].repeat(RECORD_BYTES / 2),
                "{:?} is torn or out of order",
                &record[..2]
            );
            *next += 1;
        }
        ensure!(next == [RECORDS; 8], "records are missing: {next:?}");

        // A dropped wait takes no lock, and a dropped lock is free for the next call.
        let lock = file.lock(LockOptions::exclusive()).await?;
        ensure!(file.lock(LockOptions::shared()).now_or_never().is_none());
        drop(lock);
        file.try_lock(LockOptions::exclusive()).await?.context("the lock is still held")?.unlock().await?;

        // Of the tasks that publish a file under one name, one succeeds, and readers always find a whole file.
        let publish = |task: u8| {
            let client = client.clone();
            async move {
                client.write(format!("draft-{task}"), vec![task; 20_000]).await?;
                let first =
                    client.rename_with(format!("draft-{task}"), &client, "first", Rename::NoReplace).await;
                for _ in 0..10 {
                    client.write(format!("next-{task}"), vec![task; 20_000]).await?;
                    client.rename(format!("next-{task}"), "latest").await?;
                    let latest = client.read("latest").await?;
                    ensure!(
                        latest == vec![latest.first().copied().unwrap_or(0); 20_000],
                        "a file was named before it had its bytes"
                    );
                }
                Ok(errno(first))
            }
        };
        let mut results = (0..8)
            .map(publish)
            .collect::<JoinSet<_>>()
            .join_all()
            .await
            .into_iter()
            .collect::<anyhow::Result<Vec<_>>>()?;
        results.sort();
        ensure!(results[0].is_none() && results[1..] == [Some(libc::EEXIST); 7], "{results:?}");

        let mut listing = client.read_dir("/").await?;
        let (first, second) =
            (listing.next_entry().await?.context("empty")?, listing.next_entry().await?.context("one name")?);
        client.remove_file(first.file_name()).await?;
        let resumed = client.read_dir("/").await?.resume_after(first.cookie()).next_entry().await?;
        ensure!(
            resumed.is_some_and(|entry| entry.file_name() == second.file_name()),
            "a listing is not resumed"
        );

        // Closing ends the calls that still wait.
        let (_held, mut waiting) =
            (file.lock(LockOptions::exclusive()).await?, Box::pin(file.lock(LockOptions::exclusive())));
        ensure!((&mut waiting).now_or_never().is_none());
        client.clone().close().await?;
        ensure!(waiting.await.is_err());
        ensure!(file.read_at(0, 1).await.is_err_and(|error| error.kind() == ErrorKind::NotConnected));
        Ok(())
    })
}

/// Linux refuses these renames before it checks kinds and permissions.
fn nested_renames(scene: &Scene) -> anyhow::Result<()> {
    let cluster = scene.cluster()?;
    let (runtime, client) = connect(scene, &cluster, "/")?;
    runtime.block_on(async {
        client.create_dir_all("a/b").await?;
        client.write("a/b/file", "").await?;
        for credentials in [Credentials::new(0, 0), Credentials::new(1000, 1000)] {
            let root = client.with_credentials(credentials);
            let below = root.open_dir("a/b").await?;
            let into_itself = errno(root.rename_with("a", &below, "new", Rename::Replace).await);
            let over_ancestor = errno(below.rename_with("file", &root, "a", Rename::Replace).await);
            let exchanged = errno(below.rename_with("file", &root, "a", Rename::Exchange).await);
            let errors = [into_itself, over_ancestor, exchanged];
            ensure!(errors == [libc::EINVAL, libc::ENOTEMPTY, libc::EINVAL].map(Some), "{errors:?}");
        }
        Ok(client.close().await?)
    })
}

fn fences(scene: &Scene) -> anyhow::Result<()> {
    let cluster = scene.cluster()?;
    let mount = scene.mount(&cluster, "mnt")?;
    scene.bash(10, "cd mnt; mkdir -p jail/a/b; echo secret > outside; ln -s /outside jail/absolute; ln -s ../../outside jail/a/relative")?;
    let (runtime, client) = connect(scene, &cluster, "/jail")?;
    runtime.block_on(async {
        let below = client.open_dir("a/b").await?;
        ensure!(below.metadata("../../..").await?.ino() == mount.join("jail").metadata()?.ino());
        fs::rename(mount.join("jail/a/b"), mount.join("b"))?;
        for (directory, path) in [
            (&*client, "../outside"),
            (&*client, "absolute"),
            (&*client, "a/relative"),
            (&below, "../outside"),
        ] {
            ensure!(errno(directory.read(path).await) == Some(libc::ENOENT), "'{path}' leaves the root");
        }

        let file = client.open("guarded", read_write()).await?;
        let lock = file.lock(LockOptions::exclusive()).await?;
        file.write_at(0, "mine").await?;
        file.sync().await?;
        ensure!(lock.is_held().await);
        let (zabfs, directory) = (programs::zabfs_binary()?, cluster.layout().dir());
        let session = format!("$({zabfs:?} session list | awk '/[(]library[)]/ {{ print $1 }}')");
        scene.bash(20, &format!("export ZABFS_DIR={directory:?}; {zabfs:?} session evict {session}"))?;
        scene.bash(30, "flock mnt/jail/guarded sh -c 'echo theirs > mnt/jail/guarded'")?;
        ensure!(file.write_at(0, "late").await.is_err(), "a holder that lost its lock has written");
        while lock.is_held().await {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        ensure!(
            errno(file.set_len(0).await) == Some(libc::ESTALE)
                && errno(lock.unlock().await) == Some(libc::ESTALE)
        );
        ensure!(client.read("guarded").await? == "theirs\n");
        client.write("guarded", "opened anew").await?;
        Ok(client.close().await?)
    })
}
