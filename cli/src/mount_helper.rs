//! Under the name `mount.zabfs` this program is the helper that mount(8) runs for `mount -t zabfs HOST:/PATH MNT`.

use anyhow::Context as _;
use clap::Parser;
use protocol::transport::{Host, HostPort};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::str::FromStr;

pub(crate) const NAME: &str = "mount.zabfs";
/// Of the metadata server of a machine that has joined.
const DEFAULT_PORT: u16 = 7101;
/// For a remount, mount(8) passes every flag that is to be set and omits those that are to be cleared.
const REMOUNT_DEFAULTS: &str = "rw,suid,dev,exec,async,nolazytime,symfollow,diratime,relatime";

/// Mounts a zabfs cluster for mount(8), with the certificate in /etc/zabfs or $ZABFS_DIR
#[derive(Debug, Parser)]
#[command(name = NAME)]
struct Helper {
    /// HOST[:PORT][,HOST…]:/PATH
    source: String,
    mountpoint: PathBuf,
    /// As for 'zabfs mount'
    #[arg(short)]
    options: Vec<String>,
    /// Ignore unknown options
    #[arg(short)]
    sloppy: bool,
    /// Do nothing
    #[arg(short)]
    fake: bool,
    #[arg(short = 'n', hide = true)]
    _no_mtab: bool,
    #[arg(short = 'v', hide = true)]
    _verbose: bool,
    #[arg(short = 't', hide = true)]
    _type: Option<String>,
}

pub(crate) fn is_invoked() -> bool {
    std::env::args_os()
        .next()
        .is_some_and(|name| Path::new(&name).file_name().is_some_and(|name| name == NAME))
}

/// Becomes `zabfs mount`.
pub(crate) fn run() -> anyhow::Result<ExitCode> {
    let helper = Helper::parse();
    if helper.fake {
        return Ok(ExitCode::SUCCESS);
    }
    let mut command = Command::new(std::env::current_exe().context("cannot find this program's own file")?);
    command.env(crate::mounts::shutdown::BY_MOUNT, "1");
    command.arg0("zabfs").arg("mount").args(helper.sloppy.then_some("--sloppy"));
    if helper.options.iter().flat_map(|list| list.split(',')).any(|option| option == "remount") {
        command.args(["-o", REMOUNT_DEFAULTS]);
    } else {
        command.arg(format!("--source={}", helper.source));
    }
    command.args(helper.options.iter().flat_map(|list| ["-o", list])).arg("--").arg(helper.mountpoint);
    Err(command.exec()).context("cannot run 'zabfs mount'")
}

/// The exit status of `zabfs mount`. Under mount(8) that of a failure is 32.
pub(crate) fn exit_code(result: anyhow::Result<ExitCode>) -> ExitCode {
    match crate::exit_code(result) {
        code if code != ExitCode::SUCCESS
            && std::env::var_os(crate::mounts::shutdown::BY_MOUNT).is_some() =>
        {
            ExitCode::from(32)
        }
        code => code,
    }
}

/// `HOST[:PORT][,HOST…]:/PATH`
#[derive(Clone, Debug)]
pub(crate) struct Source {
    /// As given. By it mount(8) knows that a line of fstab is mounted.
    pub(crate) text: String,
    pub(crate) servers: Vec<HostPort>,
    pub(crate) path: String,
}

impl FromStr for Source {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let (hosts, path) = text.split_once(":/").context("it must be HOST:/PATH")?;
        let server = |host: &str| match host.parse::<Host>() {
            Ok(host) => Ok(HostPort::new(host, DEFAULT_PORT)),
            Err(_) => host.parse(),
        };
        let servers = hosts.split(',').map(server).collect::<Result<_, _>>()?;
        Ok(Self { text: text.to_owned(), servers, path: format!("/{path}") })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_has_hosts_with_optional_ports_and_any_path() {
        let source: Source = "a,b:9,[::1],[::2]:8:/x:/y,z".parse().unwrap();
        let servers: Vec<String> = source.servers.iter().map(HostPort::to_string).collect();
        assert_eq!(servers, ["a:7101", "b:9", "[::1]:7101", "[::2]:8"]);
        assert_eq!(source.path, "/x:/y,z");
        for wrong in ["a", "/etc/zabfs", ":/", "a b:/"] {
            assert!(wrong.parse::<Source>().is_err(), "{wrong}");
        }
    }
}
