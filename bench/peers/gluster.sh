#!/bin/bash
# GlusterFS: one glusterd, a replica-3 volume of three local directories, the FUSE client.
# Volume options are the defaults.
# GlusterFS refuses loopback names for bricks, so an address that is not 127/8 is put on lo
# (GLUSTER_IP, default 10.213.7.1/32).
set -eu
# shellcheck source-path=SCRIPTDIR source=common.sh
. "$(dirname "$0")/common.sh"
[ "${2:-}" != down ] || down
apt_need glusterfs-server glusterfs-client fuse3
[ "${2:-}" != install ] || exit 0
IP=${GLUSTER_IP:-10.213.7.1}
lo_ip "$IP"
mount_client() {
  start glusterfs glusterfs -N --volfile-server="$IP" --volfile-id=gv -l "$LOG/client.log" "$MNT"
  wait_for 30 is_mounted
  wait_for 30 sh -c "echo x > '$MNT/.t'"
  rm -f "$MNT/.t"
}
if [ "${2:-}" = remount ]; then remount glusterfs; exit; fi
mkdir -p "$W/glusterd" "$W/run" /var/run/gluster /var/log/glusterfs
cat > "$W/glusterd.vol" <<CFG
volume management
    type mgmt/glusterd
    option working-directory $W/glusterd
    option run-directory $W/run
    option glusterd-sockfile $W/run/glusterd.socket
    option transport-type socket
    option transport.socket.bind-address $IP
    option transport.socket.listen-port 24007
    option transport.address-family inet
    option transport.socket.keepalive-time 10
    option transport.socket.keepalive-interval 2
    option ping-timeout 0
    option event-threads 1
    option max-port 60999
end-volume
CFG
start glusterd glusterd -N -f "$W/glusterd.vol" -p "$W/run/glusterd.pid" -l "$LOG/glusterd.log"
admin() { gluster --mode=script "--glusterd-sock=$W/run/glusterd.socket" "$@"; }
wait_for 30 admin volume list
if ! admin volume info gv >/dev/null 2>&1; then
  mkdir -p "$W/b1" "$W/b2" "$W/b3"
  admin volume create gv replica 3 "$IP:$W/b1" "$IP:$W/b2" "$IP:$W/b3" force >&2
fi
admin volume start gv >&2 || admin volume start gv force >&2
mount_client
# Bricks and the self-heal daemon are found by their pid files. Those of another network namespace are not ours.
find "$W/run" /var/run/gluster -name '*.pid' ! -name glusterd.pid | while read -r file; do
  pid=$(cat "$file")
  if [ "/proc/$pid/ns/net" -ef /proc/self/ns/net ]; then note_pid "$(basename "$file" .pid)" "$pid"; fi
done
