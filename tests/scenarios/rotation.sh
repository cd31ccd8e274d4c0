# shellcheck shell=bash
# Clients of every kind that run through a rotation. Each counts its rounds in a file, and ends at its first failed call.

CLIENTS=(mount s3 nbd zookeeper)
export AWS_EC2_METADATA_DISABLED=true no_proxy='*'

eventually() { until "$@" > /dev/null 2>&1; do sleep 0.1; done; }

mount_client() {
    head -c 300000 /dev/urandom > seed
    while :; do dd if=seed of=/mnt/new conv=fsync status=none; mv /mnt/new /mnt/file; cmp seed /mnt/file; echo; sleep 0.1; done
}

s3_client() {
    s3() {
        curl -fsS --aws-sigv4 aws:amz:us-east-1:s3 -u "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" \
            -H x-amz-content-sha256:UNSIGNED-PAYLOAD "http://127.0.0.1:9000/bucket$1" "${@:2}"
    }
    head -c 300000 /dev/urandom > object; s3 '' -X PUT
    while :; do s3 /key -T object; s3 /key | cmp - object; echo; sleep 0.1; done
}

nbd_client() {
    /usr/bin/python3 -u -m nbd -u nbd://127.0.0.1/disk -c '
import os, time
while True:
    data = os.urandom(65536); h.pwrite(data, 0); h.flush(); assert h.pread(65536, 0) == data; print(); time.sleep(0.1)'
}

zookeeper_client() {
    "${KAZOO:?}" -uc '
import time
from kazoo.client import KazooClient
client = KazooClient("node1:2181"); client.start(); client.create("/own", ephemeral=True)
while True:
    client.set("/own", b"value"); print(); time.sleep(0.1)'
}

start_clients() {
    mkdir /mnt/buckets; truncate -s 8M /mnt/disk; sync /mnt/disk
    setsid zabfs s3 --root /buckets >> "$LOG" 2>&1 &
    setsid zabfs nbd /disk >> "$LOG" 2>&1 &
    eventually curl -f http://127.0.0.1:9000/.health; eventually nbdinfo nbd://127.0.0.1/disk
    for client in "${CLIENTS[@]}"; do
        : > "$client.rounds"
        setsid bash -c "bash -eo pipefail -c '. ${BASH_SOURCE[0]}; ${client}_client'; touch $client.ended" >> "$client.rounds" 2>> "$LOG" &
    done
}

# Waits for two more rounds of each.
clients_go_on() {
    for client in "${CLIENTS[@]}"; do
        local before; before=$(wc -l < "$client.rounds")
        while [ "$(wc -l < "$client.rounds")" -lt $((before + 2)) ]; do
            [ ! -e "$client.ended" ] || { echo "the $client client has failed" >&2; return 1; }
            sleep 0.1
        done
    done
}
