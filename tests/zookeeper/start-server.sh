#!/usr/bin/env bash
# Runs one metadata server in the foreground, in place of a ZooKeeper server that kazoo's test harness would start.
# All servers of a run must be started in one directory, which gets their certificates. They all vote.
#
#   ZABFS_BIN                         the program
#   ZK_ID, ZK_SIZE                    this server's number, and the number of servers
#   ZK_PEERS                          "1=HOST:PORT:...,2=..."; server N uses the UDP port PORT+N
#   ZK_WORKDIR                        this server's directory; its state goes to data/
#   ZK_CLIENT_PORT, ZK_SECURE_PORT    its ports for clients
#   ZK_TLS_CERT, ZK_TLS_KEY, ZK_TLS_CA
#   ZK_SUPER_DIGEST                   USER:HASH, or empty
#   ZK_SASL_USERS                     USER:PASSWORD,..., or empty
set -euo pipefail

IFS=: read -r _ base_port _ <<< "$ZK_PEERS"
cluster=$PWD/zabfs-$base_port-$ZK_SIZE
(
    flock 9
    [ -d "$cluster" ] || "$ZABFS_BIN" init --dir "$cluster" --metadata "$ZK_SIZE" --data 0 --base-port "$base_port"
) 9> "$cluster.lock"

flags=(--zookeeper-listen "$ZK_CLIENT_PORT")
if [ -f "${ZK_TLS_KEY:-}" ]; then
    flags+=(--zookeeper-tls-listen "$ZK_SECURE_PORT" --zookeeper-tls-cert "$ZK_TLS_CERT")
    flags+=(--zookeeper-tls-key "$ZK_TLS_KEY" --zookeeper-tls-ca "$ZK_TLS_CA")
fi
if [ -n "${ZK_SUPER_DIGEST:-}" ]; then
    printf '%s\n' "$ZK_SUPER_DIGEST" > "$ZK_WORKDIR/super-digest"
    flags+=(--zookeeper-super-digest "$ZK_WORKDIR/super-digest")
fi
if [ -n "${ZK_SASL_USERS:-}" ]; then
    tr , '\n' <<< "$ZK_SASL_USERS" > "$ZK_WORKDIR/sasl-users"
    flags+=(--zookeeper-sasl-users "$ZK_WORKDIR/sasl-users")
fi

# The export needs a quorum, so it is retried for as long as this server runs.
if [ "$ZK_ID" = 1 ]; then
    until "$ZABFS_BIN" zookeeper export --dir "$cluster" || ! kill -0 $$; do sleep 0.2; done &
fi
exec "$ZABFS_BIN" metadata-server --id "$ZK_ID" --dir "$ZK_WORKDIR/data" --cluster "$cluster/cluster.json" \
    --identity "$cluster/metadata-$ZK_ID/tls" "${flags[@]}"
