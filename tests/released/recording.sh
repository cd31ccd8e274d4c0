# shellcheck shell=bash
# Sourced by each release's make-state, with its arguments: a cluster of the released binary in a scratch directory, and
# the files that every release stores.
die() { echo "make-state: $*" >&2; exit 1; }
[ $# = 2 ] || die "usage: make-state ZABFS OUT.tar.xz"

# The servers store their addresses, so the ports are fixed. In a new network namespace they are free.
if [ -z "${MAKE_STATE_ISOLATED:-}" ]; then
    MAKE_STATE_ISOLATED=1 exec unshare --net --uts --mount "$0" "$@"
fi
ip link set lo up
echo fixture > /proc/sys/kernel/hostname

ZABFS_BIN=$(realpath "$1")
out=$(realpath "$2")
base=$(mktemp -d /var/tmp/zabfs-fixture.XXXXXX)
export ZABFS_BIN ZABFS_DIR=$base/cluster ZABFS_BOOT_ID=$base/cluster/boot-id
servers=()
# Further flags of the metadata servers; ID stands for the server's number.
metadata_flags=()
declare -A mounts=()
zabfs() { "$ZABFS_BIN" "$@"; }

finish() {
    kill -KILL "${mounts[@]}" "${servers[@]}" 2> /dev/null || true
    for name in mnt holder deferring; do umount --lazy "$base/$name" 2> /dev/null || true; done
    rm -rf --one-file-system "$base"
}
trap finish EXIT
cd "$base" || exit
umask 022

# retry COMMAND...: runs it until it succeeds, for two minutes at most.
retry() {
    local deadline=$((SECONDS + 120))
    until "$@" > retry.log 2>&1; do
        [ $SECONDS -lt $deadline ] || die "'$*' does not succeed: $(cat retry.log)"
        sleep 0.1
    done
}

start_servers() {
    local id
    for id in 1 2 3; do
        "$ZABFS_BIN" metadata-server --dir "cluster/metadata-$id" --cluster cluster/cluster.json --id $id \
            "${metadata_flags[@]//ID/$id}" >> servers.log 2>&1 &
        servers+=($!)
        "$ZABFS_BIN" data-server --dir "cluster/data-$id" --cluster cluster/cluster.json --id $id \
            --capacity $((1 << 30)) >> servers.log 2>&1 &
        servers+=($!)
    done
    retry zabfs status --check
}

# start_mount NAME [ARGUMENT...]
start_mount() {
    mkdir -p "$1"
    "$ZABFS_BIN" mount --foreground "$@" >> mounts.log 2>&1 &
    mounts[$1]=$!
    retry test -e "$1/.zabfs/status"
}

# text LABEL BYTES: compresses well, yet no two lines of 512 bytes are equal, so a misplaced block shows.
text() { awk -v label="$1" -v left="$2" 'BEGIN {
    for (line = 0; left > 0; left -= 512) printf "%s", substr(sprintf("%-511s\n", label " " line++), 1, left) }'; }

# write_at FILE OFFSET BYTES
write_at() { text "$1@$2" "$3" | dd of="$1" bs=1M iflag=fullblock oflag=seek_bytes seek="$2" conv=notrunc status=none; }

# Every kind of file, in the current directory.
write_tree() {
    local size number
    for size in 0 1 9000 16384 16385 300000 4500000; do write_at "size-$size" 0 $size; done
    write_at overwritten 0 200000
    write_at overwritten 70001 5000
    write_at sparse 100 5000
    write_at sparse 9000000 5000
    truncate -s 13000000 sparse
    write_at punched 0 200000
    fallocate --punch-hole --offset 10000 --length 100000 punched
    write_at truncated 0 4300000
    truncate -s 100001 truncated
    write_at regrown 0 200000
    truncate -s 50001 regrown
    truncate -s 150000 regrown
    write_at removed 0 100000
    rm removed

    mkdir -p deep/er empty many
    for number in {1..40}; do echo "$number" > "many/$number"; done
    echo renamed > old-name
    mv old-name 'deep/er/new name ü'
    ln size-300000 deep/hard-link
    ln -s ../size-9000 deep/symlink
    mkfifo fifo
    mknod device c 1 3
    chown 1234:5678 size-9000
    chmod 4751 size-9000
    chmod 1777 empty
    touch -d '2001-02-03 04:05:06.789012345 UTC' size-1
    setfattr -n user.text -v hello size-1
    setfattr -n user.binary -v 0x00ff0a size-300000
    setfattr -n trusted.directory -v "$(text xattr 500)" deep
}

# populate NAME: a tree in each pool, compared with the same tree on the local disk.
populate() {
    local pool
    mkdir "local-$1"
    (cd "local-$1" && write_tree)
    for pool in data small; do
        mkdir "mnt/$1-$pool"
        setfattr -n zabfs.pool -v $pool "mnt/$1-$pool"
        (cd "mnt/$1-$pool" && write_tree)
        diff --recursive --no-dereference --exclude fifo --exclude device "local-$1" "mnt/$1-$pool"
    done
}

# keep NAME: copies the cluster's directory, whose processes have all ended, into the archive.
keep() {
    cp -a --sparse=always cluster "archive/$1/cluster"
}

configure() {
    local id
    zabfs data class 1 ssd
    zabfs data class 2 ssd
    zabfs pool create removed
    zabfs pool remove removed
    zabfs pool create small --size 2 --pg-num 4 --class ssd --chunk-size 65536 --inline-limit 1024
    zabfs data set-nearfull-ratio 0.8
    zabfs crush get -o map
    for id in 1 2 3; do zabfs crush move -i map -o map "data-$id" "rack=r$id" root=default; done
    zabfs crush rule create-replicated -i map -o map by-rack default rack
    zabfs crush set map
    zabfs pool set data rule by-rack
    zabfs recovery wait --timeout 120
}

pack() {
    echo "The keys and certificates in this archive are public and FOR TESTS ONLY." > archive/KEYS-FOR-TESTS-ONLY
    tar --create --sparse --sort=name --numeric-owner --directory archive . | xz -6 > "$out"
    echo "$out: $(wc -c < "$out") bytes"
}
