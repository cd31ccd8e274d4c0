# shellcheck shell=bash
# Machines with a real systemd, for the scripts that source this. `system` names the tree of `scripts/install-tools systemd`.
: "${system:?}"
prefix=zs$$
groups=$(findmnt -nt cgroup2 -o TARGET | head -1)
declare -A nspawn init
machines=()

await() {
    local deadline=$((SECONDS + 120))
    until "$@" > /dev/null 2>&1; do
        [ $SECONDS -lt $deadline ] || { echo "timed out: $*" >&2; return 1; }
        sleep 0.1
    done
}

remove_groups() { find "$groups/$prefix$1" -depth -type d -exec rmdir {} + 2> /dev/null; }

clean_up() {
    for machine in "${machines[@]}"; do
        [ ! -d "$groups/$prefix$machine" ] || { echo 1 > "$groups/$prefix$machine/cgroup.kill"; await remove_groups "$machine"; }
        ip netns delete "$prefix$machine" 2> /dev/null || true
        umount --lazy "$machine" 2> /dev/null || true
    done
}
trap clean_up EXIT

# make_machine NAME ADDRESS
make_machine() {
    mkdir "$1" "$1.upper" "$1.work" "$1.state"
    mount -t overlay overlay -o "lowerdir=$system,upperdir=$PWD/$1.upper,workdir=$PWD/$1.work" "$1"
    echo "$1" > "$1/etc/hostname"
    tr -d - < /proc/sys/kernel/random/uuid > "$1/etc/machine-id"
    # ifupdown takes the link down at a shutdown.
    printf 'auto eth0\niface eth0 inet static\naddress %s/24\n' "$2" > "$1/etc/network/interfaces"
    ip netns add "$prefix$1"
    machines+=("$1")
}

# on MACHINE COMMAND...
on() {
    local group=$groups/$prefix$1/payload/shell
    mkdir -p "$group"
    (echo $BASHPID > "$group/cgroup.procs" && exec nsenter -t "${init[$1]}" -m -u -i -n -p -C -r -w \
        env -i PATH=/usr/local/bin:/usr/sbin:/usr/bin "${@:2}")
}

boot() {
    local group=$groups/$prefix$1
    mkdir "$group"
    # shellcheck disable=SC2016
    unshare -m sh -ec 'echo $$ > "$1/cgroup.procs"; mount --bind "$2" /sys/fs/cgroup
        mkdir -p /run/systemd; mount -t tmpfs tmpfs /run/systemd; shift 2; exec "$@"' sh "$group" "$groups" \
        env "LD_LIBRARY_PATH=$(echo "$system"/usr/lib/*/systemd)" "$system/usr/bin/systemd-nspawn" -b -D "$PWD/$1" -M "$prefix$1" \
        --register=no --keep-unit --console=pipe --resolv-conf=off --timezone=off --link-journal=no --hostname="$1" \
        --capability=CAP_NET_ADMIN --network-namespace-path="/run/netns/$prefix$1" --rlimit=NOFILE=1024:20000 \
        --bind /dev/fuse --bind "$PWD/$1.state:/var/lib/zabfs" "${@:2}" < /dev/null >> "$1.log" 2>&1 &
    # shellcheck disable=SC2034
    nspawn[$1]=$!
    await grep -q . "$group/payload/init.scope/cgroup.procs"
    init[$1]=$(sort -n "$group/payload/init.scope/cgroup.procs" | head -1)
    await on "$1" systemctl is-active --quiet multi-user.target
}

[ -d "$system" ] || { echo "$system is missing; run scripts/install-tools systemd" >&2; exit 1; }
