# shellcheck shell=bash disable=SC2016,SC1090,SC1091
# Backup jobs. The caller defines root, bin, zabfs, is and fails, and has a mount namespace of its own.

mountpoint -q /run/zabfs || mount --mkdir -t tmpfs tmpfs /run/zabfs
export AWS_EC2_METADATA_DISABLED=true no_proxy='*' RESTIC_CACHE_DIR=$PWD/cache
trap 'jobs -pr | xargs -r kill; wait' EXIT

eventually() { until "$@" > /dev/null 2>&1; do sleep 0.05; done; }
exits() { local status=0; "${@:2}" || status=$?; is "$status" "$1"; }
follow() { . "manual/$1"; }
nothing_is_left() { is "$(zabfs snapshot list --json | grep -c '"ready"\|"pending"'; ls /run/zabfs/jobs)" 0; }

# Starts an S3 gateway on the port $1, with further arguments.
gateway() {
    "${bin:?}" s3 --listen "$@" 2> "gateway-$1.log" &
    eventually curl -f "http://127.0.0.1:$1/.health"
}

# A request to the gateway on the port $1, with the key in the file key-$1.
s3() (
    . "./key-$1"
    curl -fsS --aws-sigv4 aws:amz:us-east-1:s3 -u "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" \
        -H x-amz-content-sha256:UNSIGNED-PAYLOAD "http://127.0.0.1:$1/$2" "${@:3}"
)

# Runs the command of the shipped service, as systemd would.
systemctl() (
    [ "$1" = start ] || { [ -e "${root:?}/contrib/systemd/${3/@*./@.}" ]; exit; }
    unit=$(sed "s/%i/${2#*@}/g; s|/usr/local/bin/||; s|--dir /etc/zabfs||; s|/etc/default/|./|" "$root/contrib/systemd/${2%@*}@.service")
    eval "$(sed -n 's/^Environment=RESTIC_CACHE_DIR=[^ ]*/export/p' <<< "$unit")"
    set -a; . "$(sed -n 's/^EnvironmentFile=//p' <<< "$unit")"
    eval "$(sed -n 's/^ExecStart=//p' <<< "$unit")"
)

# Prints the state of /projects, as the mount $1, the commands and the gateway on port 9001 show it.
state() {
    (
        cd "$1/projects" || exit
        find . -printf '%p %y %m %U %G %n %T@ %l\n' | sort; find . -type f -print0 | sort -z | xargs -0 md5sum
        find . ! -type l -print0 | sort -z | xargs -0 getfattr -d -m - -e hex
        lsattr -d . home/sealed; getfattr -n zabfs.pool . home home/sealed home/fast
    )
    zabfs quota get /projects | grep -o '[0-9.]* *[GT]i*B'; zabfs quota get /projects/home | grep -o '[0-9.]* *[GT]i*B'
    zabfs znode stat /app/config | grep -o 'ip:[^ ]*'; zabfs znode get /app; echo
    s3 9001 photos/cat -I | grep -i '^\(etag\|content-type\|x-amz-meta\)' | sort
}

two_nights() {
    local p=old/projects
    ZABFS_DIR=$PWD/remote gateway 9000 --root /; zabfs s3 key create --dir remote site > key-9000; s3 9000 backups -X PUT
    zabfs pool create fast --size 1; mkdir -p $p/{home,buckets,.zabfs,lost+found}; zabfs zookeeper export /projects/zk
    zabfs znode create /app data; zabfs znode create /app/config blue --acl ip:127.0.0.9:cdrwa
    gateway 9001 --root /projects/buckets; zabfs s3 key create me > key-9001; s3 9001 photos -X PUT
    s3 9001 photos/cat -X PUT -d meow -H content-type:image/cat -H x-amz-meta-name:Tom
    echo first | tee $p/report.txt $p/.zabfs/real $p/home/sealed $p/$'odd\n\xff' > $p/removed
    setfattr -n zabfs.pool -v fast $p/home; head -c 5M /dev/urandom > $p/home/fast
    ln $p/home/fast $p/link; ln -s report.txt $p/symlink; mkfifo $p/fifo; chown -h 7:8 $p/symlink $p/link
    for name in properties properties+ manifest received; do setfattr -n user.zabfs.$name -v mine $p $p/report.txt; done
    setfattr -n trusted.k -v v $p/link; setfacl -m u:7:rx,d:u:7:r $p/home; chattr +i $p/home/sealed
    zabfs quota set /projects --bytes 2G; zabfs quota set /projects/home --bytes 1G

    set -a; . ./key-9000; set +a
    follow 'Nightly backups'
    # The same size and modification time, and a change that is no file's.
    touch -r $p/report.txt stamp; echo again > $p/report.txt; touch -r stamp $p/report.txt
    rm $p/removed; echo new > $p/added; zabfs quota set /projects/home --bytes 3G; chattr +a $p
    # Another device number.
    mount --mkdir -t tmpfs tmpfs other
    echo 'BACKUP_OPTIONS="--json -vv"' >> zabfs-restic-projects; systemctl start zabfs-restic@projects > night; umount other
    is "$(grep -o '"action":"\(new\|modified\)","item":"[^"]*[^/"]"' night | sed 's|.*/||' | sort | xargs -d '\n')" 'added" report.txt"'
    grep -q '"files_new":1,"files_changed":1,' night
    zabfs snapshot mirrors | grep -q '^ok .* job:projects  */projects$'; nothing_is_left
    follow 'A single file'; is "$(cat report.txt)" again
    state old > wanted
}

lost_site() {
    local top=run/zabfs/jobs/projects
    rm -r cache key-9000; ZABFS_DIR=$PWD/remote gateway 9000 --root /; zabfs pool create fast --size 1
    follow 'A lost site'
    gateway 9001 --root /projects/buckets; zabfs s3 key create me > key-9001
    state new | diff wanted -

    # From the new cluster's own mount, with an interruption.
    restic restore latest --target new/restored; mkdir new/home; zabfs quota set /home --bytes 1M
    fails --unmarked zabfs snapshot import new/restored/$top/home /home; fails --unmarked zabfs snapshot import restored /home
    fails 'repeat the command' zabfs snapshot import new/restored/$top/home /home --unmarked
    zabfs quota remove /home; zabfs snapshot import new/restored/$top/home /home --unmarked
    diff -r new/home new/projects/home; is "$(lsattr new/home/sealed | cut -d ' ' -f 1 | tr -d -)" i

    setfacl -m u:77:r restored/$top/added; fails 'added: it has extended attributes that' zabfs snapshot import restored/$top /again --dry-run
    truncate -s 1 restored/$top/report.txt; fails 'bytes in files' zabfs snapshot import restored/$top /again --dry-run
    rm restored/$top/home/fast; setfattr -x user.zabfs.properties restored/$top/buckets/photos/cat
    fails 'home: it has 1 of its 2 entries' zabfs snapshot import restored/$top /again --dry-run
    fails 'cat: it has 0 of its 1 extended' zabfs snapshot import restored/$top /again --dry-run
}

job() { zabfs snapshot run /d --name j "$@"; }
never_succeeded() { zabfs snapshot mirrors | grep -q '^new .* job:j '; nothing_is_left; }

# Starts a run in the background, whose command waits until the file go exists and then runs $1.
begin() {
    rm -f begun go
    "${bin:?}" snapshot run /d --name j -- bash -c 'trap "exit 0" TERM; touch begun; until [ -e go ]; do sleep 0.05; done; '"$1" &
    run=$!; eventually test -e begun
}

# Ends the sessions of the process $1.
evict() { zabfs session list | awk -v pid="$1" '$4 == pid { print $1 }' | xargs -n 1 "$bin" session evict; }

refusals() {
    mkdir a/d a/e full; echo text | tee a/d/f > full/f
    fails "a job's name" zabfs snapshot run /d --name ../j -- true
    fails 'no directory /missing' zabfs snapshot run /missing --name j -- true
    fails 'not empty' job --at full -- true
    fails 'belongs to /d' zabfs snapshot run /e --name j -- true
    fails 'only administrators' job --identity "$ZABFS_DIR/client/tls" -- true
}

failures() {
    exits 3 job -- sh -c 'exit 3'; exits 127 job -- no-such-program
    exits 75 job -- sh -c 'umount -l $ZABFS_SNAPSHOT; ls $ZABFS_SNAPSHOT'
    begin 'cat $ZABFS_SNAPSHOT/f; true' 2> said
    fails 'in use by another run' job -- true
    zabfs snapshot delete --force /d "$(ls a/d/.snap)"; touch go; exits 1 wait "$run"; grep -q 'could not read all of /d' said
    never_succeeded
}

signals() {
    begin true; kill "$run"; exits 1 wait "$run"; never_succeeded
    begin true; kill -KILL "$run"; exits 137 wait "$run"; fails 'not connected' ls /run/zabfs/jobs/j
    evict "$run"; zabfs snapshot create /d job-j-mine
    begin 'grep text $ZABFS_SNAPSHOT/f'; evict "$run"; touch go; wait "$run"
    zabfs snapshot delete /d job-j-mine; nothing_is_left; zabfs snapshot mirrors | grep -q '^ok .* job:j '
}

is_late() { [[ $(zabfs status) == *'job:j is late'* ]]; }

lateness() {
    exits 1 job --late-after 1s -- false; eventually is_late
    zabfs snapshot mirrors --forget job:j; zabfs snapshot run /e --name j -- true
}

dropped_links() {
    ln -s f a/e/one; ln -P a/e/one a/e/two; ln -s f a/e/marked; setfattr -h -n trusted.k -v v a/e/marked; ln -s f a/e/plain
    zabfs snapshot run /e --name j -- sh -c 'cp -a --no-preserve=links "$ZABFS_SNAPSHOT" copy'
    fails '1 of its 3 symbolic links' zabfs snapshot import copy /back --dry-run
    chown -h 7 copy/plain; fails 'another owner' zabfs snapshot import copy /back --dry-run
}
