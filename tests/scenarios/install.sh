#!/usr/bin/env bash
# install.sh DEB SYSTEM [SERVER...]: the README's commands set up three servers and a client under a real systemd, at the first try.
# The named servers get a second disk. Run it as root in an empty directory, in mount and network namespaces of its own. SYSTEM is as
# in machines.sh.
set -Eeuo pipefail
deb=$1 system=$2 with_two_disks=" ${*:3} "
scenarios=$(dirname "${BASH_SOURCE[0]}")
# shellcheck source=machines.sh
. "$scenarios/machines.sh"

show_logs() { for one in "${machines[@]}"; do on "$one" journalctl -n 15 -u zabfs || true; done; }
trap 'echo "line $LINENO failed: $BASH_COMMAND" >&2; show_logs >&2' ERR

mapfile -t commands < <(sed -n '/^zabfs bootstrap/,/^mount /{s/ *#.*//;p}' "$scenarios/../../README.md")
[ ${#commands[@]} = 4 ]
token=TOKEN

# follow MACHINE NUMBER: runs that line of the README.
follow() {
    local command=${commands[$2]/TOKEN/$token}
    [[ $with_two_disks != *" $1 "* ]] || command+=' --disk /srv/disk2'
    on "$1" sh -c "$command"
}

is_grown() {
    [ "$(on node1 zabfs metadata list | grep -cE 'leader|follower')" = 3 ] \
        && [ "$(on node1 zabfs status --json | jq '.pools[0].size')" = 3 ] && on node1 zabfs recovery check
}

ip link add br0 type bridge
ip link set br0 up
number=0
for machine in node1 node2 node3 client; do
    make_machine $machine 10.77.0.$((++number))
    ip link add $machine type veth peer name eth0 netns "$prefix$machine"
    ip link set $machine master br0 up
    # As Debian's installer leaves a machine: a gateway, and its own name on the loopback.
    echo 'gateway 10.77.0.254' >> $machine/etc/network/interfaces
    printf '127.0.1.1 %s\n' $machine >> $machine/etc/hosts
    [ $machine = node1 ] || echo '10.77.0.1 node1' >> $machine/etc/hosts
    mkdir $machine.disk{1,2}
    cp "$deb" $machine/root/zabfs.deb
    boot $machine --bind "$PWD/$machine.disk1:/srv/disk1" --bind "$PWD/$machine.disk2:/srv/disk2"
    on $machine dpkg --install /root/zabfs.deb > /dev/null
done

token=$(follow node1 0 | grep -o 'zabfs1-[^ ]*' | sed -n 1p)
follow node2 1
follow node3 1
follow client 2
follow client 3
head -c 5M /dev/urandom > client/root/file
on client sh -ec 'cp /root/file /mnt; sync /mnt/file; umount /mnt'

await is_grown
for machine in node1 node2 node3; do
    # Neither systemd nor zabfs serve has had to start anything twice.
    [ "$(on $machine systemctl show --property NRestarts --value zabfs)" = 0 ]
    if on $machine journalctl -q -u zabfs --grep 'it is tried again'; then false; fi
done
[ "$(on node1 zabfs status --json | jq '[.data[] | select(.up)] | length')" = $((1 + $#)) ]
follow client 3
on client cmp /root/file /mnt/file
echo "four machines were set up in $SECONDS s"
