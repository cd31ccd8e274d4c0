//! The commands, on small clusters.

use std::path::Path;

use anyhow::ensure;
use cluster_tests::harness::{Cluster, MountCall, Options, Settings, wait_until};
use cluster_tests::programs::workspace;
use cluster_tests::workload::{Aspects, Extras, compare_trees, make_tree};

use super::{LIMIT, delete_all, demand_empty, prelude};
use crate::scene::Scene;

pub(super) fn small() -> Options {
    Options { metadata: 1, data: 1, ..Options::default() }
}

pub(super) fn in_both_modes(scene: &Scene) -> anyhow::Result<()> {
    crate::quotas::in_both_modes(
        scene,
        r#"p=$m/$d; s=$other/$d/.snap; mkdir -p $p/a/b $p/c $p.outside
        zabfs config set trash 1d
        head -c 5000000 /dev/urandom > $p/big; ln $p/big $p/a/link; ln -s ../big $p/a/symlink; mkfifo $p/c/fifo
        echo one > $p/a/b/small; setfattr -n user.k -v 1 $p/a/b/small; echo out > $p.outside/f
        cp -a $p $d.copy
        same() { is "$(tar -C $1 --sort=name --xattrs --format=pax --pax-option=delete=atime,delete=ctime,exthdr.name=%f -c . | md5sum)" \
                    "$(tar -C $2 --sort=name --xattrs --format=pax --pax-option=delete=atime,delete=ctime,exthdr.name=%f -c . | md5sum)"; }
        fails 'No such file' ls $p/.snap/one
        zabfs snapshot create $p one
        fails already zabfs snapshot create $p one
        fails 'cannot name' zabfs snapshot create $p a/b
        fails 'no directory' zabfs snapshot create $p/none x
        fails 'has no snapshot' zabfs snapshot delete $p none

        dd if=/dev/urandom of=$p/big bs=1k seek=100 count=10 conv=notrunc status=none; fallocate -p -o 2M -l 1M $p/big
        mv $p/a/b $p/b; mv $p/a $p/b/a; mv $p/c $p.outside/; mv $p.outside/f $p/; echo two > $p/b/small
        python3 -c 'import mmap, os, sys; f = os.open(sys.argv[1], os.O_RDWR); m = mmap.mmap(f, 0); m[9] ^= 1; m.flush()
os.copy_file_range(f, f, 1000, 0, 4500000)' $p/big
        same $s/one $d.copy
        is "$(ls -a $p | xargs) $(ls $p/b/.snap) $(cat $p/b/.snap/one/small) $(ls $p.outside/c/.snap/one)" '. .. b big f one one fifo'
        is "$(stat -c %i $s/one/big)" "$(stat -c %i $s/one/a/link)"; [ ! $p/big -ef $p/.snap/one/big ]
        for change in "touch $s/one/new" "rm $s/one/big" "truncate -s 0 $s/one/big" "mkdir $s/two"; do fails Read-only $change; done
        is "$(zabfs fs cat /$d/.snap/one/a/b/small)" one
        zabfs quota set $p --bytes 20M; is "$(total rbytes $p)" 5000008

        zabfs snapshot create $p two; zabfs snapshot create $p/b one
        is "$(ls $p/b/.snap | xargs)" "one one@$(stat -c %i $p) two"
        is "$(zabfs snapshot diff $p one two | sort | xargs)" '+ f - c/ - c/fifo M ./ M b/ M b/a/ M b/small M big R a/ b/a/ R a/b/ b/'
        zabfs snapshot usage $p one --json | grep '"bytes": 12451' > /dev/null

        zabfs snapshot restore $p one; same $other/$d $d.copy
        is "$(cat $s/before-restore-*/f)" out
        zabfs snapshot restore $p two b/small; zabfs snapshot restore $p two b --to $p.new
        is "$(cat $other/$d/b/small) $(ls $other/$d.new | xargs)" 'two a small'
        fails 'exists already' zabfs snapshot restore $p two --to $p.new
        fails 'not below' zabfs snapshot restore $p two ../x
        zabfs quota set $p --bytes 6M
        fails quota zabfs snapshot restore $p two big --to $p/second
        is "$(ls -A $p | xargs)" 'a b big c'

        zabfs quota remove $p; zabfs quota set $p/a --inodes 50; zabfs snapshot create $p three; cp -a $p/a $d.three
        mv $p/a/b/small $p/a/b/moved; mkdir $p/a/new; mv $p/a/b $p/a/new/
        zabfs snapshot restore $p three; same $p/a $d.three
        zabfs snapshot restore $p three a; same $p/a $d.three; zabfs quota get $p/a | grep ' 50 ' > /dev/null

        zabfs snapshot schedule $p --keep 'Daily = 2' | grep daily=2 > /dev/null
        fails 'the periods are' zabfs snapshot schedule $p --keep yearly=1
        until ls $s/daily-* > /dev/null 2>&1; do sleep 0.1; done
        rm -r $p; zabfs snapshot list $p | grep ready,removed > /dev/null
        zabfs snapshot restore $p one; same $other/$d $d.copy
        zabfs snapshot create $p last; exec 3< $s/last/big; zabfs snapshot delete $p last
        fails Stale dd bs=1 count=1 <&3
        "#,
    )
}

pub(super) fn subtree(scene: &Scene) -> anyhow::Result<()> {
    let cluster = scene.cluster_with(&small())?;
    scene.mount(&cluster, "all")?;
    let prelude = prelude(&cluster)?;
    let setup = r#"mkdir -p all/a/own all/b/moved; echo mine > all/a/own/f; echo secret > all/b/moved/f; echo secret > all/b/f
        zabfs snapshot create / whole; zabfs snapshot create /b theirs
        rm all/b/moved/f; mv all/b/moved all/a/
        zabfs cert issue --dir "$ZABFS_DIR" --role client --name limited --subtree /a"#;
    scene.bash(30, &format!("{prelude}{setup}"))?;
    let call = MountCall {
        identity: "limited".into(),
        options: Some("subtree=/a".into()),
        ..MountCall::at(&scene.scratch("a")?)
    };
    cluster.mount(&call)?;
    let script = r#"is "$(cat all/a/moved/.snap/theirs/f a/.snap/whole/own/f a/own/.snap/whole/f | xargs)" 'secret mine mine'
        for path in moved/.snap/theirs/f moved/.snap/whole/f .snap/whole/../b/f .snap/whole/../../b/f; do
            fails 'No such file' cat a/$path
            fails 'No such file' zabfs fs cat --identity $ZABFS_DIR/limited/tls --subtree /a $path
        done
        limited() { zabfs snapshot "$@" --identity $ZABFS_DIR/limited/tls; }
        is "$(limited list --json)" '[]'
        fails administrators limited create a/own x
        if limited send / whole > stream; then echo 'it has sent the whole tree' >&2; false; fi
        is "$(grep -c secret stream)" 0"#;
    scene.bash(30, &format!("{prelude}{script}")).map(drop)
}

pub(super) fn full(scene: &Scene) -> anyhow::Result<()> {
    let settings = Settings { capacity: Some(256 << 20), ..Settings::default() };
    let cluster = scene.cluster_with(&Options { settings, ..small() })?;
    scene.mount(&cluster, "mnt")?;
    let script = r#"zabfs data set-nearfull-ratio 0.1; zabfs data set-full-ratio 0.2
        mkdir mnt/d; head -c 24M /dev/urandom > source; cp source mnt/d/f
        for n in $(seq 20); do
            zabfs snapshot create mnt/d s$n
            dd if=/dev/urandom of=mnt/d/f bs=1M count=24 conv=notrunc,fsync 2> said || break
        done
        grep -q 'No space left' said
        cmp source mnt/d/.snap/s1/f
        truncate -s 1M mnt/d/f; rm -r mnt/d/f
        cmp source mnt/d/.snap/s1/f"#;
    scene.bash(60, &(prelude(&cluster)? + script))?;
    delete_all(&cluster)?;
    demand_empty(&cluster)?;
    Ok(wait_until("room to write", LIMIT, || scene.bash(30, "cp source mnt/again").map(drop))?)
}

/// Runs the commands below a heading of the manual's page.
fn follow(scene: &Scene, (cluster, mount): (&Cluster, &Path), heading: &str) -> anyhow::Result<()> {
    let page = std::fs::read_to_string(workspace().join("docs/operate/BACKUP.md"))?;
    let section = page.split("\n## ").find(|section| section.starts_with(heading)).unwrap_or_default();
    let commands: String = section.split("```").skip(1).step_by(2).collect();
    ensure!(commands.contains("zabfs"), "the page has no commands below '{heading}'");
    let commands = commands.replace("/mnt/z", &mount.to_string_lossy()).replace(" /backup", " backup");
    scene.bash(60, &(prelude(cluster)? + &commands)).map(drop)
}

pub(super) fn manual(scene: &Scene) -> anyhow::Result<()> {
    let cluster = scene.cluster_with(&small())?;
    let mount = scene.mount_with(&cluster, "mnt", "cache=full")?;
    let (site, projects, wanted) = ((&*cluster, &*mount), mount.join("projects"), scene.scratch("wanted")?);
    make_tree(&wanted, scene.seed(), 40, Extras { hard_links: true, symlinks: true, ..Extras::default() })?;
    scene.bash(30, "mkdir backup; echo text > wanted/report.txt; echo more > wanted/notes.txt; cp -a wanted mnt/projects")?;
    let is_whole =
        |found: &Path| compare_trees(&wanted, found, Aspects { times: false, hard_links: true }).map(drop);
    follow(scene, site, "Protecting a directory")?;
    for (damage, heading) in [
        ("rm mnt/projects/report.txt", "A deleted file"),
        ("echo wrong | tee mnt/projects/report.txt mnt/projects/notes.txt", "An overwritten file"),
        ("find mnt/projects -type f -exec truncate -s 3 {} +; mkdir mnt/projects/junk", "A damaged tree"),
    ] {
        scene.bash(30, damage)?;
        follow(scene, site, heading)?;
        is_whole(&projects)?;
    }
    follow(scene, site, "Backups in files")?;
    cluster.abandon()?;
    let new = Cluster::create(&scene.dir().join("new"), &small())?;
    let restored = new.start_all().and_then(|()| {
        let mount = scene.mount_with(&new, "new-mnt", "cache=full")?;
        follow(scene, (&new, &mount), "A lost site")?;
        is_whole(&mount.join("projects")).and(is_whole(&mount.join("from-files")))
    });
    restored.and(new.abandon())
}
