#!/usr/bin/env bash
# second_day.sh DEB SYSTEM: the manual's commands for disks, machines and restores under a real systemd, while a client writes.
# Run it as root in an empty directory, in mount and network namespaces of its own. SYSTEM is as in machines.sh.
# shellcheck disable=SC2016
set -Eeuo pipefail
deb=$1 system=$2
# shellcheck source=machines.sh
. "$(dirname "${BASH_SOURCE[0]}")/machines.sh"

show_logs() { for one in "${machines[@]}"; do on "$one" journalctl -n 15 -u zabfs -u writer || true; done; }
trap 'echo "line $LINENO failed: $BASH_COMMAND" >&2; show_logs >&2' ERR

written() { wc -l < client/var/sums; }
has_written() { [ "$(written)" -ge "$1" ]; }
# The client gets ten more files acknowledged.
step() { await has_written $(($(written) + 10)); echo "$SECONDS s, $(written) files: $*"; }
power_off() { on "$1" systemctl poweroff || true; wait "${nspawn[$1]}"; await remove_groups "$1"; }
lose() { echo 1 > "$groups/$prefix$1/cgroup.kill"; await remove_groups "$1"; }
token() { on node1 zabfs token create 2> /dev/null; }
is_whole() { on node1 zabfs recovery wait --timeout 300 > /dev/null; }
has_voters() { [ "$(on node1 zabfs metadata list | grep -cE 'leader|follower')" = "$1" ]; }

ip link add br0 type bridge
ip link set br0 up
number=0
for machine in node1 node2 node3 node4 node5 client; do
    make_machine $machine 10.77.0.$((++number))
    ip link add $machine type veth peer name eth0 netns "$prefix$machine"
    ip link set $machine master br0 up
    echo '10.77.0.1 node1' >> $machine/etc/hosts
    mkdir -p $machine/srv/{disk2,disk3} $machine/var/log/journal
    cp "$deb" $machine/root/zabfs.deb
    boot $machine
    on $machine dpkg --install /root/zabfs.deb > /dev/null
done

cat > client/usr/local/bin/writer << 'END'
#!/bin/bash
# /var/sums lists the files whose fsync has returned.
while sleep 0.2; do
    name=$(date +%s%N)
    head -c $((RANDOM % 4 * 50000 + 10)) /dev/urandom > /run/next
    if cp /run/next "/mnt/$name" && sync "/mnt/$name" /mnt; then
        echo "$(sha256sum < /run/next | cut -d ' ' -f 1)  /mnt/$name" >> /var/sums
    else
        zabfs resume /mnt
    fi
done
END
chmod +x client/usr/local/bin/writer
touch client/var/sums
printf '[Unit]\nRequiresMountsFor=/mnt\n[Service]\nExecStart=/usr/local/bin/writer\n[Install]\nWantedBy=multi-user.target\n' \
    > client/etc/systemd/system/writer.service

on node1 zabfs bootstrap --address 10.77.0.1 > /dev/null
for machine in node2 node3; do on $machine zabfs join "$(token)"; done
on client zabfs join "$(token)" --role client > /dev/null
echo 'node1:/ /mnt zabfs _netdev,nofail 0 0' > client/etc/fstab
on client sh -c 'systemctl daemon-reload && systemctl enable --quiet --now writer'
await has_voters 3
step 'three servers'

on node2 mount -t tmpfs -o size=2G disk /srv/disk2
on node2 zabfs disk add /srv/disk2
is_whole
step 'a disk is added'

on node2 sh -c 'umount -l /srv/disk2; kill -KILL "$(grep -las "/srv/disk[2]/data" /proc/[0-9]*/cmdline | cut -d / -f 3)"'
if on node2 systemctl restart zabfs 2> /dev/null; then echo 'a start without a disk has succeeded' >&2; false; fi
await on node2 systemctl is-active zabfs
on node2 journalctl -p err -u zabfs | grep 'mount its disk' > /dev/null
[ -z "$(ls node2/srv/disk2)" ]
on node2 zabfs disk replace /srv/disk2 /srv/disk3
is_whole
step 'a dead disk is replaced'

sed -i s/10.77.0.3/10.77.0.33/ node3/etc/network/interfaces
on node3 sh -c 'ip address flush dev eth0 && ip address add 10.77.0.33/24 dev eth0'
on node3 zabfs machine set-address 10.77.0.33
is_whole
step 'an address is changed'

for machine in client node1 node2 node3; do power_off $machine; done
boot client
await on client journalctl -b -u mnt.mount --grep 'does not answer yet'
for machine in node1 node2 node3; do boot $machine; done
is_whole
step 'everything is rebooted, the client first'
[ -z "$(find client.upper -path "client.upper/mnt/*")" ]

on node4 zabfs join "$(token)"
on node1 zabfs machine remove node3
on node3 zabfs leave
await has_voters 3
is_whole
step 'a machine is retired'

# A survivor may lack what the other two had acknowledged last, so the writer pauses for the blow.
on client systemctl kill --signal=STOP writer
await on node1 sh -c '[ "$(zabfs metadata list | awk "NR > 1 { print \$4 }" | sort -u | wc -l)" = 1 ]'
lose node2
lose node4
on client systemctl kill --signal=CONT writer
on node1 zabfs machine restore --survivor --lost node2,node4
for machine in node3 node5; do on $machine zabfs join "$(token)"; done
await has_voters 3
is_whole
step 'two of three metadata servers are lost and replaced'

on client sh -ec 'systemctl stop writer; umount /mnt; mount /mnt; sha256sum --check --quiet /var/sums'
on node1 zabfs events
on node1 systemd-analyze security zabfs | tail -n 1

on node5 dpkg --install /root/zabfs.deb > /dev/null
on node5 systemctl is-active --quiet zabfs
on node5 dpkg --purge zabfs > /dev/null
on node5 sh -ec 'if systemctl is-active --quiet zabfs; then exit 1; fi; [ -z "$(find /etc/systemd /usr/sbin -name "*zabfs*")" ]; ls -d /var/lib/zabfs/data-*/store'
on node5 dpkg --install /root/zabfs.deb > /dev/null
is_whole
echo "all $(written) checksums are right"
