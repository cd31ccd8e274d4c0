//! Setting a cluster up by hand: host names, restarts, and mistakes that must be reported with their cause.
//!
//! Every process runs in network and mount namespaces of the test, with a hosts file of the test and no DNS.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use cluster_tests::harness::{ProcessRef, spawn_logged, wait_until};
use cluster_tests::programs::{self, Output};

use crate::Row;
use crate::scene::Scene;

pub(crate) const TESTS: &[Row] = &[
    ("first_day::host_names_are_resolved_again_on_reconnect", (120, 120), host_names),
    ("first_day::status_finds_the_leader_or_says_that_it_is_stale", (90, 90), follower_status),
    ("first_day::an_added_or_moved_server_restarts_with_the_old_cluster_file", (90, 90), restart),
    ("first_day::mistakes_are_explained_in_the_log_and_the_status", (90, 90), mistakes),
    ("first_day::a_second_dev_warns_and_only_mounts", (90, 90), dev_twice),
];

const LIMIT: Duration = Duration::from_secs(60);

/// A pair of namespaces that stands for a machine. Commands run in a directory that all hosts share, where the
/// cluster is `c`. It is one level down, so that the runner does not take it for a cluster of the harness.
struct Host {
    dir: PathBuf,
    hosts_file: PathBuf,
    holder: ProcessRef,
    daemons: RefCell<BTreeMap<String, ProcessRef>>,
}

impl Host {
    fn new(scene: &Scene, name: &str) -> anyhow::Result<Host> {
        let own = scene.scratch(name)?;
        let hosts_file = own.join("hosts");
        fs::write(&hosts_file, "127.0.0.1 localhost\n")?;
        fs::write(own.join("nsswitch.conf"), "hosts: files\n")?;
        let script = "mount --bind hosts /etc/hosts && mount --bind nsswitch.conf /etc/nsswitch.conf && \
                      ip link set lo up && touch ready && exec sleep 600";
        let mut command = ending_with_the_test("unshare");
        command.args(["--mount", "--net", "sh", "-c", script]).current_dir(&own);
        let holder = spawn_logged(&mut command, &own.join("log"))?;
        let host = Host { dir: scene.scratch("shared")?, hosts_file, holder, daemons: RefCell::default() };
        wait_for_text(&own.join("ready"), "").with_context(|| read(&own.join("log")))?;
        Ok(host)
    }

    /// Runs a shell line inside, with `$Z` as the binary.
    fn command(&self, line: &str) -> anyhow::Result<Command> {
        let mut command = ending_with_the_test("nsenter");
        command.args(["--target", &self.holder.pid().to_string(), "--mount", "--net", "sh", "-c"]);
        command.arg(format!("cd \"$0\" && {line}")).arg(&self.dir).env("Z", programs::zabfs_binary()?);
        command.env_remove("ZABFS_DIR").env_remove("ZABFS_LOG");
        Ok(command)
    }

    fn shell(&self, line: &str) -> anyhow::Result<String> {
        programs::run(&mut self.command(line)?, LIMIT)?.success()
    }

    fn zabfs(&self, arguments: &str) -> anyhow::Result<Output> {
        programs::run(&mut self.command(&format!("exec \"$Z\" {arguments}"))?, LIMIT)
    }

    fn spawn(&self, name: &str, arguments: &str) -> anyhow::Result<()> {
        let process = spawn_logged(&mut self.command(&format!("exec \"$Z\" {arguments}"))?, &self.log(name))?;
        self.daemons.borrow_mut().insert(name.to_owned(), process);
        Ok(())
    }

    /// Starts `metadata-N` or `data-N`.
    fn start(&self, name: &str, flags: &str) -> anyhow::Result<()> {
        let (role, id) = name.split_once('-').context("a server's name")?;
        self.spawn(name, &format!("{role}-server --cluster c/cluster.json --dir c/{name} --id {id} {flags}"))
    }

    fn kill(&self, name: &str) -> anyhow::Result<()> {
        self.daemons.borrow_mut().remove(name).context("it was started")?.end()
    }

    fn log(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{name}.log"))
    }

    /// Overwrites the file in place, as it is bind-mounted.
    fn set_hosts(&self, text: &str) -> anyhow::Result<()> {
        Ok(fs::write(&self.hosts_file, text)?)
    }

    /// Repeats a command until its standard output has all `parts`.
    fn wait_for_output(&self, arguments: &str, parts: &[&str]) -> anyhow::Result<Output> {
        Ok(wait_until(&format!("`zabfs {arguments}` to print {parts:?}"), LIMIT, || {
            let output = self.zabfs(arguments)?;
            ensure!(
                parts.iter().all(|part| output.stdout.contains(part)),
                "{}{}",
                output.stdout,
                output.stderr
            );
            Ok(output)
        })?)
    }

    fn wait_healthy(&self, flags: &str) -> anyhow::Result<()> {
        let check = format!("status --check {flags}");
        Ok(wait_until("the cluster to be healthy", LIMIT, || self.zabfs(&check)?.success().map(drop))?)
    }

    fn edit_cluster_file(&self, edit: impl FnOnce(String) -> String) -> anyhow::Result<()> {
        let path = self.dir.join("c/cluster.json");
        Ok(fs::write(&path, edit(fs::read_to_string(&path)?))?)
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        for process in self.daemons.take().into_values().chain([self.holder]) {
            if let Err(error) = process.end() {
                eprintln!("{error:#}");
            }
        }
    }
}

/// The process is killed even if the test is, at its deadline.
fn ending_with_the_test(program: &str) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", program]);
    command
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_default()
}

fn wait_for_text(path: &Path, part: &str) -> anyhow::Result<()> {
    Ok(wait_until(&format!("{part:?} in {}", path.display()), LIMIT, || {
        let text = fs::read_to_string(path)?;
        ensure!(text.contains(part), "{text}");
        Ok(())
    })?)
}

fn host_names(scene: &Scene) -> anyhow::Result<()> {
    let host = Host::new(scene, "host")?;
    host.zabfs("init --dir c --metadata 2 --data 1")?.success()?;
    host.edit_cluster_file(|text| {
        let text = text.replace("127.0.0.1:7101", "one:7101").replace("127.0.0.1:7102", "two:7102");
        format!("\u{feff}{}", text.replace("127.0.0.1:7201", "store:7201").replace('\n', "\r\n"))
    })?;
    // Servers start before their peers' names exist.
    host.set_hosts("127.0.0.9 store\n")?;
    host.start("data-1", "--capacity 1G --session-timeout 30s")?;
    wait_for_text(&host.log("data-1"), "cannot resolve the address 'one:7101'")?;
    host.set_hosts("127.0.0.9 store\n127.0.0.11 one\n")?;
    host.start("metadata-1", "--leader-lease off")?;
    wait_for_text(&host.log("metadata-1"), "cannot resolve the address 'two:7102'")?;
    host.set_hosts("127.0.0.9 store\n127.0.0.11 one\n127.0.0.12 two\n")?;
    host.start("metadata-2", "--leader-lease off")?;
    host.wait_healthy("--dir c --wait 5s")?;
    host.shell("mkdir mnt")?;
    host.spawn("mount", "mount --foreground --dir c mnt")?;
    wait_until("the mount", LIMIT, || host.shell("test -e mnt/.zabfs/status && echo before > mnt/file"))?;

    // One after the other, both move: no address that the mount and the data server started with is left.
    for (name, hosts, address) in [
        ("metadata-2", "127.0.0.9 store\n127.0.0.11 one\n127.0.0.22 two\n", "127.0.0.22:7102"),
        ("metadata-1", "127.0.0.9 store\n127.0.0.21 one\n127.0.0.22 two\n", "127.0.0.21:7101"),
    ] {
        host.kill(name)?;
        host.set_hosts(hosts)?;
        host.start(name, "")?;
        host.wait_for_output("status --dir c", &[address, "leader ", "follower ", "active+clean"])?;
    }
    // Both move at once: no server is left to tell the new addresses.
    host.kill("metadata-1")?;
    host.kill("metadata-2")?;
    host.set_hosts("127.0.0.9 store\n127.0.0.31 one\n127.0.0.32 two\n")?;
    host.start("metadata-1", "")?;
    host.start("metadata-2", "")?;
    host.wait_healthy("--metadata two:7102 --identity c/admin/tls")?;
    host.shell("head -c 100000 /dev/zero >> mnt/file && sync mnt/file").map(drop)
}

fn follower_status(scene: &Scene) -> anyhow::Result<()> {
    let host = Host::new(scene, "host")?;
    host.zabfs("init --dir c --metadata 3 --data 1")?.success()?;
    for name in ["metadata-1", "metadata-2", "metadata-3", "data-1"] {
        host.start(name, "")?;
    }
    for id in 1..=3 {
        host.wait_healthy(&format!("--metadata localhost:710{id} --identity c/admin/tls"))?;
    }
    host.kill("metadata-2")?;
    host.kill("metadata-3")?;
    let text = host.wait_for_output("status --dir c", &["may be stale", " unknown\n"])?.stdout;
    let json = host.wait_for_output("status --dir c --json", &["\"stale\": true"])?.stdout;
    ensure!(!text.contains("active+clean") && !json.contains("active+clean"), "{text}{json}");
    Ok(())
}

fn restart(scene: &Scene) -> anyhow::Result<()> {
    let host = Host::new(scene, "host")?;
    host.shell("ip address add 10.9.0.1/32 dev lo && ip address add 10.9.0.2/32 dev lo")?;
    host.set_hosts("10.9.0.2 new\n")?;
    host.zabfs("init --dir c --metadata 1 --data 0 --address 10.9.0.1")?.success()?;
    host.zabfs("cert issue --dir c --role metadata --id 2")?.success()?;
    let unknown = host.zabfs("metadata-server --cluster c/cluster.json --dir c/metadata-2 --id 2")?;
    ensure!(!unknown.status.success() && unknown.stderr.contains("--listen"), "{unknown:?}");
    host.start("metadata-1", "")?;
    host.start("metadata-2", "--listen new:7102")?;
    host.zabfs("metadata add 2 new:7102 --dir c --timeout 1m")?.success()?;
    host.zabfs("metadata promote 2 --dir c")?.success()?;
    host.kill("metadata-2")?;
    host.start("metadata-2", "")?;
    // A read with --sync needs both voters.
    let read = "metadata stat / --sync --metadata 10.9.0.1:7101,new:7101,new:7102 --identity c/admin/tls";
    host.wait_for_output(read, &["inode"])?;

    host.kill("metadata-1")?;
    host.start("metadata-1", "--listen new:7101")?;
    host.zabfs("metadata replace 1 --address new:7101 --metadata new:7101,new:7102 --identity c/admin/tls")?
        .success()?;
    host.kill("metadata-1")?;
    host.shell("ip address delete 10.9.0.1/32 dev lo")?;
    host.start("metadata-1", "")?;
    wait_for_text(&host.log("metadata-1"), "listens on 10.9.0.2:7101")?;
    host.wait_for_output(read, &["inode"]).map(drop)
}

fn mistakes(scene: &Scene) -> anyhow::Result<()> {
    let (servers, client) = (Host::new(scene, "servers")?, Host::new(scene, "client")?);
    let peer = client.holder.pid();
    servers.shell(&format!("ip link add wire type veth peer name wire netns {peer}"))?;
    servers.shell("ip address add 10.9.0.1/24 dev wire && ip link set wire up")?;
    client.shell("ip address add 10.9.0.2/24 dev wire && ip link set wire up")?;
    servers.zabfs("init --dir c --metadata 1 --data 4 --address 10.9.0.1")?.success()?;
    // Data server 3 has a cluster file of its own, with a wrong port.
    servers.shell("sed s/7101/7109/ c/cluster.json > wrong.json")?;
    servers.edit_cluster_file(|text| {
        text.replace("10.9.0.1:7204", "[::1]:7204").replace("\"pool_size\"", "\"replicas\": 2, \"pool_size\"")
    })?;
    servers.start("metadata-1", "")?;
    servers.start("data-1", "--host twin")?;
    servers.start("data-2", "--host twin --listen 127.0.0.1:7202")?;
    servers.spawn("data-3", "data-server --cluster wrong.json --dir c/data-3 --id 3")?;

    let loopback = "data server 2 announces the loopback address 127.0.0.1:7202";
    let shared = "data servers 1, 2 share the host name 'twin'";
    let (families, key) = ("mixed address families", "unknown key 'replicas'");
    let unregistered = "data server 3 runs at 10.9.0.1:7203 but is not registered";
    servers.wait_for_output("status --dir c", &[loopback, shared, families, key, unregistered])?;
    let check =
        client.wait_for_output("status --check --dir c", &["this host cannot reach data server 2"])?;
    ensure!(!check.status.success(), "{check:?}");
    for (name, part) in [
        ("metadata-1", loopback),
        ("metadata-1", shared),
        ("metadata-1", families),
        ("metadata-1", key),
        ("data-2", loopback),
        ("data-3", "cannot reach a metadata server"),
        ("data-3", "10.9.0.1:7109 did not answer"),
    ] {
        wait_for_text(&servers.log(name), part)?;
    }

    servers.shell("mkdir memory && mount -t tmpfs tmpfs memory")?;
    for role in ["data", "metadata"] {
        // The warning precedes the error about the missing certificate.
        let output =
            servers.zabfs(&format!("{role}-server --cluster c/cluster.json --dir memory/{role} --id 1"))?;
        ensure!(output.stderr.contains("is on tmpfs, which is not supported"), "{output:?}");
    }
    Ok(())
}

fn dev_twice(scene: &Scene) -> anyhow::Result<()> {
    let host = Host::new(scene, "host")?;
    for name in ["first", "second"] {
        host.shell(&format!("mkdir {name}"))?;
        host.spawn(name, &format!("dev --dir c --mount {name}"))?;
        wait_for_text(&host.log(name), "zabfs is mounted")?;
    }
    let (first, second) = (read(&host.log("first")), read(&host.log("second")));
    ensure!(
        second.contains("another 'zabfs dev' is already running") && !second.contains(" ERROR "),
        "{second}"
    );
    ensure!(!first.contains("already running"), "{first}");
    ensure!(host.shell("echo shared > first/file && cat second/file")? == "shared\n", "the mounts differ");
    Ok(())
}
