#!/usr/bin/env bash
# shutdown.sh ZABFS SYSTEM ROUNDS: powers machines with a real systemd off while a service writes to their mounts, and counts
# the files afterwards. SYSTEM is as in machines.sh. Run it as root in an empty directory, in a mount namespace of its own.
set -euo pipefail
zabfs=$1 system=$2 rounds=$3
# shellcheck source=machines.sh
. "$(dirname "${BASH_SOURCE[0]}")/machines.sh"

# make_writer NAME ADDRESS
make_writer() {
    make_machine "$@"
    echo '10.77.0.1 server' >> "$1/etc/hosts"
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

make_writer server 10.77.0.1
make_writer client 10.77.0.2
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
