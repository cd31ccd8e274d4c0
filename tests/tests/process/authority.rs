//! Replacing the certificate authority, and backups that are encrypted.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::ensure;
use cluster_tests::programs;
use protocol::identity::{Identity, Roles};
use protocol::transport::{Expect, TransportError};

use crate::Row;
use crate::hosts::{Host, Site};
use crate::joining::{bootstrap, wait_until_grown};
use crate::scene::Scene;
use crate::second_day::{at, verify, write};

pub(crate) const TESTS: &[Row] = &[
    ("authority::two_rotations_fail_no_call_and_a_sleeper_returns", (300, 300), |scene| at(scene, rotations)),
    ("authority::a_stolen_key_is_of_no_use_and_a_backup_revives_none", (300, 300), |scene| at(scene, theft)),
    ("authority::a_cluster_by_hand_rotates_and_waits_for_an_old_release", (120, 120), by_hand),
];

/// A key pair of age, and another private key.
const PRIVATE: &str = "AGE-SECRET-KEY-1TJHRPYREZYYAX58HTKDUMWTMVZM8EYEZWLZV5AX24AHQTTLJ525SQG94MA";
pub(crate) const PUBLIC: &str = "age10fjvcnny45tsuhkz0qh8pna2zcjs4tjph9vlaf5t8v88y3ahfsqqyju3px";
const OTHER: &str = "AGE-SECRET-KEY-1MKHQZ5249U4NJY0GEWELKN7HFN9NQEU3MCSR8PS9YTZ3SS8P3AHS4A47N7";

/// Issues an administrator's certificate with the present key, into `NAME/thief/tls`.
fn steal(host: &Host, name: &str) -> anyhow::Result<()> {
    host.run(&format!("zabfs cert export-ca {name}; zabfs cert issue --dir {name} --role admin --name thief"))
        .map(drop)
}

/// Checks that each of these servers refuses the certificate in `tls`, whose holder also trusts the authority in `present`.
fn refuse_on(tls: &Path, present: &str, servers: &[SocketAddr]) -> anyhow::Result<()> {
    let read = |name| std::fs::read_to_string(tls.join(name));
    let identity =
        Identity::from_pem(&format!("{}{present}", read("ca.pem")?), &read("cert.pem")?, &read("key.pem")?)?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let endpoint = fs_client::mount::bind(servers, identity)?;
        for server in servers {
            let refusal = endpoint.connect(*server, Expect { roles: Roles::SERVERS, id: None }).await;
            ensure!(
                matches!(&refusal, Err(TransportError::RefusedByPeer { why, .. }) if why.contains("has been replaced")),
                "{server}: {refusal:?}"
            );
        }
        Ok(())
    })
}

/// The same for the thief's certificate, on the ports of three machines.
fn refuse_thief(site: &Site<'_>, host: &Host, name: &str) -> anyhow::Result<()> {
    let machines = [site.reach("node1")?, site.reach("node2")?, site.reach("node3")?];
    let servers =
        Vec::from_iter(machines.iter().flat_map(|ip| [7101, 7201].map(|port| SocketAddr::new(*ip, port))));
    refuse_on(&host.dir.join(name).join("thief/tls"), &host.run("cat /etc/zabfs/admin/tls/ca.pem")?, &servers)
}

fn rotations(site: &Site<'_>) -> anyhow::Result<()> {
    let [node1, node2, node3, sleeper, client] =
        ["node1", "node2", "node3", "node4", "client"].map(|name| site.boot(name));
    let (node1, node2, node3, sleeper, client) = (node1?, node2?, node3?, sleeper?, client?);
    let token = bootstrap(&node1)?;
    node1.run("zabfs zookeeper enable")?;
    [&node2, &node3].iter().try_for_each(|node| node.serve(&format!("zabfs join {token}")).map(drop))?;
    sleeper.run(&format!("zabfs join {token} --role client"))?;
    client.run(&format!("zabfs join {token} --role client; mount -t zabfs node1:/ /mnt"))?;
    wait_until_grown(&node1)?;
    write(&client, "first")?;
    let (script, kazoo) = (
        programs::workspace().join("tests/scenarios/rotation.sh"),
        programs::target_directory().join("tools/kazoo/bin/python"),
    );
    let clients = |call: &str| {
        client.run(&format!("export KAZOO='{}'; . '{}'; {call}", kazoo.display(), script.display()))
    };
    client.wait("</dev/tcp/node1/2181")?;
    clients(&format!(
        "export {}; start_clients; clients_go_on",
        node1.run("zabfs s3 key create me | xargs")?
    ))?;
    steal(&node1, "before")?;
    // Its session stays, and holds no rotation up.
    node3.run("! zabfs snapshot run /first --name j --at j -- sh -c 'kill -KILL $PPID'; umount -l j")?;

    node1.run("zabfs cert rotate-ca --dry-run; cmp before/ca/ca.pem /etc/zabfs/admin/tls/ca.pem")?;
    node1.refuses("zabfs cert rotate-ca --timeout 1", "node4 (node4.client-")?;
    // A command of the library renews, and another machine can go on with the rotation.
    sleeper.run("zabfs fs ls /; [ $(grep -c BEGIN /etc/zabfs/client/tls/ca.pem) = 3 ]")?;
    node2.run("zabfs cert rotate-ca")?;
    clients("clients_go_on")?;
    refuse_thief(site, &node1, "before")?;
    sleeper.run("zabfs fs ls /; [ $(grep -c BEGIN /etc/zabfs/client/tls/ca.pem) = 1 ]")?;

    node3.run("zabfs cert rotate-ca --without node4 | grep 'Locked out: node4'")?;
    clients("clients_go_on")?;
    node1.run("zabfs cert list | grep outdated | cut -d ' ' -f 1 | xargs | grep -x 'node4.client-.'")?;
    node1.run("zabfs cert export-ca before; cmp before/ca/ca.pem /etc/zabfs/admin/tls/ca.pem; grep thief before/ca/issued")?;
    sleeper.refuses("zabfs status --wait 1", "`zabfs join TOKEN` on that machine")?;
    sleeper.run("! zabfs fs ls / 2>said; grep 'zabfs join TOKEN' said | grep -v 'was found within'")?;
    sleeper
        .run(&format!("zabfs join {}; zabfs fs ls /first", node1.run("zabfs token create --role client")?))?;
    client.run("mkdir fresh; zabfs mount fresh; diff -r data/first fresh/first")?;
    Ok(())
}

fn theft(site: &Site<'_>) -> anyhow::Result<()> {
    let [node1, node2, node3, client] = ["node1", "node2", "node3", "client"].map(|name| site.boot(name));
    let (node1, node2, node3, client) = (node1?, node2?, node3?, client?);
    let token = bootstrap(&node1)?;
    [&node2, &node3].iter().try_for_each(|node| node.serve(&format!("zabfs join {token}")).map(drop))?;
    client.run(&format!("zabfs join {token} --role client; mount -t zabfs node1:/ /mnt"))?;
    wait_until_grown(&node1)?;
    write(&client, "first")?;
    node1.run("zabfs s3 key create known")?;
    encrypt(&node1)?;
    steal(&node1, "stolen")?;
    node1.run("zabfs token create --identity stolen/thief/tls >thiefs-token")?;
    node1.run("for admin in node1.admin-1 node2.admin-2; do zabfs cert revoke $admin --identity stolen/thief/tls; done")?;

    node1.refuses("zabfs cert rotate-ca --compromised --timeout 1", "no majority")?;
    node1.refuses("zabfs cert rotate-ca", "--compromised' is unfinished")?;
    node1.run(&format!("cp -r /etc/zabfs/new-ca '{}'", node2.dir.display()))?;
    node2.run("mv new-ca /etc/zabfs; zabfs cert rotate-ca --compromised --without node3 >said 2>&1; grep 'S3 access keys.*known' said; grep 'Locked out: client, node3' said")?;
    node2.run("grep 'are revoked.*: node1.admin-1$' said; zabfs cert unrevoke node1.admin-1")?;
    let token = node2.run("zabfs token create --uses 2")?;
    node3.run(&format!("cp /etc/zabfs/admin/tls/key.pem old.key; zabfs join {token}; ! cmp -s old.key /etc/zabfs/admin/tls/key.pem"))?;
    node1.refuses("zabfs cert rotate-ca --compromised", "was complete already")?;
    node1.run("[ ! -e /etc/zabfs/new-ca ]; [ $(zabfs token list | wc -l) = 2 ]")?;
    refuse_thief(site, &node1, "stolen")?;
    // The mount that has run all along takes its new certificate.
    client.run(&format!("zabfs join {token}"))?;
    client.wait("diff -r data /mnt")?;
    write(&client, "second")?;
    verify(&client)?;
    client.run("zabfs umount /mnt; rm -r data/second")?;

    node1.run("zabfs cert export-ca present; cp -r present/ca /etc/zabfs/new-ca")?;
    [&node2, &node3].iter().try_for_each(|node| node.run("zabfs machine restore --follow").map(drop))?;
    node1.run(
        "zabfs machine restore meta.bak --key key --force 2>&1 | grep 'S3 access keys.*known'; cmp present/ca/ca.pem /etc/zabfs/admin/tls/ca.pem",
    )?;
    node1.run("zabfs cert export-ca restored; cmp present/ca/ca.key restored/ca/ca.key")?;
    node1.run(&format!("zabfs config get metadata_backup_recipient | grep {PUBLIC}"))?;
    wait_until_grown(&node1)?;
    refuse_thief(site, &node1, "stolen")?;
    client.run("zabfs fs ls /")?;
    node1.run("zabfs cert list | tee /dev/stderr | grep '^client.client-.* accepted'")?;
    verify(&client)
}

/// Leaves an encrypted `meta.bak`, and its `key`.
fn encrypt(host: &Host) -> anyhow::Result<()> {
    host.run(&format!(
        "echo {PRIVATE} >key; echo {OTHER} >other; {{ zabfs doctor || true; }} | grep 'not encrypted'"
    ))?;
    host.refuses(&format!("zabfs config set metadata_backup_recipient {PRIVATE}"), "not 'AGE-SECRET-KEY-…'")?;
    // The leader serves two at once, and the first scheduled ones may be under way.
    host.wait(&format!("zabfs metadata backup meta.bak --recipient {PUBLIC} | grep encrypted"))?;
    host.run(&format!("zabfs config set metadata_backup_recipient {PUBLIC}"))?;
    host.run(
        "zabfs metadata backup meta.bak --verify --key key; zabfs config set metadata_backup_interval 2s",
    )?;
    host.wait("zabfs metadata backup $(ls /var/lib/zabfs/backups/* | tail -1) --verify --key key")?;
    host.run("zabfs config set metadata_backup_interval 1h")?;
    host.refuses("zabfs machine restore meta.bak --force", "give its private key with --key")?;
    host.refuses("zabfs machine restore meta.bak --force --key other", "encrypted to another key")?;
    host.run("[ -z \"$(find /etc/zabfs /var/lib/zabfs/metadata-1 -name '*restor*')\" ]").map(drop)
}

/// The servers run from the directory of `zabfs init`, so their new files need no copying.
fn by_hand(scene: &Scene) -> anyhow::Result<()> {
    let cluster = scene.cluster()?;
    scene.mount(&cluster, "mnt")?;
    let script = format!(
        r#"zabfs() {{ '{}' "$@"; }}
        export ZABFS_DIR='{}'
        fails() {{ local message=$1; shift; if "$@" 2>error; then false; else grep -q "$message" error || {{ cat error; false; }}; fi; }}
        head -c 300000 /dev/urandom | tee data >mnt/file; sync mnt/file; mkdir far
        zabfs cert issue --dir "$ZABFS_DIR" --role client --name far --read-only; cp -r "$ZABFS_DIR/far/tls" copy; cp -r copy first
        zabfs mount far --identity copy
        fails '(far does not have its new files)' zabfs cert rotate-ca --timeout 2
        cp "$ZABFS_DIR"/far/tls/*.pem copy
        until [ $(grep -c BEGIN "$ZABFS_DIR/far/tls/ca.pem") = 1 ]; do fails 'is unfinished' zabfs cert rotate-ca --timeout 1; done
        cp "$ZABFS_DIR"/far/tls/*.pem copy
        zabfs cert rotate-ca; cp data mnt/second; sync mnt/second; cmp data far/second
        fails 'has been replaced' zabfs status --identity first --wait 1
        fails 'Read-only' zabfs fs mkdir /no --identity copy
        zabfs cert issue --dir "$ZABFS_DIR" --role client --name later; zabfs fs ls / --identity "$ZABFS_DIR/later/tls"

        zabfs umount far; cp -r "$ZABFS_DIR/admin/tls" second; rm -r "$ZABFS_DIR/ca"
        zabfs cert rotate-ca --compromised; grep -q far "$ZABFS_DIR/ca/issued"
        zabfs fs cat /file | cmp - data"#,
        programs::zabfs_binary()?.display(),
        cluster.layout().dir().display()
    );
    scene.bash(110, &script).map_err(|error| cluster.with_logs(error))?;
    let servers = cluster
        .servers()?
        .into_iter()
        .map(|server| cluster.address(server))
        .collect::<Result<Vec<_>, _>>()?;
    let present = std::fs::read_to_string(cluster.layout().dir().join("ca/ca.pem"))?;
    ["first", "second"].iter().try_for_each(|name| refuse_on(&scene.dir().join(name), &present, &servers))
}
