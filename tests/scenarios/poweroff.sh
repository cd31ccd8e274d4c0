#!/usr/bin/env bash
# poweroff.sh ZABFS SYSTEM ROUNDS: powers three servers with a real systemd off at once, as a UPS does, while a service on the first
# writes to its mount. SYSTEM is as in machines.sh. Run it as root in an empty directory, in mount and network namespaces of its own.
# shellcheck disable=SC2016
set -euo pipefail
zabfs=$1 system=$2 rounds=$3
# shellcheck source=machines.sh
. "$(dirname "${BASH_SOURCE[0]}")/machines.sh"

ip link add br0 type bridge
ip link set br0 up
for number in 1 2 3; do
    make_machine node$number 10.77.0.$number
    ip link add node$number type veth peer name eth0 netns "${prefix}node$number"
    ip link set node$number master br0 up
    install "$zabfs" node$number/usr/local/bin/zabfs
    # Calls that find no cluster wait until systemd ends them.
    echo DefaultTimeoutStopSec=10 >> node$number/etc/systemd/system.conf
    boot node$number
done
cat > node1/usr/local/bin/writer << 'END'
#!/bin/bash
# Writes a file every 20 ms, and 100 more after SIGTERM. /var/written counts those that were closed.
trap 'last=$((count + 100))' TERM
mkdir "$1"
for ((count = 1; count <= ${last:-100000}; count++)); do
    printf "%$((count % 3 * $2 + 2000))s\n" $count > "$1/$count" || exit
    echo $count >> /var/written
    sleep 0.02
done
END
chmod +x node1/usr/local/bin/writer

on node1 zabfs bootstrap --address 10.77.0.1 > /dev/null
for machine in node2 node3; do on $machine zabfs join "$(on node1 zabfs token create 2> /dev/null)" > /dev/null; done
await on node1 sh -c '[ "$(zabfs metadata list | grep -cE "leader|follower")" = 3 ]'
echo '10.77.0.1:/ /mnt zabfs _netdev,nofail 0 0' > node1/etc/fstab
on node1 sh -c 'systemctl daemon-reload && systemctl start mnt.mount'

for round in $(seq "$rounds"); do
    on node1 zabfs recovery wait --timeout 120 > /dev/null
    # The last shutdown must not protect this round.
    on node1 zabfs cluster stop --cancel > /dev/null
    : > node1/var/written
    on node1 systemd-run --quiet --property=RequiresMountsFor=/mnt --property=KillMode=mixed writer "/mnt/$round" $((round % 2 * 20000))
    await grep -q 30 node1/var/written
    began=$SECONDS
    for machine in "${machines[@]}"; do on "$machine" systemctl poweroff & done
    wait
    began=$((SECONDS - began)) written=$(wc -l < node1/var/written)
    for machine in "${machines[@]}"; do await remove_groups "$machine"; boot "$machine"; done
    await on node1 mountpoint -q /mnt
    found=$(on node1 sh -c "cat /mnt/$round/* | tr -d ' ' | sort -n | awk '\$1 == NR' | wc -l")
    echo "round $round: $found of $written files; the shutdown took $began s"
    [ "$found" -ge "$written" ]
done
