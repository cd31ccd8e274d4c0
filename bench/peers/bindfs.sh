#!/bin/bash
# bindfs pass-through FUSE over a plain directory.
# Settings: multi-threaded; attribute and entry caching of 1 s (bindfs's own default is none;
# set BINDFS_CACHE=0 for that); big_writes, as it is built on libfuse 2, which otherwise writes 4 KiB
# at a time.
set -eu
# shellcheck source-path=SCRIPTDIR source=common.sh
. "$(dirname "$0")/common.sh"
[ "${2:-}" != down ] || down
apt_need bindfs fuse3
[ "${2:-}" != install ] || exit 0
mkdir -p "$W/src"
t=${BINDFS_CACHE:-1}
mount_client() {
  start bindfs bindfs -f --multithreaded -o "big_writes,attr_timeout=$t,entry_timeout=$t,negative_timeout=0" "$W/src" "$MNT"
  wait_for 10 is_mounted
}
if [ "${2:-}" = remount ]; then remount bindfs; exit; fi
mount_client
