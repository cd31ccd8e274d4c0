//! An operator's accidents: disks that are rolled back, moved or too small, lost systems, clones, and machines that return.

use crate::Row;
use crate::hosts::{Host, Site};
use crate::joining::{bootstrap, wait_until_grown};
use crate::second_day::{at, verify, write};

pub(crate) const TESTS: &[Row] = &[
    ("accidents::a_single_server_is_rolled_back_restored_and_reinstalled", (300, 300), |scene| {
        at(scene, single)
    }),
    ("accidents::intact_disks_are_taken_back_and_needed_ones_kept", (300, 300), |scene| at(scene, disks)),
    ("accidents::a_replacement_resumes_after_every_step", (400, 400), |scene| at(scene, interrupted)),
    ("accidents::groups_wait_for_a_late_or_a_newer_disk", (400, 400), |scene| at(scene, late)),
    ("accidents::older_backups_and_disks_override_nothing_newer", (400, 400), |scene| at(scene, older)),
    ("accidents::clones_and_lost_machines_form_no_second_cluster", (300, 300), |scene| at(scene, machines)),
];

fn stop(host: &Host) -> anyhow::Result<()> {
    host.run("pkill -f '^zabfs (serve|join|bootstrap|machine)'")?;
    host.wait("! pgrep -r R,S,D -f '^[^ ]*zabfs (serve|join|bootstrap|machine|[a-z]*-server)'")
}

fn start(host: &Host) -> anyhow::Result<()> {
    host.run("setsid zabfs serve >>\"$LOG\" 2>&1 &")?;
    host.wait("pgrep -r R,S,D -f '^[^ ]*zabfs [a-z]*-server'")
}

fn store(host: &Host, name: &str) -> anyhow::Result<()> {
    host.run("zabfs mount /mnt")?;
    write(host, name)?;
    host.run("zabfs umount /mnt").map(drop)
}

fn single(site: &Site<'_>) -> anyhow::Result<()> {
    let node = site.boot("node1")?;
    node.refuses("zabfs status", "zabfs bootstrap")?;
    node.run("mkdir a b")?;
    node.serve("zabfs bootstrap --disk a")?;
    store(&node, "kept")?;
    node.run("zabfs status | grep -x 'The cluster is healthy.'; zabfs metadata backup old.bak")?;
    stop(&node)?;
    node.run("cp -a /etc/zabfs etc; cp -a /var/lib/zabfs/metadata-1 .")?;
    start(&node)?;
    node.run("zabfs fs put data/kept/5000000 /secret")?;
    stop(&node)?;

    // The data disk is late, so the rolled-back server gives the secret's number to a sparse file.
    node.run("rm -r /etc/zabfs /var/lib/zabfs/metadata-1; cp -a etc /etc/zabfs; mv metadata-1 /var/lib/zabfs; mv a late")?;
    start(&node)?;
    node.run(
        "zabfs mount /mnt -o cache=strict; truncate -s 2M {data,/mnt}/sparse; zabfs umount /mnt; mv late a",
    )?;
    node.wait("{ zabfs status --check || true; } | grep 'rolled back: node1.data-1.*--survivor'")?;
    node.refuses("zabfs metadata backup outdated.bak", "rolled back")?;
    node.run("zabfs machine restore --survivor | grep 'generation 1'")?;
    // The leader cuts all files through one connection to port 7201.
    node.run("mkdir gone; split -b 200K data/kept/5000000 gone/; zabfs fs put gone /; zabfs fs rm -r /gone")?;
    node.run("[ $(grep -c ':1C21 01 ' /proc/net/udp || true) -lt 4 ]")?;
    verify(&node)?;

    node.run("rm data/sparse; zabfs disk replace a b; zabfs disk list | grep :7201; [ -z \"$(ls a)\" ]")?;
    node.run("zabfs machine restore old.bak --force --dry-run; zabfs fs ls / | grep sparse")?;
    node.run(
        "zabfs machine restore old.bak --force | grep 'This is generation 2'; zabfs metadata backup new.bak",
    )?;
    stop(&node)?;
    node.run("rm -r /etc/zabfs /var/lib/zabfs/*")?;
    node.refuses("zabfs machine restore new.bak", "give --disk")?;
    node.serve("zabfs machine restore new.bak --disk b")?;
    store(&node, "afterwards")?;
    verify(&node)?;
    node.wait("zabfs status --check && zabfs cert list | grep 'node1.admin-1 .*revoked'")
}

fn disks(site: &Site<'_>) -> anyhow::Result<()> {
    let (node1, node2, client) = (site.boot("node1")?, site.boot("node2")?, site.boot("client")?);
    let token = bootstrap(&node1)?;
    client.run(&format!("zabfs join {token} --role client"))?;
    node2.run("mkdir a b c")?;
    node2.serve(&format!("env ZABFS_DATA_OPTIONS='--capacity 64M' zabfs join {token} --disk a --disk b"))?;
    client.run("zabfs recovery wait; mkdir -p data/many; head -c 64M /dev/urandom | split -b 512K - data/many/; zabfs fs put data/many /")?;
    node2.wait(
        "{ zabfs disk remove a --dry-run 2>&1 || true; } | grep 'to data server 3, which has room for'",
    )?;
    node1.run("ip rule add ipproto udp sport 32768-60999 dport 7203 blackhole")?;
    node2.refuses("zabfs disk add c", "let UDP port 7203 through")?;

    // From here on the second machine has the only copies.
    node1.run("zabfs pool set data size 1; zabfs recovery wait")?;
    // It is refused until the small disks have reported the room of their surplus copies.
    node1.wait("zabfs data drain 1")?;
    node1.run("zabfs recovery wait")?;
    stop(&node2)?;
    node2.run("mv a other; mv b a; mv other b; cp -a a ../node1/copy")?;
    start(&node2)?;
    verify(&client)?;
    node1.refuses("zabfs disk add copy", "which runs on node2")?;

    stop(&node2)?;
    node2.run("rm -r /etc/zabfs /var/lib/zabfs/*; mv a ../node1/moved")?;
    let join = format!("zabfs join {token} --replace node2 --disk b");
    node2.refuses(&join, "only current copy on data server 3")?;
    node1.run("zabfs data lost 3 --yes-i-accept-data-loss")?;
    node1.refuses("zabfs disk add moved", "--take-back")?;
    node1.run("zabfs disk add moved --take-back")?;
    node2.serve(&join)?;
    node2.run("[ $(ls b) = data-2 ]; zabfs recovery wait")?;
    verify(&client)
}

fn late(site: &Site<'_>) -> anyhow::Result<()> {
    let node = site.boot("node1")?;
    let warns = |text: &str| node.wait(&format!("{{ zabfs status --check || true; }} | grep '{text}'"));
    node.run("mkdir a b c")?;
    node.serve("zabfs bootstrap --disk a")?;
    store(&node, "kept")?;
    node.run(
        "zabfs metadata backup old.bak; zabfs pool set data pg_num 48; zabfs disk add b; zabfs data drain 1",
    )?;
    node.wait("zabfs disk list | grep '^1 .* 0 B'")?;
    stop(&node)?;
    node.run("mv b late")?;
    start(&node)?;
    node.refuses("zabfs machine restore old.bak --force", "have no copy on the disks that run")?;
    warns("have moved from data server 1")?;
    node.run("zabfs disk add c | grep 'data server 102'; mv late b; zabfs recovery wait")?;
    verify(&node)?;

    stop(&node)?;
    node.run("cp -a b older")?;
    start(&node)?;
    node.wait("zabfs disk list | grep '^2 .* up '")?;
    stop(&node)?;
    node.run("rm -r b; mv older b")?;
    start(&node)?;
    warns("the disk of data server 2 was rolled back")?;
    node.run("zabfs data lost 2 --yes-i-accept-data-loss")?;
    node.wait("zabfs data salvage --or-empty --yes-i-accept-data-loss")?;
    verify(&node)
}

fn older(site: &Site<'_>) -> anyhow::Result<()> {
    let (node1, node2, node3) = (site.boot("node1")?, site.boot("node2")?, site.boot("node3")?);
    bootstrap(&node1)?;
    let change = |host: &Host, flags: &str| {
        host.run(&format!(
            "head -c 5M /dev/urandom >new; zabfs mount /mnt; mkdir -p ../node1/data
            for file in /mnt/file ../node1/data/file; do dd if=new of=$file bs=1M conv=notrunc,fsync {flags}; done
            zabfs umount /mnt"
        ))
    };
    change(&node1, "")?;
    node1.run("zabfs metadata backup short.bak")?;
    change(&node1, "seek=5")?;
    node1.run(
        "zabfs metadata backup long.bak; zabfs machine restore short.bak --force | grep 'within a day'",
    )?;
    node1.run("zabfs fs cat /file | cmp - <(head -c 5M data/file); zabfs fsck")?;
    node1.run("zabfs machine restore long.bak --force 2>&1 | grep 'another restore'; zabfs metadata backup alone.bak")?;
    verify(&node1)?;

    // An image of a running disk, on the machine that stops last and starts first.
    let token = node1.run("zabfs token create --uses 2")?;
    node2.serve(&format!("zabfs join {token}"))?;
    node3.serve(&format!("zabfs join {token}"))?;
    wait_until_grown(&node1)?;
    let (server, disk) = ("-f '^[^ ]*zabfs data-server'", "/var/lib/zabfs/data-1");
    node1.run(&format!(
        "pkill -STOP {server}; cp -a {disk} image; pkill -CONT {server}; zabfs recovery wait"
    ))?;
    stop(&node3)?;
    change(&node1, "")?;
    [&node2, &node1].into_iter().try_for_each(stop)?;
    node1.run(&format!("rm -r {disk}; mv image {disk}"))?;
    [&node1, &node3].into_iter().try_for_each(start)?;
    node1.wait("zabfs data list | grep -w 203 | grep -w up")?;
    start(&node2)?;
    node1.run("zabfs recovery wait")?;
    verify(&node1)?;

    // The backup knows only the machine that has missed a write.
    stop(&node1)?;
    change(&node2, "seek=2")?;
    [&node2, &node3]
        .into_iter()
        .try_for_each(|node| node.run("zabfs machine restore --follow").and_then(|_| stop(node)))?;
    start(&node1)?;
    node1.run("zabfs machine restore alone.bak >restored 2>&1 &")?;
    node1.wait("zabfs maintenance list | grep node3")?;
    [&node2, &node3].into_iter().try_for_each(start)?;
    node1.wait("grep 'leads the restored' restored")?;
    verify(&node1)
}

/// Every durable step of the command is a rename.
fn interrupted(site: &Site<'_>) -> anyhow::Result<()> {
    let node = site.boot("node1")?;
    node.run("mkdir 0")?;
    node.serve("zabfs bootstrap --disk 0")?;
    store(&node, "kept")?;
    for step in 1.. {
        let (old, calls) = (step - 1, "/^rename");
        let (replace, killer) = (
            format!("zabfs disk replace {old}/ {step}"),
            format!("strace -o /dev/null -e trace={calls} -e inject={calls}:signal=KILL:when={step}"),
        );
        let said = node.run(&format!(
            "mkdir {step}; {killer} {replace} || {{ [ $? = 137 ]; {replace}; echo killed; }}"
        ))?;
        node.run(&format!("[ $(find {old} {step} -name 'data-*' | wc -l) = 1 ]; zabfs disk list | grep ' up .*:7201 .*/{step}$'"))?;
        if !said.contains("killed") {
            anyhow::ensure!(step > 3, "only {step} steps were found");
            break;
        }
    }
    verify(&node)?;
    node.wait("zabfs status --check")
}

fn machines(site: &Site<'_>) -> anyhow::Result<()> {
    let [node1, node2, node3, clone] = ["node1", "node2", "node3", "node4"].map(|name| site.boot(name));
    let (node1, node2, node3, clone) = (node1?, node2?, node3?, clone?);
    let token = bootstrap(&node1)?;
    node2.serve(&format!("zabfs join {token}"))?;
    node3.serve(&format!("zabfs join {token}"))?;
    wait_until_grown(&node1)?;
    node3.run("cp -r --no-preserve=xattr /etc/zabfs ../node4/etc")?;
    clone.run("cp -r etc /etc/zabfs")?;
    for command in ["leave", "machine set-address node4", "disk remove 3", &format!("join {token}")] {
        clone.refuses(&format!("zabfs {command}"), "this is a clone of node3")?;
    }
    clone.run(&format!("zabfs leave --force; zabfs join {token} --role client"))?;

    stop(&node3)?;
    node3.run("rm -r /var/lib/zabfs/metadata-3")?;
    start(&node3)?;
    node3.run("zabfs machine rebuild; zabfs machine rebuild; zabfs recovery wait")?;

    // The mount dies without a chance to commit or save anything.
    clone.run("mkdir data; zabfs mount /mnt")?;
    node1.run("zabfs cluster stop")?;
    clone.run("for n in 1 2 3; do seq ${n}0000 | tee data/$n >/mnt/$n; done; pkill -KILL zabfs")?;
    node3.wait("[ $(zabfs metadata list | awk 'NR > 1 { print $4 }' | sort -u | wc -l) = 1 ]")?;
    for lost in [&node1, &node2] {
        lost.run("pkill -KILL zabfs")?;
    }
    node3.wait("zabfs status | grep 'no leader is known'")?;
    let restore = "zabfs machine restore --survivor --lost node1,node2";
    node3.run(&format!(
        "{restore} >first 2>&1 & until grep Restored first; do kill -0 $!; sleep 0.01; done; kill -KILL $!"
    ))?;
    node3.run(&format!(
        "{restore} | grep 'restored already'; [ $(zabfs maintenance list | grep -c node3) = 0 ]"
    ))?;
    for lost in [&node1, &node2] {
        start(lost)?;
        lost.wait("[ -e /var/lib/zabfs/metadata-?/superseded ]")?;
    }
    node3.wait("{ zabfs status --check || true; } | grep 'the machine node1 was given up'")?;
    node1.refuses("zabfs machine restore --survivor", "has revoked it")?;
    node3.run("zabfs pool set data min_size 1")?;
    verify(&clone)
}
