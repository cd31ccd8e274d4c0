//! Quotas, recursive totals and the trash, through mounts and commands.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use cluster_tests::harness::{Cluster, Options, Signal, Target, wait_until};
use cluster_tests::programs::{self, zabfs_binary};
use cluster_tests::workload::{below, bytes};
use rand_chacha::ChaCha8Rng;
use rand_core::SeedableRng;

use crate::Row;
use crate::maintenance::zabfs;
use crate::scene::{Scene, TestCluster};

pub(crate) const TESTS: &[Row] = &[
    ("quotas::commands_and_df_show_what_is_enforced", (90, 90), commands),
    ("quotas::eight_writers_on_four_mounts_stay_within_a_quota", (120, 900), writers),
    ("quotas::totals_equal_a_walk_after_links_renames_and_leader_kills", (120, 900), random_workload),
    ("quotas::the_trash_restores_trees_and_versions", (90, 90), trash),
];

const LIMIT: Duration = Duration::from_secs(120);

/// Bytes, files and directories.
type Totals = [u64; 3];

/// A directory's totals by its extended attributes.
pub(crate) fn totals(directory: &Path) -> anyhow::Result<Totals> {
    let read = |name| {
        let mut command = Command::new("getfattr");
        command.args(["--only-values", "--absolute-names", "-n", name]).arg(directory);
        anyhow::Ok(programs::run(&mut command, LIMIT)?.success()?.parse()?)
    };
    Ok([read("zabfs.rbytes")?, read("zabfs.rfiles")?, read("zabfs.rsubdirs")?])
}

/// A directory's totals by a walk.
pub(crate) fn walk(top: &Path) -> io::Result<Totals> {
    let (mut sizes, mut directories, mut pending) = (BTreeMap::new(), 0, vec![top.to_owned()]);
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(directory)? {
            let path = entry?.path();
            let found = path.symlink_metadata()?;
            if found.is_dir() {
                directories += 1;
                pending.push(path);
            } else {
                sizes.insert(found.ino(), if found.is_file() { found.len() } else { 0 });
            }
        }
    }
    Ok([sizes.values().sum(), sizes.len() as u64, directories])
}

fn small_cluster(scene: &Scene) -> anyhow::Result<TestCluster> {
    scene.cluster_with(&Options { metadata: 1, data: 1, ..Options::default() })
}

/// Two mounts of each cache mode.
fn four_mounts(scene: &Scene, cluster: &Cluster) -> anyhow::Result<Vec<PathBuf>> {
    let modes = ["strict", "full", "strict", "full"].into_iter().enumerate();
    modes
        .map(|(number, mode)| scene.mount_with(cluster, &format!("m{number}"), &format!("cache={mode}")))
        .collect()
}

/// Runs a script once on a mount of each cache mode, `$m`, beside a mount of the other mode, `$other`. `$d` is a new name.
pub(crate) fn in_both_modes(scene: &Scene, script: &str) -> anyhow::Result<()> {
    let cluster = small_cluster(scene)?;
    for mode in ["strict", "full"] {
        scene.mount_with(&cluster, mode, &format!("cache={mode}"))?;
    }
    let (binary, dir) = (zabfs_binary()?, cluster.layout().dir());
    for (mode, other) in [("strict", "full"), ("full", "strict")] {
        let prelude = format!(
            r#"export ZABFS_DIR='{}' LC_ALL=C; bin='{}' m=$PWD/{mode} other=$PWD/{other} d=on-{mode}
            trap 'echo "line $LINENO: $BASH_COMMAND" >&2' ERR
            zabfs() {{ "$bin" "$@"; }}
            is() {{ [ "$1" = "$2" ] || {{ echo "'$1' is not '$2'" >&2; return 1; }}; }}
            fails() {{ local said; ! said=$("${{@:2}}" 2>&1) && [[ $said == *"$1"* ]] || {{ echo "${{*:2}}: $said" >&2; return 1; }}; }}
            total() {{ getfattr --only-values --absolute-names -n "zabfs.$1" "$2"; }}
            "#,
            dir.display(),
            binary.display()
        );
        scene.bash(40, &(prelude + script)).with_context(|| format!("with cache={mode}"))?;
    }
    zabfs(&cluster, &["fsck"], LIMIT)?.success().map(drop)
}

fn commands(scene: &Scene) -> anyhow::Result<()> {
    in_both_modes(
        scene,
        r#"q=$m/$d; mkdir -p $q/sub $q.beside
        for n in 1 2 3 4 5; do echo 123456789 > $q/sub/$n; done
        is "$(total rbytes $other/$d) $(total rfiles $q) $(total rsubdirs $q)" '50 5 1'
        exec 3>> $q/log; for n in 1 2 3 4; do head -c 100000 /dev/zero >&3; done
        is "$(total rbytes $q)" 400050
        head -c 100000 /dev/zero >&3
        is "$(total rbytes $other/$d)" 500050
        fails 'No such attribute' total rbytes $q/log
        fails 'not supported' setfattr -n zabfs.rbytes -v 1 $q

        # After a few creations the mount defers the next, whose inode number only it knows.
        for n in $(seq 30); do : > $q.beside/$n; done
        mkdir $q.beside/new; zabfs quota get $q.beside/new; rm -r $q.beside/*

        zabfs quota set $q --bytes 1M
        (cd $q/sub && zabfs quota set .. --inodes 0.01k)
        is "$(zabfs quota get /$d | tail -1 | xargs)" "488.3 KiB 1.0 MiB 7 10 /$d"
        is "$(zabfs quota list $m --json | grep -c '"bytes_limit": 1048576')" 1
        is "$(df -B1 --output=size,used,itotal,iused $other/$d/sub | tail -1 | xargs)" '1048576 503808 10 7'
        fails 'quota exceeded' dd if=/dev/zero of=$q/log bs=600000 count=1 oflag=append conv=notrunc
        fails 'quota exceeded' truncate -s 1M $q/sub/1
        fails 'quota exceeded' fallocate -l 1M $q/sub/1
        head -c 600000 /dev/urandom > $m/$d.large
        fails 'quota exceeded' python3 -c 'import os, sys
source, target = os.open(sys.argv[1], os.O_RDONLY), os.open(sys.argv[2], os.O_WRONLY)
while os.copy_file_range(source, target, 1 << 20): pass' $m/$d.large $q/sub/1
        echo 123456789 > $q/sub/1
        head -c $((1048576 - 500050)) /dev/zero >&3; exec 3>&-
        cmp $other/$d/log <(head -c $((1048576 - 50)) /dev/zero)
        fails 'quota exceeded' dd if=/dev/zero of=$q/sub/1 bs=1 count=1 oflag=append conv=notrunc
        touch $q/a $q/b $q/c
        fails 'quota exceeded' mkdir $q/more
        fails 'cross-device' ln $q/a $q.beside/a
        mv $q/sub $q.beside/
        for n in 1 2 3 4 5; do echo $n > $q.beside/$n; done
        mv $q.beside/5 $q/
        is "$(total rfiles $q) $(total rbytes $q.beside)" '5 58'

        fails 'only administrators' zabfs quota remove $q --identity $ZABFS_DIR/client/tls
        fails 'no directory /missing' zabfs quota set /missing --bytes 1G
        fails 'Not a directory' zabfs quota set $q/a --bytes 1G
        fails 'not a size' zabfs quota set $q --bytes much
        fails "'none' removes it" zabfs quota set $q --inodes 0
        zabfs quota set $q --bytes none
        truncate -s 1G $q/a
        zabfs quota remove $q
        is "$(zabfs quota list --json)" '[]'"#,
    )
}

fn trash(scene: &Scene) -> anyhow::Result<()> {
    in_both_modes(
        scene,
        r#"t=$m/$d; mkdir -p $t/tree/a/b; touch $t/early; rm $t/early
        fails 'the trash is off' zabfs trash restore $t/early
        zabfs config set trash 7d
        head -c 300000 /dev/urandom > $t/tree/a/big; ln $t/tree/a/big $t/tree/link; ln -s a/big $t/tree/symlink
        for n in $(seq 20); do echo $n > $t/tree/a/b/$n; done
        echo x > $t/tree/$'new\nline'; chmod 750 $t/tree/a; setfattr -n user.k -v v $t/tree/a
        rm -rf copy; cp -a $t/tree copy
        exec 3< $t/tree/a; rm -r $t/tree
        is "$(zabfs trash list $t/tree | wc -l) $(total rfiles $t)" '28 0'
        zabfs trash restore $t/tree/a/b/7
        is "$(cat $other/$d/tree/a/b/7)" 7
        zabfs trash restore /$d/tree
        diff -r copy $t/tree; diff -r copy $other/$d/tree; exec 3<&-
        is "$(stat -c %a $t/tree/a) $(stat -c %h $t/tree/link) $(getfattr --only-values -n user.k $t/tree/a)" '750 2 v'

        for version in one two three; do echo $version > $t/new; mv $t/new $t/file; done
        fails '--to gives it another name' zabfs trash restore $t/file
        first=$(zabfs trash list $t/file | awk 'NR == 2 { print $1 }')
        zabfs trash restore $t/file --id $first --to $t/first
        zabfs trash restore $t/file --to $t/second
        is "$(cat $t/first $t/second $t/file | xargs)" 'one two three'

        chmod 600 $t/first; rm $t/first $t/second
        cp -r $ZABFS_DIR/client/tls tls-$d; cp $bin zabfs-$d; chmod -R a+rX tls-$d zabfs-$d
        address=$(grep -om1 '127[0-9.]*:[0-9]*' <(sed -n '/"metadata"/,$p' $ZABFS_DIR/cluster.json))
        nobody() { env -u ZABFS_DIR setpriv --reuid 65534 --regid 65534 --clear-groups ./zabfs-$d "$@" --metadata $address --identity tls-$d; }
        is "$(nobody trash list | awk 'NR > 1 { print $NF }')" /$d/second
        fails 'other users' nobody trash empty
        is "$(zabfs trash empty --older-than 7 2>&1 | grep -c 'as in 7d')" 1
        is "$(zabfs trash empty --older-than 1h)" '0 removed for good'
        is "$(zabfs trash empty $t/first)" '1 removed for good'
        zabfs fsck
        zabfs trash empty
        is "$(zabfs trash list --json)" '[]'
        zabfs config set trash off"#,
    )
}

fn is_over_quota(error: &io::Error) -> bool {
    error.raw_os_error() == Some(libc::EDQUOT)
}

/// Appends ever smaller pieces until one byte is refused.
fn fill(directory: &Path, seed: u64, quota: u64, written: &AtomicU64) -> anyhow::Result<()> {
    fs::create_dir(directory)?;
    let mut file = OpenOptions::new().create(true).append(true).open(directory.join("log"))?;
    for length in [256 << 10, 4099, 61, 1] {
        let piece = bytes(seed, length);
        loop {
            match file.write(&piece) {
                Ok(count) => {
                    let sum = written.fetch_add(count as u64, Ordering::Relaxed) + count as u64;
                    ensure!(sum <= quota, "writes of {sum} bytes have returned");
                }
                Err(error) if is_over_quota(&error) => break,
                Err(error) => return Err(error.into()),
            }
        }
    }
    file.sync_all().context("an error came late")
}

/// Creates files until the quota refuses one.
fn crowd(directory: &Path) -> anyhow::Result<()> {
    let error = (0..).find_map(|number| fs::File::create(directory.join(format!("{number}"))).err());
    ensure!(error.as_ref().is_some_and(is_over_quota), "{error:?}");
    Ok(())
}

/// Runs eight threads, each with its number.
fn eight(work: impl Fn(usize) -> anyhow::Result<()> + Sync) -> anyhow::Result<()> {
    thread::scope(|scope| {
        let work = &work;
        let threads: Vec<_> = (0..8).map(|number| scope.spawn(move || work(number))).collect();
        threads.into_iter().try_for_each(|thread| thread.join().map_err(|_| anyhow!("a thread panicked"))?)
    })
}

/// The quota is large enough for append reservations, which have to be recalled for it to fill up exactly.
fn writers(scene: &Scene) -> anyhow::Result<()> {
    const BYTES: u64 = 70_000_001;
    const INODES: u64 = 200;
    let cluster = small_cluster(scene)?;
    let mounts = four_mounts(scene, &cluster)?;
    for round in 0..scene.size(1, 20) {
        let (top, written) = (format!("q{round}"), AtomicU64::new(0));
        fs::create_dir(mounts[1].join(&top))?;
        let (path, bytes, inodes) = (format!("/{top}"), BYTES.to_string(), INODES.to_string());
        zabfs(&cluster, &["quota", "set", &path, "--bytes", &bytes, "--inodes", &inodes], LIMIT)?
            .success()?;
        let own = |number: usize| mounts[number % 4].join(&top).join(format!("w{number}"));
        eight(|number| fill(&own(number), number as u64, BYTES, &written))?;
        eight(|number| crowd(&own(number)))?;
        let (written, wanted) = (written.into_inner(), [BYTES, INODES - 8, 8]);
        ensure!(written == BYTES, "{written} bytes were written");
        for top in mounts.iter().map(|mount| mount.join(&top)) {
            let (found, walked) = (totals(&top)?, walk(&top)?);
            ensure!(
                found == wanted && walked == wanted,
                "{}: {found:?}, and by a walk {walked:?}",
                top.display()
            );
        }
        fs::remove_dir_all(mounts[0].join(&top))?;
    }
    zabfs(&cluster, &["fsck", "--no-objects"], LIMIT)?.success().map(drop)
}

/// One random change below `top`. Those that the state of the tree refuses are no error.
fn change(top: &Path, rng: &mut ChaCha8Rng) -> io::Result<()> {
    let mut path = |last: &str, depth| {
        let directories =
            (0..below(rng, depth)).fold(top.to_owned(), |path, _| path.join(format!("d{}", below(rng, 2))));
        directories.join(format!("{last}{}", below(rng, if last == "d" { 2 } else { 4 })))
    };
    let (file, other, directory, other_directory) = (path("f", 4), path("f", 4), path("d", 3), path("d", 3));
    let length = [10, 3000, 40_000][below(rng, 3) as usize];
    let append = || {
        let mut file = OpenOptions::new().create(true).append(true).open(&file)?;
        (0..3).try_for_each(|_| file.write_all(&bytes(0, length)))
    };
    let result = match below(rng, 12) {
        0 | 1 => fs::create_dir(directory),
        2 => fs::rename(directory, other_directory),
        3 => fs::remove_dir(directory),
        4 | 5 => append(),
        6 => fs::write(&file, bytes(0, length)),
        7 => OpenOptions::new().write(true).open(&file).and_then(|file| file.set_len(length as u64)),
        8 | 9 => fs::hard_link(&file, other),
        10 => fs::rename(&file, other),
        _ => fs::remove_file(&file),
    };
    let expected = [libc::ENOENT, libc::EEXIST, libc::ENOTEMPTY, libc::EINVAL, libc::ESTALE];
    result.or_else(
        |error| if expected.contains(&error.raw_os_error().unwrap_or(0)) { Ok(()) } else { Err(error) },
    )
}

/// Each mount works in a tree of its own and in a shared one. No link leads from one tree to another, so a walk of each tells its
/// totals; fsck checks the directories within.
fn random_workload(scene: &Scene) -> anyhow::Result<()> {
    let cluster = scene.cluster_with(&Options { data: 1, ..Options::default() })?;
    let mounts = four_mounts(scene, &cluster)?;
    let trees = ["t0", "t1", "t2", "t3", "shared"];
    trees.iter().try_for_each(|tree| fs::create_dir(mounts[0].join(tree)))?;
    zabfs(&cluster, &["quota", "set", "/t0", "--bytes", "1T"], LIMIT)?.success()?;
    let (stop, changes) = (AtomicBool::new(false), AtomicU64::new(0));
    let work = |number: usize| {
        let top = mounts[number % 4].join(trees[number.min(4)]);
        let mut rng = ChaCha8Rng::seed_from_u64(scene.seed() * 8 + number as u64);
        while !stop.load(Ordering::Relaxed) {
            change(&top, &mut rng).inspect_err(|_| stop.store(true, Ordering::Relaxed))?;
            changes.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    };
    let progress = || {
        let wanted = changes.load(Ordering::Relaxed) + scene.size(500, 3000);
        let is_through = || stop.load(Ordering::Relaxed) || changes.load(Ordering::Relaxed) >= wanted;
        wait_until("more changes", LIMIT, || is_through().then_some(()).ok_or("too few"))?;
        totals(&mounts[0]).map(drop)
    };
    let kill = |_| {
        progress()?;
        let leader = cluster.leader(LIMIT)?;
        cluster.kill(&Target::Server(leader), Signal::KILL)?;
        progress()?;
        cluster.start(leader)?;
        cluster.wait_ready(LIMIT)
    };
    thread::scope(|scope| {
        let load = scope.spawn(|| eight(work));
        let killed = (0..scene.size(1, 20)).try_for_each(kill);
        stop.store(true, Ordering::Relaxed);
        load.join().map_err(|_| anyhow!("the load panicked"))?.and(killed)
    })?;
    for (tree, mount) in trees.iter().chain(&[""]).zip(mounts.iter().cycle().skip(1)) {
        let (found, walked) = (totals(&mount.join(tree))?, walk(&mount.join(tree))?);
        ensure!(found == walked, "/{tree} has the totals {found:?}, and a walk gives {walked:?}");
    }
    let said = zabfs(&cluster, &["fsck", "--no-objects"], LIMIT)?.success()?;
    ensure!(!said.contains("not compared"), "{said}");
    Ok(())
}
