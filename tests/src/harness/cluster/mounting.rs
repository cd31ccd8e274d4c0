//! A cluster's mounts.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, bail};

use super::Cluster;
use crate::harness::mounts::{detach, is_mounted};
use crate::harness::netns::Namespace;
use crate::harness::process::{ProcessRef, spawn_logged};
use crate::harness::wait::wait_until;
use crate::programs::{self, Output};

/// How long a mount may take to be there.
const MOUNT_LIMIT: Duration = Duration::from_secs(45);
/// How long `zabfs umount` may take before the mount is detached.
const UMOUNT_LIMIT: Duration = Duration::from_secs(90);

/// How a mount is made.
#[derive(Clone, Debug)]
pub struct MountCall<'a> {
    /// Where.
    pub mountpoint: PathBuf,
    /// `-o` options.
    pub options: Option<String>,
    /// Whose certificate: the directory's name, `client` ordinarily.
    pub identity: String,
    /// The network namespace to live in.
    pub namespace: Option<&'a Namespace>,
}

impl MountCall<'_> {
    /// An ordinary mount there.
    pub fn at(mountpoint: &Path) -> MountCall<'static> {
        MountCall {
            mountpoint: mountpoint.to_owned(),
            options: None,
            identity: "client".to_owned(),
            namespace: None,
        }
    }
}

impl Cluster {
    /// Mounts, and returns when the mount answers.
    pub fn mount(&self, call: &MountCall<'_>) -> anyhow::Result<ProcessRef> {
        let mountpoint = &call.mountpoint;
        let (number, name) = self.free_mount_name()?;
        let log = self.layout.log(&name);
        let mut command = match call.namespace {
            Some(namespace) => namespace.command(&self.zabfs),
            None => Command::new(&self.zabfs),
        };
        command.args(self.arguments("mount", &call.identity)).arg(mountpoint).arg("--foreground");
        command.args(self.settings()?.arguments);
        if let Some(mode) = self.settings()?.mount_caches.iter().cycle().nth(number - 1) {
            command.args(["-o", &format!("cache={mode}")]);
        }
        if let Some(options) = &call.options {
            command.args(["-o", options]);
        }
        let spawn = if self.settings()?.contains_mounts {
            crate::harness::process::spawn_contained
        } else {
            spawn_logged
        };
        let process = spawn(&mut command, &log)?;
        let mut record = format!("{process} ").into_bytes();
        record.extend_from_slice(std::os::unix::ffi::OsStrExt::as_bytes(mountpoint.as_os_str()));
        let pid_file = self.layout.pid_file(&name);
        fs::write(&pid_file, record).with_context(|| format!("write {}", pid_file.display()))?;
        let ready = wait_until(&format!("{} to be mounted", mountpoint.display()), MOUNT_LIMIT, || {
            if !process.is_alive() {
                return Ok(false);
            }
            if !is_mounted(mountpoint) {
                return Err("the kernel does not list it".to_owned());
            }
            answers(mountpoint).map(|()| true)
        });
        match ready {
            Ok(true) => Ok(process),
            Ok(false) => {
                let _ = fs::remove_file(&pid_file);
                let said = fs::read_to_string(&log).unwrap_or_default();
                bail!(
                    "{} was not mounted; the mount process said:\n{}",
                    mountpoint.display(),
                    said.trim_end()
                )
            }
            Err(timeout) => {
                process.end()?;
                detach(mountpoint)?;
                Err(self.with_logs(timeout.into()))
            }
        }
    }

    /// `zabfs umount`: returns when everything is committed and the process has ended.
    pub fn umount(&self, mountpoint: &Path) -> anyhow::Result<()> {
        let mut command = Command::new(&self.zabfs);
        command.arg("umount").arg(mountpoint);
        programs::run(&mut command, UMOUNT_LIMIT)?.success()?;
        for (_, process, _) in self.mounts()?.into_iter().filter(|mount| mount.2 == mountpoint) {
            process.wait_gone(UMOUNT_LIMIT)?;
        }
        Ok(())
    }

    /// The running mounts: name, process, mountpoint.
    pub fn mounts(&self) -> anyhow::Result<Vec<(String, ProcessRef, PathBuf)>> {
        let run = self.layout.run();
        if !run.exists() {
            // Made by `zabfs dev` or `zabfs init`: nothing was started by us.
            return Ok(Vec::new());
        }
        let entries = fs::read_dir(&run).with_context(|| format!("read {}", run.display()))?;
        let mut mounts = Vec::new();
        for entry in entries.flatten() {
            let file = entry.file_name().to_string_lossy().into_owned();
            let Some(name) = file.strip_suffix(".pid").filter(|name| name.starts_with("mount-")) else {
                continue;
            };
            let record = fs::read(entry.path()).with_context(|| format!("read {file}"))?;
            let mut fields = record.splitn(3, |byte| *byte == b' ');
            let (Some(pid), Some(started), Some(path)) = (fields.next(), fields.next(), fields.next()) else {
                bail!("{} is not a line PID STARTED MOUNTPOINT; remove it", entry.path().display());
            };
            let text = [pid, b" ", started].concat();
            let process: ProcessRef = String::from_utf8_lossy(&text).parse()?;
            let path: OsString = std::os::unix::ffi::OsStringExt::from_vec(path.to_vec());
            if process.is_alive() {
                mounts.push((name.to_owned(), process, PathBuf::from(path)));
            }
        }
        mounts.sort_by(|a, b| a.2.cmp(&b.2));
        Ok(mounts)
    }

    pub(super) fn free_mount_name(&self) -> anyhow::Result<(usize, String)> {
        // A name whose process has ended is free again; its log is kept and continued.
        let taken: Vec<String> = self.mounts()?.into_iter().map(|mount| mount.0).collect();
        let mut names = (1..=1000).map(|number| (number, format!("mount-{number}")));
        names.find(|(_, name)| !taken.contains(name)).context("this cluster has 1000 mounts already")
    }
}

/// Whether a mount serves its root. Asked by another process: a mount that does not answer must not hang us.
/// The bare directory is no answer: it shows for a moment when a mount process replaces a dead mount.
fn answers(mountpoint: &Path) -> Result<(), String> {
    let mut stat = Command::new("stat");
    // Without the kernel's cache, which shows a dead mount's root for a moment.
    stat.args(["--cached=never", "--format=%d", "--"]).args([mountpoint.join("."), mountpoint.join("..")]);
    let output = programs::run(&mut stat, Duration::from_secs(5)).and_then(Output::success);
    let devices = output.map_err(|error| format!("its root does not answer: {error:#}"))?;
    match devices.split_once('\n') {
        Some((root, parent)) if root != parent.trim_end() => Ok(()),
        _ => Err("the directory below it answers".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_mount_answers_for_its_root() {
        answers(Path::new("/proc")).unwrap();
        answers(tempfile::tempdir().unwrap().path()).unwrap_err();
    }
}
