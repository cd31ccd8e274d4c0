//! The manual's task pages: their own code blocks run on a machine from `zabfs bootstrap`.

use std::fs;

use anyhow::{Context, anyhow, ensure};
use cluster_tests::programs::workspace;
use protocol::version::OLDEST;

use crate::Row;
use crate::hosts::{Host, Site};
use crate::joining::bootstrap;
use crate::scene::Scene;

pub(crate) const TESTS: &[Row] = &[
    ("tasks::files_and_objects_move_in", (60, 60), |scene| on_a_host(scene, move_in)),
    ("tasks::servers_keep_everything_on_the_encrypted_disk", (60, 60), |scene| on_a_host(scene, encrypt)),
    ("tasks::a_slow_mount_is_examined_and_tuned", (60, 60), |scene| on_a_host(scene, examine)),
    ("tasks::a_machine_is_upgraded", (60, 60), |scene| on_a_host(scene, upgrade)),
];

const MOVING_IN: &str = "docs/use/MOVING-IN.md";
const ENCRYPTION: &str = "docs/operate/ENCRYPTION.md";
const SLOW: &str = "docs/operate/SLOW.md";
const UPGRADES: &str = "docs/operate/UPGRADES.md";

/// The host gets its own `/mnt` and `/srv`, so that the pages' paths stay as they are.
fn on_a_host(scene: &Scene, task: fn(&Host) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let site = Site::new(scene, &["node1"])?;
    let host = site.boot("node1")?;
    host.run("mkdir -p mnt/z mnt/nfs srv; mount --bind mnt /mnt; mount --bind srv /srv")?;
    site.explain(task(&host))
}

/// The code blocks below a heading. Their number is fixed, so that a new one cannot stay untested.
fn blocks<const COUNT: usize>(page: &str, heading: &str) -> anyhow::Result<[String; COUNT]> {
    let text = fs::read_to_string(workspace().join(page))?;
    let section = text.split("\n## ").find(|section| section.lines().next() == Some(heading));
    let section = section.with_context(|| format!("{page} has no heading '{heading}'"))?;
    let found: Vec<_> = section.split("```").skip(1).step_by(2).map(|code| code.trim().to_owned()).collect();
    <[String; COUNT]>::try_from(found)
        .map_err(|found| anyhow!("expected {COUNT} blocks below '{heading}' in {page}: {found:?}"))
}

fn move_in(host: &Host) -> anyhow::Result<()> {
    bootstrap(host)?;
    host.run("zabfs mount /mnt/z")?;
    compare_user_ids(host)?;
    copy_from_nfs(host)?;
    copy_from_s3(host)
}

fn compare_user_ids(host: &Host) -> anyhow::Result<()> {
    let [compare] = blocks(MOVING_IN, "User ids")?;
    host.run("echo app:x:4001:4001::/:/bin/false >>/etc/passwd; echo app:x:4001: >>/etc/group")?;
    host.run(&compare)?;
    let on_another_client = format!("HOSTNAME=node2\n{{\n{compare}\n}} >&2");
    host.run(&on_another_client)?;
    host.run("sed -i s/^app:x:4001:/app:x:4002:/ /etc/group")?;
    host.refuses(&on_another_client, "group app 4002")?;
    host.run("sed -i s/^app:x:4001:/app:x:4003:/ /etc/passwd")?;
    host.refuses(&on_another_client, "user app 4003")
}

/// A local directory stands for the export.
fn copy_from_nfs(host: &Host) -> anyhow::Result<()> {
    let [copy, check] = blocks(MOVING_IN, "From NFS")?;
    host.run(
        "cd /mnt/nfs; mkdir dir; echo small >dir/small; echo old >removed; head -c 300000 /dev/urandom >large
         ln large dir/link; ln -s large symlink; truncate -s 8M sparse; chown 4711:4712 dir/small
         setfacl -m u:4713:r large; setfacl -d -m g:4714:rx dir; setfattr -n user.color -v blue large",
    )?;
    host.run(&copy)?;
    host.run("rm /mnt/nfs/removed; echo new >/mnt/nfs/added")?;
    host.run(&copy)?;
    let describe = |dir: &str| {
        host.run(&format!(
            "cd {dir}; find . ! -type d -printf '%p %y %m %U:%G %n %s %Ts %l\\n' | sort
             getfacl -n dir large; getfattr -d large; cksum large dir/small; echo $(($(stat -c %b sparse) < 100))"
        ))
    };
    let (wanted, found) = (describe("/mnt/nfs")?, describe("/mnt/z/projects")?);
    ensure!(found == wanted, "the copy has\n{found}\ninstead of\n{wanted}");
    let differences = host.run(&check)?;
    let is_durable = differences == "everything that this mount wrote is on stable storage";
    ensure!(is_durable, "the check of equal trees prints: {differences}");

    // Size and time stay the same, so only the bytes tell.
    host.run("echo wrong >/mnt/z/projects/dir/small; touch -r /mnt/nfs/dir/small /mnt/z/projects/dir/small")?;
    let differences = host.run(&check)?;
    ensure!(differences.contains("dir/small"), "the check misses a damaged file: {differences}");
    host.run("grep wrong /mnt/z/projects/dir/small").map(drop)
}

/// Both remotes have the imported key, and a gateway on the host's own loopback.
const REMOTES: &str = r#"
unset "${!AWS_@}" "${!RCLONE_@}"
export RCLONE_CONFIG=$PWD/rclone.conf RCLONE_RETRIES=1 RCLONE_LOW_LEVEL_RETRIES=1
for remote in old:9001 z:9000; do
    printf '%s\n' "[${remote%:*}]" type=s3 provider=Other "endpoint=http://127.0.0.1:${remote#*:}" \
        access_key_id=shop-key-id secret_access_key=the-secret-of-the-shop
done >rclone.conf
"#;

/// A second gateway stands for the old service.
fn copy_from_s3(host: &Host) -> anyhow::Result<()> {
    let [import, copy] = blocks(MOVING_IN, "From S3")?;
    host.run(
        "printf '%s\\n' AWS_ACCESS_KEY_ID=shop-key-id AWS_SECRET_ACCESS_KEY=the-secret-of-the-shop >shop.env",
    )?;
    host.run(&import)?;
    for (root, port) in [("old", 9001), ("buckets", 9000)] {
        host.run(&format!(
            "mkdir /mnt/z/{root}; setsid zabfs s3 --root /{root} --listen {port} >>\"$LOG\" 2>&1 &"
        ))?;
        host.wait(&format!("curl -fs --noproxy '*' http://127.0.0.1:{port}/.health"))?;
    }
    let with_remotes = |script: &str| format!("{REMOTES}{script}");
    host.run(&with_remotes(
        "mkdir -p photos/2026; head -c 300000 /dev/urandom >photos/2026/cat.jpg; echo small >photos/note
         rclone copy --header-upload 'X-Amz-Meta-Color: blue' photos old:photos",
    ))?;
    host.run(&with_remotes(&copy))?;
    host.run(&with_remotes(
        "diff -r photos /mnt/z/buckets/photos
         rclone lsjson --metadata z:photos/note | jq -e '.[0].Metadata.color == \"blue\"'",
    ))?;
    host.run("echo wrong >/mnt/z/buckets/photos/note")?;
    host.refuses(&with_remotes(copy.lines().last().unwrap_or_default()), "1 differences found")
}

/// Not every kernel has dm-crypt. So `open` only tries the key, and a plain image stands for the opened disk. The cheap key
/// derivation saves seconds.
const CRYPTSETUP: &str = r#"
cryptsetup() {
    case $1 in
        luksFormat) command cryptsetup "$@" --pbkdf pbkdf2 --pbkdf-force-iterations 1000 ;;
        open) command cryptsetup "$@" --test-passphrase; truncate -s 2G "mapper/${*: -1}" ;;
        *) command cryptsetup "$@" ;;
    esac
}
"#;

fn encrypt(host: &Host) -> anyhow::Result<()> {
    let [make_key, format_disk, start] = blocks(ENCRYPTION, "Setting up")?;
    let format_disk = format_disk.replace("/dev/sdb", "sdb.img").replace("/dev/mapper/", "$PWD/mapper/");
    ensure!(!format_disk.contains("/dev/"), "this would use a real device:\n{format_disk}");
    host.run("mkdir mapper; truncate -s 32M sdb.img; : >/etc/crypttab")?;
    host.run(&make_key)?;
    host.run(&format!("{CRYPTSETUP}{format_disk}"))?;
    // What a boot does with the line in crypttab.
    host.run(
        r#"read -r name source key _ </etc/crypttab
        [ "$source" = "UUID=$(blkid -p -o value -s UUID sdb.img)" ]
        cryptsetup open --test-passphrase --key-file "$key" sdb.img
        [ -f "mapper/$name" ]
        [ "$(stat -c %a "$(dirname "$key")")" = 700 ]"#,
    )?;
    host.serve(&start)?;
    host.run(
        "zabfs mount /mnt/z; echo confidential >/mnt/z/small; zabfs umount /mnt/z
         mountpoint /srv/disk1; ls /srv/disk1/data-1/store; grep -rl confidential /srv/disk1/metadata-1",
    )?;
    host.wait("ls /srv/disk1/backups/*.bak")?;
    let outside = host.run("ls -A /var/lib/zabfs")?;
    ensure!(outside.is_empty(), "the system disk has {outside}");
    Ok(())
}

fn examine(host: &Host) -> anyhow::Result<()> {
    let [look] = blocks(SLOW, "Look for a fault")?;
    let [measure] = blocks(SLOW, "Measure")?;
    let [tune] = blocks(SLOW, "Tune")?;
    bootstrap(host)?;
    host.run("zabfs mount /mnt/z -o cache=strict")?;
    host.wait("zabfs status --check")?;
    host.run(&look)?;
    let figures = host.run(&measure.replace("256", "4").replace("--seconds 5", "--seconds 1"))?;
    ensure!(figures.contains("seq_write"), "the row that the page names is missing: {figures}");
    host.run(&tune)?;
    host.run("grep '^  cache=full' /mnt/z/.zabfs/status").map(drop)
}

/// The host has neither systemd nor a package. Its servers announce an old protocol version until they are restarted. The
/// processes that `pkill` sees are those of the host's pid namespace.
const PACKAGE_AND_UNITS: &str = r#"
apt() {
    [ "$1" = install ]
    [ -f "$2" ]
}
systemctl() {
    [ "$1" = try-restart ]
    for unit in zabfs zabfs-s3 zabfs-nbd-second zabfs-dashboard zabfs-data@1; do
        [[ $unit.service == $2 ]] || return
    done
    pkill -TERM -f '^zabfs bootstrap'
    while pgrep -r R,S,D -f '^[^ ]*zabfs (bootstrap|metadata-server|data-server)'; do sleep 0.1; done
    setsid zabfs serve >>"$LOG" 2>&1 &
    # A unit of Type=notify has started when its servers answer.
    until zabfs upgrade status; do sleep 0.1; done
}
touch zabfs_0.1.4_amd64.deb
"#;

fn upgrade(host: &Host) -> anyhow::Result<()> {
    let [back_up, restart, finish, remount] = blocks(UPGRADES, "Rolling upgrade")?;
    let is_old = || {
        Ok::<_, anyhow::Error>(
            host.run("zabfs upgrade status")?.contains(&format!("is at protocol {OLDEST}")),
        )
    };
    host.serve(&format!("env ZABFS_MAX_PROTOCOL={OLDEST} zabfs bootstrap"))?;
    host.run("echo 'node1:/ /mnt zabfs _netdev,nofail 0 0' >/etc/fstab; umount /mnt; mount /mnt")?;
    host.run("echo kept >/mnt/file; sync /mnt/file")?;
    host.run(&back_up)?;
    host.run("zabfs metadata backup *.bak --verify")?;
    host.run(&format!("{PACKAGE_AND_UNITS}{restart}"))?;
    ensure!(is_old()?, "the protocol version has risen by itself");
    host.run(&finish)?;
    ensure!(!is_old()?, "the upgrade is not finished");
    host.run(&remount)?;
    host.run("grep kept /mnt/file").map(drop)
}
