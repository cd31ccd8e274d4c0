#!/usr/bin/env bash
# emulated.sh TARBALL: runs `zabfs dev` from the arm64 tarball under QEMU's user mode, and uses its mount across a restart.
# Run it as root, in mount and network namespaces of its own, after `scripts/install-tools arm64`.
set -Eeuo pipefail
work=$(mktemp -d)
tar -xf "$1" -C "$work" --strip-components=1
cd "$work"
trap 'echo "line $LINENO failed: $BASH_COMMAND" >&2; tail -n 20 dev.log >&2' ERR
trap 'jobs -p | xargs -r kill -KILL; umount --lazy mnt 2> /dev/null || true; rm -rf "$work"' EXIT
zabfs=(qemu-aarch64 -L /usr/aarch64-linux-gnu bin/zabfs)

start() {
    local deadline=$((SECONDS + 300))
    "${zabfs[@]}" dev --dir cluster --mount mnt > dev.log 2>&1 &
    dev=$!
    until grep -qs 'is mounted on' dev.log; do
        kill -0 $dev
        [ $SECONDS -lt $deadline ]
        sleep 0.2
    done
}

stop() {
    kill -TERM $dev
    wait $dev
    rm dev.log
}

ip link set lo up
mkdir mnt
head -c 5M /dev/urandom > share/large
start
cp -R share mnt/
flock mnt/.zabfs/locks/emulated sync mnt/share/large
stop
start
diff -r --no-dereference share mnt/share
"${zabfs[@]}" fsck --dir cluster
"${zabfs[@]}" status --check --dir cluster
stop
echo "zabfs dev has kept $(find share -type f | wc -l) files across a restart, under QEMU's user mode"
