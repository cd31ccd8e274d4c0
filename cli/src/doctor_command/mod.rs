//! `zabfs doctor`: checks this host and its way to the cluster. It changes nothing.

mod backups;
mod certificates;
mod exports;
mod host;
mod mounts;
mod network;

use crate::client_arguments::ClientArguments;
use clap::Args;
use protocol::identity::Identity;
use protocol::text::escape_message;
use serde::Serialize;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// Where the supplied systemd units keep the servers' directories.
const SERVER_ROOT: &str = "/var/lib/zabfs";

#[derive(Debug, Args)]
pub(crate) struct DoctorCommand {
    #[command(flatten)]
    client: ClientArguments,
    /// A server's directory to check, present or planned; may be repeated [default: this machine's, and those in /var/lib/zabfs and
    /// CLUSTERDIR]
    #[arg(long, value_name = "DIR")]
    disk: Vec<PathBuf>,
    /// As JSON
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Level {
    Ok,
    /// zabfs works, but slower or with less safety.
    Warning,
    /// Something cannot work. The exit code is 1.
    Error,
}

#[derive(Debug, Serialize)]
struct Finding {
    check: &'static str,
    level: Level,
    message: String,
    /// Every warning and error has one.
    cure: Option<String>,
}

impl Finding {
    fn ok(check: &'static str, message: impl Into<String>) -> Self {
        Self { check, level: Level::Ok, message: message.into(), cure: None }
    }

    fn warning(check: &'static str, message: impl Into<String>, cure: impl Into<String>) -> Self {
        Self { check, level: Level::Warning, message: message.into(), cure: Some(cure.into()) }
    }

    fn error(check: &'static str, message: impl Into<String>, cure: impl Into<String>) -> Self {
        Self { level: Level::Error, ..Self::warning(check, message, cure) }
    }
}

impl DoctorCommand {
    /// Runs it.
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let mut homes: Vec<PathBuf> = self
            .client
            .directory()
            .as_deref()
            .into_iter()
            .chain([Path::new(SERVER_ROOT)])
            .flat_map(homes_in)
            .collect();
        let mut missing = Vec::new();
        let dir = self.client.dir.as_deref().unwrap_or(Path::new(admin::DEFAULT_DIR));
        let machine = crate::procedure::local_machine(dir)?;
        for dir in self.client.directory().and_then(|_| machine.server_dirs().ok()?).unwrap_or_default() {
            if !dir.join("tls").is_dir() {
                let message = format!("{} is missing", protocol::text::escape_path(&dir));
                missing.push(Finding::error(
                    "file system",
                    message,
                    "Mount its disk, or see 'zabfs disk list'.",
                ));
            } else if !homes.contains(&dir) {
                homes.push(dir);
            }
        }
        let disks = match &self.disk[..] {
            [] if crate::chart::is_pod() => vec![SERVER_ROOT.into()],
            [] => homes.iter().filter(|home| certificates::is_server(&home.join("tls"))).cloned().collect(),
            given => given.to_vec(),
        };
        let identities =
            homes.iter().chain(&self.disk).map(|home| home.join("tls")).filter(|tls| tls.exists());
        let identities = identities.chain(self.client.identity.clone()).collect();
        let mut findings = host::check(&disks);
        findings.extend(missing);
        findings.extend(unfinished_commands(&machine));
        findings.extend(certificates::check(&identities));
        let identity = self
            .client
            .resolve(&["client", "admin"])
            .ok()
            .and_then(|client| Identity::load(&client.identity).ok());
        findings.extend(mounts::check(identity.map(|identity| identity.me().cluster.to_string()).as_deref()));
        findings.extend(exports::check());
        findings.extend(backups::check(&machine, &self.client));
        findings.extend(network::check(&self.client)?);
        if self.json {
            println!("{}", serde_json::to_string_pretty(&findings)?);
        } else {
            print(&findings);
        }
        let has_error = findings.iter().any(|finding| finding.level == Level::Error);
        Ok(if has_error { ExitCode::FAILURE } else { ExitCode::SUCCESS })
    }
}

fn unfinished_commands(machine: &admin::LocalMachine) -> Vec<Finding> {
    const CHECK: &str = "commands";
    let describe = |found: admin::Unfinished| {
        let message = format!("'zabfs {}' is unfinished", found.command);
        match found.is_exclusive {
            true => Finding::error(CHECK, message, "Run it again."),
            false => Finding::warning(
                CHECK,
                message,
                format!(
                    "Run it again, or give it up by deleting {}.",
                    protocol::text::escape_path(&found.file)
                ),
            ),
        }
    };
    match machine.unfinished() {
        Ok(all) => all.into_iter().map(describe).collect(),
        Err(error) => vec![Finding::error(CHECK, error.to_string(), "Upgrade zabfs, or delete that file.")],
    }
}

/// The subdirectories that have a `tls` directory.
fn homes_in(root: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(root).into_iter().flatten().flatten();
    let mut homes: Vec<PathBuf> =
        entries.map(|entry| entry.path()).filter(|path| path.join("tls").is_dir()).collect();
    homes.sort();
    homes
}

fn print(findings: &[Finding]) {
    for Finding { check, level, message, cure } in findings {
        println!("{:8} {check:13} {}", format!("{level:?}").to_lowercase(), escape_message(message));
        if let Some(cure) = cure {
            println!("{:22} cure: {}", "", escape_message(cure));
        }
    }
    let count = |level| findings.iter().filter(|finding| finding.level == level).count();
    println!("\nerrors: {}, warnings: {}", count(Level::Error), count(Level::Warning));
}
