//! Machines for tests of the setup: each has its own network, host name, processes, `/etc`, `/sbin` and `/var`.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};
use cluster_tests::harness::{log_tails, wait_until};
use cluster_tests::programs::{self, Output};

use crate::scene::{PATIENCE, Scene};

/// For one command, or one condition.
const LIMIT: Duration = Duration::from_secs(60 * PATIENCE as u64);

/// Runs as the first process of the new namespaces, in the machine's directory.
const BOOT: &str = r#"
for dir in /etc /usr/sbin /var/lib /var/log; do
    mkdir -p "upper$dir" "scratch$dir"
    mount -t overlay overlay -o "lowerdir=$dir,upperdir=$PWD/upper$dir,workdir=$PWD/scratch$dir" "$dir"
done
rm -rf /etc/zabfs /usr/sbin/mount.zabfs /etc/systemd/system/zabfs.service
mkdir -p disk /var/lib/zabfs /etc/systemd/system
mount --bind disk /var/lib/zabfs
mount -t tmpfs tmpfs /run
cp ../hosts /etc/hosts
echo 'hosts: files' >/etc/nsswitch.conf
: >/etc/fstab
basename "$PWD" >/proc/sys/kernel/hostname
touch booted
exec sleep infinity
"#;

/// A network with a bridge, in the test's own network namespace.
pub(crate) struct Site<'a> {
    scene: &'a Scene,
    names: &'a [&'a str],
    dir: PathBuf,
}

/// Dropping it kills all its processes at once.
pub(crate) struct Host {
    pub(crate) dir: PathBuf,
    /// The output of its servers.
    pub(crate) log: PathBuf,
    unshare: Child,
}

impl<'a> Site<'a> {
    pub(crate) fn new(scene: &'a Scene, names: &'a [&'a str]) -> anyhow::Result<Self> {
        let dir = scene.scratch("site")?;
        scene.scratch("site/log")?;
        let lines = names.iter().enumerate().map(|(at, name)| format!("10.9.0.{} {name}\n", at + 1));
        fs::write(dir.join("hosts"), lines.collect::<String>())?;
        scene.bash(20, "ip link add br0 type bridge; ip link set br0 up")?;
        Ok(Self { scene, names, dir })
    }

    pub(crate) fn boot(&self, name: &str) -> anyhow::Result<Host> {
        let number = 1 + self.names.iter().position(|known| *known == name).context("an unknown host")?;
        let dir = self.dir.join(name);
        fs::create_dir_all(dir.join("bin"))?;
        symlink(programs::zabfs_binary()?, dir.join("bin/zabfs"))?;
        let unshare = Command::new("unshare")
            .args([
                "--net",
                "--uts",
                "--mount",
                "--propagation=private",
                "--pid",
                "--kill-child",
                "--mount-proc",
            ])
            .args(["bash", "-euc", BOOT])
            .current_dir(&dir)
            .stdin(Stdio::null())
            .spawn()
            .context("run unshare")?;
        let host = Host { dir, log: self.dir.join(format!("log/{name}.log")), unshare };
        wait_until(&format!("{name} to boot"), LIMIT, || fs::metadata(host.dir.join("booted")))?;
        let pid = host.unshare.id();
        self.scene.bash(
            20,
            &format!(
                "ip link add {name} type veth peer name eth0 netns {pid}; ip link set {name} master br0 up"
            ),
        )?;
        host.run(&format!(
            "ip addr add 10.9.0.{number}/24 dev eth0; ip link set eth0 up; ip link set lo up"
        ))?;
        Ok(host)
    }

    /// The address of a machine, which the test itself can reach from now on.
    pub(crate) fn reach(&self, name: &str) -> anyhow::Result<std::net::IpAddr> {
        let index = self.names.iter().position(|known| *known == name).context("an unknown host")?;
        self.scene.bash(20, "ip addr replace 10.9.0.254/24 dev br0")?;
        Ok([10, 9, 0, index as u8 + 1].into())
    }

    /// Adds the servers' logs to a failure.
    pub(crate) fn explain(&self, result: anyhow::Result<()>) -> anyhow::Result<()> {
        result.map_err(|error| error.context(log_tails(&self.dir.join("log"), 30)))
    }
}

impl Host {
    fn try_run(&self, script: &str) -> anyhow::Result<Output> {
        let space = |flag: &str, file: &str| format!("--{flag}=/proc/{}/ns/{file}", self.unshare.id());
        let mut command = Command::new("nsenter");
        command.args([
            space("net", "net"),
            space("uts", "uts"),
            space("mount", "mnt"),
            space("pid", "pid_for_children"),
        ]);
        let script = format!("set -euo pipefail; cd -- \"$0\"; PATH=$PWD/bin:$PATH\n{script}");
        command.args(["bash", "-c", &script]).arg(&self.dir).env("LOG", &self.log).env_remove("ZABFS_DIR");
        programs::run(&mut command, LIMIT)
    }

    /// Runs a script, and returns its output without the last line end.
    pub(crate) fn run(&self, script: &str) -> anyhow::Result<String> {
        Ok(self.try_run(script)?.success()?.trim_end().to_owned())
    }

    /// Runs a script that must fail with this error message.
    pub(crate) fn refuses(&self, script: &str, message: &str) -> anyhow::Result<()> {
        let output = self.try_run(script)?;
        ensure!(
            !output.status.success() && output.stderr.contains(message),
            "expected '{message}': {output:?}"
        );
        Ok(())
    }

    /// Runs a script again and again until it succeeds.
    pub(crate) fn wait(&self, script: &str) -> anyhow::Result<()> {
        wait_until(script, LIMIT, || self.run(&format!("({script}) || {{ sleep 0.3; false; }}")))?;
        Ok(())
    }

    /// Starts `zabfs bootstrap` or `zabfs join` in the foreground, and returns its output once the machine serves.
    pub(crate) fn serve(&self, command: &str) -> anyhow::Result<String> {
        // An earlier `out` could be read before the child has truncated it.
        self.run(&format!("rm -f out; touch out; setsid {command} >out 2>>\"$LOG\" &\nuntil grep -q 'The servers run' out; do kill -0 $!; sleep 0.1; done; cat out"))
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.unshare.kill();
        let _ = self.unshare.wait();
    }
}
