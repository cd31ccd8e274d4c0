#!/usr/bin/env bash
# shutdown.sh ZABFS SYSTEM ROUNDS: powers machines with a real systemd off while a service writes to their mounts, and counts
# the files afterwards. SYSTEM is a Debian tree, which is made if it is missing. Run it as root in an empty directory, in a mount
# namespace of its own.
set -euo pipefail
zabfs=$1 system=$2 rounds=$3
prefix=zs$$
groups=$(findmnt -nt cgroup2 -o TARGET | head -1)
declare -A nspawn init

await() {
    local deadline=$((SECONDS + 120))
    until "$@" > /dev/null 2>&1; do
        [ $SECONDS -lt $deadline ] || { echo "timed out: $*" >&2; return 1; }
        sleep 0.1
    done
}

remove_groups() { find "$groups/$prefix$1" -depth -type d -exec rmdir {} + 2> /dev/null; }

clean_up() {
    for machine in server client; do
        [ ! -d "$groups/$prefix$machine" ] || { echo 1 > "$groups/$prefix$machine/cgroup.kill"; await remove_groups $machine; }
        ip netns delete "$prefix$machine" 2> /dev/null || true
        umount --lazy $machine 2> /dev/null || true
    done
}
trap clean_up EXIT

# make_machine NAME ADDRESS
make_machine() {
    mkdir "$1" "$1.upper" "$1.work" "$1.state"
    mount -t overlay overlay -o "lowerdir=$system,upperdir=$PWD/$1.upper,workdir=$PWD/$1.work" "$1"
    echo "$1" > "$1/etc/hostname"
    tr -d - < /proc/sys/kernel/random/uuid > "$1/etc/machine-id"
    echo '10.77.0.1 server' >> "$1/etc/hosts"
    # ifupdown takes the link down at a shutdown.
    printf 'auto eth0\niface eth0 inet static\naddress %s/24\n' "$2" > "$1/etc/network/interfaces"
    install "$zabfs" "$1/usr/local/bin/zabfs"
    cat > "$1/usr/local/bin/writer" << 'END'
#!/bin/bash
# Writes a file every 10 ms, and 60 more after SIGTERM. /var/written counts those that were closed.
trap 'last=$((count + 60))' TERM
mkdir "$1"
for ((count = 1; count <= ${last:-100000}; count++)); do
    printf "%$((count % 3 * 20000 + 1))s\n" $count > "$1/$count" || exit
    echo $count > /var/written
    sleep 0.01
done
END
    chmod +x "$1/usr/local/bin/writer"
    ip netns add "$prefix$1"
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
    nspawn[$1]=$!
    await grep -q . "$group/payload/init.scope/cgroup.procs"
    init[$1]=$(sort -n "$group/payload/init.scope/cgroup.procs" | head -1)
    await on "$1" systemctl is-active --quiet multi-user.target
}

# shut_down MACHINE HOW ROUND: with a mount that is made by `hand` or from `fstab`.
shut_down() {
    local machine=$1 directory=/mnt/$1-$2-$3 type began written found
    [ "$2" = fstab ] || on "$machine" systemd-run --quiet --wait --property=KillMode=none mount -t zabfs server:/ /mnt
    await on "$machine" mountpoint -q /mnt
    type=$(on "$machine" findmnt -no FSTYPE /mnt)
    echo 0 > "$machine/var/written"
    on "$machine" systemd-run --quiet --property=RequiresMountsFor=/mnt --property=KillMode=mixed writer "$directory"
    await grep -q '[5-9].\|...' "$machine/var/written"
    began=$SECONDS
    if [ "$machine" = client ] && (($3 % 2 == 0)); then
        ip -n "${prefix}server" link set eth0 down
        (sleep 3 && ip -n "${prefix}server" link set eth0 up) &
    fi
    on "$machine" systemctl poweroff || true
    wait "${nspawn[$machine]}"
    began=$((SECONDS - began)) written=$(cat "$machine/var/written")
    await remove_groups "$machine"
    boot "$machine" "${devices[@]}"
    on server mountpoint -q /srv || await on server mount -t zabfs server:/ /srv
    found=$(on server sh -c "cat /srv/${directory#/mnt/}/* | tr -d ' ' | sort -n | awk '\$1 == NR' | wc -l")
    echo "$machine, $type by $2, round $3: $found of $written files; the shutdown took $began s"
    [ "$found" -ge "$written" ]
}

if [ ! -d "$system" ]; then
    rm -rf "$system.new"
    command -v debootstrap > /dev/null || apt-get install -y -q --no-install-recommends debootstrap > debootstrap.log
    debootstrap --variant=minbase --include=systemd,systemd-sysv,systemd-container,dbus,ifupdown,iproute2,fuse3 \
        bookworm "$system.new" > debootstrap.log
    mv "$system.new" "$system"
fi

make_machine server 10.77.0.1
make_machine client 10.77.0.2
ip link add eth0 netns "${prefix}server" type veth peer name eth0 netns "${prefix}client"
devices=()
boot server
boot client
token=$(on server zabfs bootstrap --address 10.77.0.1 | sed -n 's/.*zabfs join \([^ ]*\).*/\1/p' | head -1)
on client zabfs join "$token" --role client > /dev/null

for how in hand fstab; do
    for machine in client server; do
        if [ $how = fstab ]; then
            echo 'server:/ /mnt zabfs _netdev,nofail 0 0' > $machine/etc/fstab
            on $machine sh -c 'systemctl daemon-reload && systemctl start mnt.mount'
        fi
        for round in $(seq "$([ $machine = client ] && echo "$rounds" || echo 2)"); do
            # Without loop devices, a mount has the type fuse.zabfs. With them, from the next boot on, it is a fuseblk mount.
            devices=()
            ((round % 4 != 1 && round % 4 != 2)) || devices=(--bind /dev/loop-control)
            shut_down $machine $how "$round"
        done
    done
done
