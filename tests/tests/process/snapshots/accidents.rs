//! Backups after mistakes of users and administrators.

use super::commands::small;
use super::prelude;
use crate::scene::Scene;

pub(super) fn targets(scene: &Scene) -> anyhow::Result<()> {
    let cluster = scene.cluster_with(&small())?;
    scene.mount_with(&cluster, "mnt", "cache=full")?;
    let script = r#"mkdir -p disk mnt/p/d mnt/q; mount -t tmpfs -o size=12M disk disk; trap 'umount -q disk || true' EXIT
        mirror() { zabfs snapshot mirror /p disk/p "$@"; }
        echo one | tee mnt/p/report mnt/p/.hidden; head -c 7M /dev/urandom > mnt/p/d/image; mirror

        head -c 8M /dev/urandom > mnt/p/core; echo two > mnt/p/report
        dd if=/dev/urandom of=mnt/p/d/image bs=100k seek=3 count=1 conv=notrunc
        fails 'skipped core: No space' mirror; diff -r mnt/p/d disk/p/d; is "$(cat disk/p/report)" two
        fails 'no single snapshot' zabfs snapshot receive --finish disk/p
        rm mnt/p/core; mv mnt/p/d mnt/p/e; mirror --verify

        rm -r disk/p/*; mirror --verify
        echo mine > disk/p/report; rm mnt/p/report
        fails 'skipped report' mirror; fails 'another directory' zabfs snapshot mirror /q disk/p --repair
        is "$(cat disk/p/report)" mine; mirror --repair --verify
        is "$(zabfs snapshot list | grep -c ready)" 1

        umount disk; fails 'is its disk mounted' mirror; is "$(ls disk)" ''
        fails 'is its disk mounted' unshare -u sh -c 'hostname renamed && "$0" snapshot mirror /p disk/p' "$bin"
        mirror --new --late-after 1s
        until [[ $(zabfs status) == *'disk/p is late'* ]]; do sleep 0.1; done
        is "$(zabfs snapshot mirrors --forget disk/p --json)" '[]'

        # A target on FUSE gets fsync instead of syncfs.
        zabfs snapshot mirror /p mnt/q; mv mnt/p/e mnt/p/d; echo three > mnt/p/report
        zabfs snapshot mirror /p mnt/q --verify"#;
    scene.bash(100, &(prelude(&cluster)? + script)).map(drop)
}

pub(super) fn protection(scene: &Scene) -> anyhow::Result<()> {
    let cluster = scene.cluster_with(&small())?;
    scene.mount_with(&cluster, "mnt", "cache=full")?;
    let script = r#"umask 022; as() { setpriv --reuid $1 --regid $1 --clear-groups env "${@:2}"; }
        zabfs config set trash 1d
        mkdir -p mnt/p/home/project; cd mnt/p; echo secret > home/project/env; chown -R 1000 home; chmod 700 home
        cp /usr/bin/id .; chmod 4755 id; zabfs snapshot create /p good
        rm id home/project/env; mv home/project .
        is "$(as 1000 cat project/.snap/good/env) $(stat -c %a .snap/good/id) $(.snap/good/id -u)" 'secret 4755 0'
        fails denied as 1001 cat project/.snap/good/env; fails denied as 1001 .snap/good/id
        cd ../..

        chattr +i mnt/p/project; fails immutable zabfs snapshot restore /p good; chattr -i mnt/p/project
        # It fails when it names its safety snapshot.
        fails 'No space' sh -c '"$0" snapshot restore /p good > /dev/full' "$bin"
        fails 'unfinished restore' zabfs snapshot delete /p good
        zabfs snapshot hold /p good; zabfs snapshot restore /p good
        is "$(zabfs snapshot list | grep -c before-restore) $(zabfs snapshot list | grep -c held)" '1 1'
        fails release zabfs snapshot delete /p good
        zabfs snapshot release /p good; zabfs snapshot delete /p good

        zabfs snapshot schedule /p --keep daily=2; zabfs snapshot mirror /p mirror
        echo new > mnt/p/home/project/env; rm -r mnt/p; zabfs trash restore /p
        zabfs snapshot mirror /p mirror --verify
        [[ $(zabfs snapshot schedule /p --json) == *"\"inode\": $(stat -c %i mnt/p),"* ]]
        rm -r mnt/p; is "$(zabfs snapshot schedule /p --keep none --json)" '[]'
        mkdir mnt/p; fails 'another directory' zabfs snapshot mirror /p mirror --repair"#;
    scene.bash(100, &(prelude(&cluster)? + script)).map(drop)
}
