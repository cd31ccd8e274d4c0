//! Finding, killing and ending a cluster's processes.

use std::fs;
use std::time::Duration;

use anyhow::{Context, bail};

use super::{Cluster, STATUS_LIMIT, STOP_GRACE, Server, ServerRole, Target};
use crate::harness::mounts::{detach, mounts_below};
use crate::harness::process::{ProcessRef, Signal};

impl Cluster {
    /// Stops a server cleanly, and waits until its process is gone.
    pub fn stop(&self, server: Server) -> anyhow::Result<()> {
        self.server_process(server)?.map_or(Ok(()), |process| process.stop(STOP_GRACE))
    }

    /// The running processes: role, number or mountpoint, process, whether it leads.
    pub fn processes(&self) -> anyhow::Result<Vec<(String, String, ProcessRef, bool)>> {
        let leader = self.status().ok().and_then(|status| status.leader);
        let mut all = Vec::new();
        for server in self.servers()? {
            if let Some(process) = self.server_process(server)? {
                let leads = server.role == ServerRole::Metadata && leader == Some(server.id);
                all.push((server.role.as_str().to_owned(), server.id.to_string(), process, leads));
            }
        }
        for (_, process, mountpoint) in self.mounts()? {
            all.push(("mount".to_owned(), mountpoint.display().to_string(), process, false));
        }
        Ok(all)
    }

    /// Sends a signal, and for `KILL` waits until the process is gone. Returns who it was.
    pub fn kill(&self, target: &Target, signal: Signal) -> anyhow::Result<String> {
        let (name, process) = self.find(target)?;
        if !process.signal(signal)? {
            bail!("{name} ended by itself just now");
        }
        if signal == Signal::KILL {
            process.wait_gone(Duration::from_secs(10))?;
        }
        Ok(name)
    }

    /// Kills all servers at once.
    pub fn kill_all_servers(&self) -> anyhow::Result<()> {
        let mut killed = Vec::new();
        for server in self.servers()? {
            if let Some(process) = self.server_process(server)? {
                process.signal(Signal::KILL)?;
                killed.push(process);
            }
        }
        killed.into_iter().try_for_each(|process| process.wait_gone(Duration::from_secs(10)))
    }

    /// Unmounts every mount and ends every process. Does what can be done and reports the first failure.
    pub fn down(&self) -> anyhow::Result<()> {
        let mut first_error = Ok(());
        let mut note = |result: anyhow::Result<()>| {
            if first_error.is_ok() {
                first_error = result;
            }
        };
        for (_, process, mountpoint) in self.mounts().unwrap_or_default() {
            if self.umount(&mountpoint).is_err() {
                note(detach(&mountpoint).map(drop));
                note(process.end());
            }
        }
        let servers = self.servers().unwrap_or_default();
        let running: Vec<ProcessRef> =
            servers.iter().filter_map(|server| self.server_process(*server).ok().flatten()).collect();
        for process in &running {
            // Together, so that no server waits for one that has gone before it.
            note(process.signal(Signal::CONT).map(drop).map_err(Into::into));
            note(process.signal(Signal::TERM).map(drop).map_err(Into::into));
        }
        for process in running {
            note(process.stop(STOP_GRACE));
        }
        first_error
    }

    /// Ends every process without grace and takes every mount out of the tree. For tests that are over.
    pub fn abandon(&self) -> anyhow::Result<()> {
        for (_, process, mountpoint) in self.mounts()? {
            process.end()?;
            detach(&mountpoint)?;
        }
        self.kill_all_servers()
    }

    /// Removes the directory of a cluster that is down.
    pub fn wipe(&self) -> anyhow::Result<()> {
        let dir = self.layout.dir();
        for mountpoint in mounts_below(dir).into_iter().rev() {
            detach(&mountpoint)?;
        }
        if let Some(left) = mounts_below(dir).first() {
            bail!("{} is still mounted; nothing was removed", left.display());
        }
        fs::remove_dir_all(dir).with_context(|| format!("remove {}", dir.display()))
    }

    /// The process behind a target.
    pub fn find(&self, target: &Target) -> anyhow::Result<(String, ProcessRef)> {
        let server = match target {
            Target::Leader => self.leader(STATUS_LIMIT)?,
            Target::Server(server) => *server,
            Target::Mount(mountpoint) => {
                let mut mounts = self.mounts()?.into_iter();
                let mount = mounts.find(|mount| mount.2 == *mountpoint);
                let (_, process, _) =
                    mount.with_context(|| format!("no mount process serves {}", mountpoint.display()))?;
                return Ok((format!("mount {}", mountpoint.display()), process));
            }
        };
        let process = self.server_process(server)?.with_context(|| format!("{server} does not run"))?;
        Ok((server.to_string(), process))
    }
}
