#!/bin/bash
# Apache ZooKeeper for ../zookeeper: three servers on ports 2181 to 2183, which sync before they reply.
set -eu
# shellcheck source-path=SCRIPTDIR source=common.sh
. "$(dirname "$0")/common.sh"
[ "${2:-}" != down ] || down
apt_need zookeeper
[ "${2:-}" != install ] || exit 0
for id in 1 2 3; do
  mkdir -p "$W/zk$id"
  echo $id > "$W/zk$id/myid"
  cat > "$W/zk$id/zoo.cfg" <<CFG
tickTime=2000
initLimit=10
syncLimit=5
maxClientCnxns=0
admin.enableServer=false
dataDir=$W/zk$id
clientPort=218$id
clientPortAddress=127.0.0.1
server.1=127.0.0.1:2881:3881
server.2=127.0.0.1:2882:3882
server.3=127.0.0.1:2883:3883
CFG
  start "zk$id" java -Xmx2g -cp /usr/share/java/zookeeper.jar:/usr/share/java/slf4j-nop.jar \
    org.apache.zookeeper.server.quorum.QuorumPeerMain "$W/zk$id/zoo.cfg"
done
serves() ( exec 3<> "/dev/tcp/127.0.0.1/$1" && echo srvr >&3 && grep -qE 'Mode: (leader|follower)' <&3 )
for port in 2181 2182 2183; do wait_for 60 serves $port; done
