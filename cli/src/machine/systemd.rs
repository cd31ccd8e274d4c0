//! Talking to systemd: units, and the notice that a service is ready.

use anyhow::{Context as _, ensure};
use std::ffi::{OsStr, OsString};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::process::Command;

pub(super) const SOCKET_VARIABLE: &str = "NOTIFY_SOCKET";
const UNITS: &str = "/etc/systemd/system";
/// Longest name that tells a machine's gateways apart.
const NAME_BYTES_MAX: usize = 64;

pub(crate) fn has_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

pub(super) fn systemctl(arguments: &[&str]) -> anyhow::Result<()> {
    let status = Command::new("systemctl").args(arguments).status().context("cannot run systemctl")?;
    ensure!(status.success(), "'systemctl {}' has failed ({status})", arguments.join(" "));
    Ok(())
}

/// A path or argument as one word of a unit file.
pub(super) fn quote(word: impl AsRef<OsStr>) -> anyhow::Result<String> {
    let word = word.as_ref();
    let is_plain = |text: &&str| !text.contains(|c: char| c.is_control() || "\"\\$".contains(c));
    let text = word.to_str().filter(is_plain).with_context(|| {
        format!(
            "a systemd unit cannot name {}; choose a plainer path, or run it in the foreground",
            word.display()
        )
    })?;
    Ok(format!("\"{}\"", text.replace('%', "%%")))
}

/// Ends the start of a unit of `Type=notify`. It does nothing elsewhere.
pub(crate) fn notify_ready() {
    notify("READY=1");
}

/// Whether this process is a unit of `Type=notify`.
pub(super) fn is_watching() -> bool {
    std::env::var_os(SOCKET_VARIABLE).is_some()
}

/// As sd_notify(3).
pub(super) fn notify(message: &str) {
    let Some(socket) = std::env::var_os(SOCKET_VARIABLE) else { return };
    let address = socket
        .as_bytes()
        .strip_prefix(b"@")
        .map_or_else(|| SocketAddr::from_pathname(&socket), SocketAddr::from_abstract_name);
    if let Err(error) =
        address.and_then(|address| UnixDatagram::unbound()?.send_to_addr(message.as_bytes(), &address))
    {
        tracing::warn!("cannot tell systemd that this service is ready: {error}");
    }
}

/// Starts and enables a unit that runs `zabfs KIND ARGUMENTS`, and returns its name. If it does not start, the earlier unit of
/// that name is put back.
pub(crate) fn install_gateway(kind: &str, name: &str, arguments: &[OsString]) -> anyhow::Result<String> {
    let is_plain = name.len() <= NAME_BYTES_MAX
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    ensure!(
        is_plain,
        "a service's name has at most {NAME_BYTES_MAX} letters, digits, dots, dashes and underscores"
    );
    ensure!(
        has_systemd(),
        "this machine does not run systemd; without --service the gateway runs in the foreground"
    );
    let unit = if name.is_empty() {
        format!("zabfs-{kind}.service")
    } else {
        format!("zabfs-{kind}-{name}.service")
    };
    let program = std::env::current_exe().context("cannot find this program's own file")?;
    let (path, text) = (Path::new(UNITS).join(&unit), gateway_unit(&program, kind, arguments)?);
    let start = |text: &[u8]| {
        std::fs::write(&path, text)
            .with_context(|| format!("cannot write {}; run as root", path.display()))?;
        systemctl(&["daemon-reload"]).and_then(|()| systemctl(&["restart", &unit]))
    };
    let old = std::fs::read(&path).ok();
    if let Err(error) = start(text.as_bytes()) {
        // The first error is the one to report.
        let _ = match old {
            Some(old) => start(&old),
            None if path.exists() => {
                systemctl(&["stop", &unit]).and(std::fs::remove_file(&path).map_err(Into::into))
            }
            None => return Err(error),
        };
        return Err(error.context(format!("the gateway does not start; 'journalctl -u {unit}' says why")));
    }
    systemctl(&["enable", "--quiet", &unit]).map(|()| unit)
}

fn gateway_unit(program: &Path, kind: &str, arguments: &[OsString]) -> anyhow::Result<String> {
    let words = [program.as_os_str(), kind.as_ref()]
        .into_iter()
        .chain(arguments.iter().map(AsRef::as_ref))
        .map(quote);
    // That of the servers.
    let sandbox =
        super::install::TEMPLATE.lines().skip_while(|line| !line.starts_with("CapabilityBoundingSet="));
    let sandbox = sandbox.skip(1).take_while(|line| !line.is_empty());
    Ok(format!(
        "[Unit]\n\
         Description=zabfs {kind} gateway\n\
         After=network-online.target zabfs.service\n\
         Wants=network-online.target\n\
         StartLimitIntervalSec=0\n\n\
         [Service]\n\
         Type=notify\n\
         ExecStart={}\n\
         Restart=always\n\
         RestartSec=5\n\
         ProtectSystem=yes\n\
         CapabilityBoundingSet=CAP_CHOWN CAP_DAC_OVERRIDE CAP_FOWNER CAP_NET_ADMIN CAP_NET_BIND_SERVICE CAP_SYS_NICE\n\
         {}\n\n\
         [Install]\n\
         WantedBy=multi-user.target\n",
        words.collect::<anyhow::Result<Vec<_>>>()?.join(" "),
        sandbox.collect::<Vec<_>>().join("\n"),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_stay_words_in_a_unit() {
        let unit = |argument: &str| gateway_unit(Path::new("/bin/z"), "nbd", &[argument.into()]);
        assert!(
            unit("/a b/100%").expect("plain").contains("\nExecStart=\"/bin/z\" \"nbd\" \"/a b/100%%\"\n")
        );
        assert!(unit("/a\nExecStartPre=/bin/evil").is_err() && unit("$HOME").is_err());
        assert!(unit("a").expect("plain").contains("\nSystemCallFilter=@system-service\n\n[Install]"));
    }
}
