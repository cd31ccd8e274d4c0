//! Setting up a cluster with one command per machine, and keeping machines out.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use anyhow::{Context, ensure};
use cluster_tests::programs;
use serde_json::Value;

use crate::Row;
use crate::hosts::{Host, Site};
use crate::scene::Scene;

pub(crate) const TESTS: &[Row] = &[
    ("joining::five_machines_join_and_the_first_is_replaced", (150, 150), five_machines),
    ("joining::tokens_certificates_and_requests_are_refused_and_counted", (120, 120), refusals),
    ("joining::a_cluster_from_init_switches_joining_on", (60, 60), after_init),
];

/// Stands in for systemd: it runs the unit's command.
const SYSTEMCTL: &str = r#"#!/bin/bash
[ "$1" = enable ] || exit 0
eval "setsid $(sed -n 's/^ExecStart=//p' "/etc/systemd/system/$3") >>\"\$LOG\" 2>&1 &"
"#;

pub(crate) fn bootstrap(host: &Host) -> anyhow::Result<String> {
    let output = host.serve("zabfs bootstrap")?;
    ensure!(output.contains("cache=full"), "{output}");
    Ok(output
        .split_whitespace()
        .find(|word| word.starts_with("zabfs1-"))
        .context("no token was printed")?
        .to_owned())
}

/// Until there are three voters, and three clean copies of which two must be written.
pub(crate) fn wait_until_grown(host: &Host) -> anyhow::Result<()> {
    host.wait("[ $(zabfs metadata list | grep -cE 'leader|follower') = 3 ]")?;
    host.wait("zabfs status --json | grep '\"min_size\": 2' && zabfs status --check")?;
    let status: Value = serde_json::from_str(&host.run("zabfs status --json")?)?;
    ensure!(status["pools"][0]["size"] == 3, "{status}");
    Ok(())
}

fn five_machines(scene: &Scene) -> anyhow::Result<()> {
    let site = Site::new(scene, &["node1", "node2", "node3", "node4", "client1", "client2"])?;
    site.explain(grow_and_replace(&site))
}

fn grow_and_replace(site: &Site<'_>) -> anyhow::Result<()> {
    let (node1, node2, node3) = (site.boot("node1")?, site.boot("node2")?, site.boot("node3")?);
    let (client1, client2) = (site.boot("client1")?, site.boot("client2")?);
    let token = bootstrap(&node1)?;
    ensure!(token.contains("@node1:7101"), "{token}");
    let write = |name: &str| {
        client1.run(&format!(
            "mkdir -p data/{name}; for size in 1 9000 300000 9000000; do head -c $size /dev/urandom >data/{name}/$size; done
             cp -r data/{name} /mnt/; sync /mnt/{name}/* /mnt/{name} /mnt"
        ))
    };
    client1.run(&format!("zabfs join {token} --role client"))?;
    let said = client1.run("mount -t zabfs node1:/ /mnt 2>&1")?;
    ensure!(!said.contains("INFO"), "{said}");
    write("one-copy")?;

    node2.serve(&format!("zabfs join {token}"))?;
    node2.run("zabfs metadata list | grep observer")?;
    fs::write(node3.dir.join("bin/systemctl"), SYSTEMCTL)?;
    fs::set_permissions(node3.dir.join("bin/systemctl"), fs::Permissions::from_mode(0o755))?;
    node3.run(&format!("mkdir -p /run/systemd/system 'big disk'; zabfs join {token} --disk 'big disk'; ls 'big disk/data-3/store'"))?;
    wait_until_grown(&node2)?;
    client2.run(&format!(
        "echo {token} | zabfs join - --role client
         echo 'node1:/ /mnt zabfs _netdev,nofail 0 0' >/etc/fstab; mount -a; mount -a
         [ $(grep -c ' /mnt ' /proc/self/mounts) = 1 ]"
    ))?;
    write("three-copies")?;

    drop(node1);
    write("during-the-loss")?;
    let node4 = site.boot("node4")?;
    let token = node2.run("zabfs token create")?;
    node4.serve(&format!("zabfs join {token} --replace node1"))?;
    wait_until_grown(&node4)?;
    node4.run("[ $(zabfs cert list | grep -c '^node1.*revoked') = 4 ]")?;

    drop(node2);
    client2.run(&format!("zabfs umount /mnt; mount /mnt; diff -r '{}/data' /mnt", client1.dir.display()))?;
    Ok(())
}

fn refusals(scene: &Scene) -> anyhow::Result<()> {
    let site = Site::new(scene, &["server", "other", "guest"])?;
    let run = || {
        let (server, guest) = (site.boot("server")?, site.boot("guest")?);
        bootstrap(&server)?;
        server.run("mount -t zabfs server:/ /mnt; mkdir -m 1777 /mnt/shared; echo secret >/mnt/private")?;
        refuse_tokens(&site, &server, &guest)?;
        confine(&server, &guest)?;
        lock_out(&server, &guest)?;
        renew(&server, &guest)?;
        let counts: Value = serde_json::from_str(&server.run("zabfs cert refusals --json")?)?;
        for name in ["expired_tokens", "reused_tokens", "foreign_tokens"] {
            ensure!(counts[name] == 1, "{name}: {counts}");
        }
        for name in ["revoked_certificates", "outside_subtree", "squashed"] {
            ensure!(counts[name].as_u64() > Some(0), "{name}: {counts}");
        }
        Ok(())
    };
    site.explain(run())
}

fn refuse_tokens(site: &Site<'_>, server: &Host, guest: &Host) -> anyhow::Result<()> {
    let expired = server.run("zabfs token create --ttl 1s")?;
    let foreign = bootstrap(&site.boot("other")?)?;
    let (foreign, _) = foreign.split_once('@').context("a token has addresses")?;
    guest.refuses(&format!("zabfs join {foreign}@server:7101"), "the token is for another cluster")?;
    server.wait("zabfs token list | grep expired")?;
    guest.refuses(&format!("zabfs join {expired}"), "the token has expired")?;
    let token = server.run("zabfs token create --subtree /shared --root-squash")?;
    guest.refuses(&format!("zabfs join {token} --role data"), "does not allow the role data")?;
    guest.run(&format!("zabfs join {token}"))?;
    guest.refuses(&format!("zabfs join {token}"), "has joined a cluster already")?;
    guest.refuses(&format!("zabfs join {token} --dir second"), "the token has been used already")
}

fn confine(server: &Host, guest: &Host) -> anyhow::Result<()> {
    guest.refuses("mount -t zabfs server:/ /mnt", "outside the subtree /shared")?;
    guest.refuses("echo 'remove /private' | zabfs txn", "outside the subtree /shared")?;
    server.run("head -c 100000 /dev/urandom >/mnt/shared/roots; chmod 644 /mnt/shared/roots")?;
    guest
        .run("mount -t zabfs server:/shared /mnt; [ $(wc -c </mnt/roots) = 100000 ]; cat /mnt/roots >copy")?;
    guest.refuses("dd if=/dev/zero of=/mnt/roots count=1 conv=notrunc,fsync", "Permission denied")?;
    guest.run("mkdir /mnt/d; for n in $(seq 20); do cp copy /mnt/d/$n; done; exec 3</mnt/d/1; rm /mnt/d/1; cmp copy - <&3")?;
    guest.refuses("chown 0 /mnt/d/2", "Operation not permitted")?;
    guest.refuses("chmod 600 /mnt/roots", "Operation not permitted")?;
    guest.refuses("zabfs top -n 1", "outside the subtree /shared")?;
    server.run("cd /mnt/shared; cmp roots d/2; [ $(stat -c %u:%g d/2) = 65534:65534 ]")?;
    Ok(())
}

fn renew(server: &Host, guest: &Host) -> anyhow::Result<()> {
    let token = server.run("zabfs token create --role client --lifetime 30s")?;
    guest.run(&format!(
        "zabfs join {token} --dir brief --name brief; cp brief/client/tls/cert.pem first.pem
         mkdir brief-mount; zabfs mount --dir brief brief-mount"
    ))?;
    guest.wait("! cmp -s first.pem brief/client/tls/cert.pem")?;
    guest.run("cp copy brief-mount/renewed; zabfs status --dir brief; zabfs umount brief-mount")?;
    server.run("cmp /mnt/renewed /mnt/shared/roots").map(drop)
}

fn lock_out(server: &Host, guest: &Host) -> anyhow::Result<()> {
    guest.run("setsid flock /mnt/d/2 sleep infinity >/dev/null 2>&1 &")?;
    server.wait("! flock -n /mnt/shared/d/2 true")?;
    server.run("zabfs session evict $(zabfs session list | awk '/guest.client/ { print $1 }'); flock -n /mnt/shared/d/2 true")?;
    guest.wait("cp copy /mnt/d/again && sync /mnt/d/again")?;
    guest.run("dd if=copy of=/mnt/d/3 conv=notrunc,fsync")?;

    server.refuses("zabfs cert revoke server", "zabfs: refused: 'server.")?;
    // A running mount hears of its eviction, and may hang up first.
    guest.run("pkill -STOP zabfs")?;
    server.run("zabfs cert revoke guest")?;
    // The metadata server and the data server each close the mount's connection, and log that once.
    server.wait("[ $(grep -c 'Closed the connection.*has been revoked' \"$LOG\") -ge 2 ]")?;
    guest.run("pkill -CONT zabfs")?;
    guest.refuses("zabfs status", "'guest.client-2' has been revoked")?;
    server.run("zabfs cert unrevoke guest.client-2")?;
    guest.wait("cmp copy /mnt/d/again && touch /mnt/d/back")
}

fn after_init(scene: &Scene) -> anyhow::Result<()> {
    let cluster = scene.cluster()?;
    let (zabfs, dir) = (programs::zabfs_binary()?, cluster.layout().dir().display().to_string());
    let script = format!(
        r#"zabfs() {{ '{}' "$@"; }}
        export ZABFS_DIR='{dir}'
        fails() {{ local message=$1; shift; if "$@" 2>error; then false; else grep -q "$message" error; fi; }}
        fails 'zabfs token enable' zabfs token create
        zabfs cert issue --dir "$ZABFS_DIR" --role client --name old --subtree /a
        fails 'has other limits' zabfs cert issue --dir "$ZABFS_DIR" --role client --name old
        zabfs cert revoke old
        until fails 'has been revoked' zabfs status --identity "$ZABFS_DIR/old/tls"; do sleep 0.1; done
        fails 'member of the metadata quorum' zabfs cert revoke metadata-1
        zabfs token enable
        zabfs join "$(zabfs token create --role client)" --dir laptop --name laptop
        zabfs status --dir laptop
        zabfs cert list | grep laptop.client-101
        zabfs cert export-ca safe
        cmp safe/ca/ca.key "$ZABFS_DIR/ca/ca.key"
        zabfs cert issue --dir safe --role admin --name rescue
        zabfs token list --identity safe/rescue/tls | grep 1/1
        zabfs cert issue --dir safe --role metadata --id 2 --name metadata-2 --out restore/metadata-2/tls"#,
        zabfs.display()
    );
    scene.bash(50, &script).map(drop).map_err(|error| cluster.with_logs(error))
}
