# shellcheck shell=bash
# Restores and imports. The caller defines zabfs, is and fails, and has mounted a (cache=full) and b.

same() { diff -r --no-dereference "$@"; }
restore() { zabfs snapshot restore "$@"; }

obstacles() {
    mkdir -p a/p/one a/p/two
    head -c 3M /dev/urandom > a/p/one/image; echo old | tee a/p/db a/p/log a/p/other
    zabfs quota set /p/one --bytes 4M; zabfs quota set /p/two --bytes 4M
    zabfs snapshot create /p good
    mv a/p/one/image a/p/two/; echo new | tee a/p/db a/p/log; cp -a a/p before
    is "$(restore /p good --dry-run | grep -v '/$' | sort | xargs)" '- /p/two/image M /p/db M /p/log R /p/one/image'

    (flock 3; fails '/p/db: it is locked' restore /p good) 3< a/p/db
    fails '/p/log: it is being written' restore /p good 3>> b/p/log
    chattr +a a/p/log; fails append-only restore /p good --force; chattr -a a/p/log
    zabfs quota set /p/one --bytes 1M; fails 'its quota is' restore /p good; zabfs quota set /p/one --bytes 4M
    same before b/p; is "$(ls b/p/.snap)" good

    (flock 3; restore /p good db --force) 3< a/p/db
    (flock 3; restore /p good) 3>> a/p/other
    same a/p/.snap/good a/p; same a/p/.snap/good b/p

    # Like a writer that has looked the name up just before its removal.
    echo new > b/p/extra; { restore /p good; fails /dev/fd/3 tee -a /dev/fd/3 <<< late; } 3< b/p/extra

    cp /bin/bash b/p/one/image; chmod +x b/p/one/image
    b/p/one/image -c "'${bin:?}' snapshot restore /p good --force || exit"; same a/p/.snap/good a/p
}

identities() {
    local numbers
    mkdir -p a/q/home/mail; echo text > a/q/home/mail/inbox; chown -R 1000 a/q/home; chmod 700 a/q/home/mail
    head -c 1M /dev/urandom > a/q/shared; ln a/q/shared a/q/twin; ln a/q/shared a/outside
    zabfs snapshot create /q good; zabfs snapshot mirror /q q.mirror
    numbers=$(stat -c '%i %u %a' a/q a/q/home/mail{,/inbox})

    # The kernel keeps a removed directory that is open.
    { rm -r a/q; restore /q good home/mail/inbox; touch a/q/home/mail/new; } 3< a/q/home/mail
    is "$(stat -c '%i %u %a' a/q a/q/home/mail{,/inbox})" "$numbers"
    echo changed > a/outside
    restore /q good & restore /q good; wait $!
    same a/q/.snap/good b/q
    is "$(cat b/outside) $(stat -c %h b/outside b/q/twin | xargs)" 'changed 1 2'
    zabfs snapshot mirror /q q.mirror --verify
    zabfs fsck
}

accounts() {
    mkdir -p a/r/x/d a/r/y; head -c 200000 /dev/urandom > a/r/x/d/f; ln a/r/x/d/f a/r/y/link
    echo end | dd of=a/r/x/d/f bs=400000 seek=1; truncate -s 300000 a/r/x/d/f
    zabfs quota set /r/y --bytes 100K; zabfs snapshot create /r good
    rm -r a/r/x a/r/y; restore /r good; is "$(getfattr --only-values -n zabfs.rbytes b/r/y)" 0
    echo new > a/r/y/link; restore /r good x/d/f; restore /r good; [ b/r/x/d/f -ef b/r/y/link ]
    restore /r good --to /r.copy; zabfs fsck

    zabfs snapshot schedule /r/x --keep daily=2; until ls b/r/x/.snap/daily-*; do sleep 0.1; done
    rm -r a/r/x; mkdir a/r/x; restore /r good; until ls b/r/x/.snap/daily-*; do sleep 0.1; done
    rm -r a/r/x; restore /r good
    [[ $(zabfs snapshot schedule --json) == *"\"inode\": $(stat -c %i b/r/x),"* ]]
}

without_room() {
    zabfs data set-nearfull-ratio 0.1; zabfs data set-full-ratio 0.2
    mkdir a/p; head -c 16M /dev/urandom | tee a/p/removed > a/p/changed
    zabfs snapshot create /p good
    rm a/p/removed; dd if=/dev/zero of=a/p/changed bs=1M count=8 conv=notrunc,fsync
    fails 'No space' dd if=/dev/urandom of=a/filler bs=1M oflag=sync
    while restore /p good --dry-run; do sleep 0.1; done
    fails 'nothing has changed: it needs' restore /p good; is "$(ls a/p)" changed
    restore /p good removed; restore /p good --no-snapshot
    same a/p/.snap/good a/p
    rm -r a/p a/filler
}

# Prints the state of /p, as the mount $1 and the commands show it.
state() {
    (
        cd "$1/p" || exit
        find . -printf '%p %y %m %U %n %T@ %l\n' | sort; md5sum sparse zk/app/*; lsattr -d . home/sealed
        getfacl home; getfattr -d sparse; getfattr -n zabfs.pool home home/sealed home/fast
    )
    zabfs quota get /p/home
    zabfs znode stat /app/config | grep -o '\(ip\|world\):[^ ]*'; zabfs znode get /app; echo
}

all_state() {
    local owner
    zabfs pool create fast --size 1; mkdir -p a/p/home; zabfs zookeeper export /p/zk
    zabfs znode create /app data; zabfs znode create /app/config blue --acl ip:127.0.0.9:cdrwa
    zabfs znode create /app/job- --sequential; zabfs znode rm "$(zabfs znode create /app/job- --sequential)"
    echo text > a/p/home/sealed; setfattr -n zabfs.pool -v fast a/p/home; head -c 1M /dev/urandom > a/p/home/fast
    echo middle | dd of=a/p/sparse bs=1M seek=9; truncate -s 20M a/p/sparse; setfattr -n user.k -v v a/p/sparse
    ln a/p/sparse a/p/link; ln -s sparse a/p/symlink; mkfifo a/p/fifo; chown -h 7 a/p/symlink
    zabfs quota set /p/home --bytes 1G; setfacl -m u:7:rx,d:u:7:r a/p/home; chattr +i a/p/home/sealed; chattr +a a/p
    "${bin:?}" znode create /leader --ephemeral & owner=$!
    until [ -e b/p/zk/leader ]; do sleep 0.1; done
    zabfs snapshot create /p good; zabfs snapshot mirror /p mirror --verify
    state b | grep -v leader > wanted
    kill "$owner"; wait "$owner" || true

    chattr -i -a a/p a/p/home/sealed; rm -r a/p/home a/p/*link; zabfs znode rm /app --recursive
    restore /p good zk/app/config; is "$(zabfs znode get /app)" data; zabfs znode rm /app --recursive
    zabfs znode create /app/config open --parents
    restore /p good
    state b | diff wanted -; is "$(zabfs znode create /app/job- --sequential)" /app/job-0000000003
}

imported() {
    fails "no pool 'fast'" zabfs snapshot import mirror /p --dry-run; is "$(ls c)" ''
    zabfs pool create fast --size 1
    touch -r mirror top-time; echo secret > mirror/closed; chmod 0 mirror/closed
    # shellcheck disable=SC2317 # `fails` calls it.
    (zabfs() { setpriv --bounding-set -dac_override,-dac_read_search "${bin:?}" "$@"; }
        fails 'closed: Permission denied' zabfs snapshot import mirror /p --dry-run)
    rm mirror/closed; touch -r top-time mirror
    mkdir c/p; zabfs quota set /p --inodes 5
    fails 'repeat the command' zabfs snapshot import mirror /p
    zabfs quota remove /p; zabfs snapshot import mirror /p
    state c | diff wanted -; is "$(zabfs znode create /app/job- --sequential)" /app/job-0000000003
    [ "$(stat -c %b c/p/sparse)" -lt 1000 ]
    fails 'not empty' zabfs snapshot import mirror /p
    fails "outside the cluster's export" zabfs snapshot import mirror /second; same c/p/home c/second/home

    mkdir c/third; zabfs quota set /third --bytes 1M; fails 'repeat the command' zabfs snapshot import mirror /third
    zabfs snapshot mirror /p/home other; fails 'another snapshot' zabfs snapshot import other /third
    echo mine > c/third/link; zabfs quota remove /third
    fails 'link: it was changed' zabfs snapshot import mirror /third; is "$(cat c/third/link)" mine
    zabfs fsck
}

as_subtree() {
    local name
    mkdir -p a/p/d m; echo text > a/p/d/f
    trap 'umount -ql m || true' EXIT
    for name in one two; do
        zabfs snapshot create /p $name; zabfs mount m -o subtree=/p/.snap/$name
        is "$(stat -c '%i %z' m m/d/f; ls -i m/d; cat m/d/f)" "$(stat -c '%i %z' a/p a/p/d/f; ls -i a/p/d; echo text)"
        fails Read-only touch m/new
        fails 'is in a snapshot' zabfs snapshot mirror m/d mirror
        zabfs snapshot delete /p $name; while stat m; do sleep 0.1; done; zabfs umount m
    done
    fails 'No such file' zabfs mount m -o subtree=/p/.snap/one
    zabfs snapshot create /p three; zabfs mount m -o nosnapdir
    fails 'No such file' ls m/p/.snap/three
    zabfs umount m
}
