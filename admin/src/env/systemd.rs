//! What a machine gets outside its own directories: systemd units, and the helpers of mount(8) and umount(8).

use super::files::{PUBLIC, tolerate};
use super::linux::Linux;
use super::{Env, Host};
use crate::error::{Context as _, Error, Result};
use crate::event::Event;
use crate::machine::state::{DEFAULT_DIR, MACHINE_FILE};
use std::ffi::{OsStr, OsString};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

const NAME: &str = "zabfs.service";
const UNITS: &str = "/etc/systemd/system";
const UNIT: &str = "/etc/systemd/system/zabfs.service";
const PACKAGED_UNIT: &str = "/usr/lib/systemd/system/zabfs.service";
const PACKAGED_PROGRAM: &str = "/usr/bin/zabfs";
const TEMPLATE: &str = include_str!("../../../contrib/systemd/zabfs.service");
const HELPERS: [&str; 3] = ["mount.zabfs", "umount.fuse.zabfs", "umount.fuseblk.zabfs"];
/// Longest name that tells a machine's gateways apart.
const NAME_BYTES_MAX: usize = 64;

/// Whether this system runs systemd.
pub fn has_systemd() -> bool {
    (&Linux as &dyn Host).has_systemd()
}

impl dyn Host + '_ {
    pub(crate) fn has_systemd(&self) -> bool {
        self.stat(Path::new("/run/systemd/system")).is_ok_and(|found| found.is_dir)
    }

    fn own_program(&self) -> Result<PathBuf> {
        self.program().context("cannot find this program's own file")
    }
}

/// A path or argument as one word of a unit file.
fn quote(word: impl AsRef<OsStr>) -> Result<String> {
    let word = word.as_ref();
    let is_plain = |text: &&str| !text.contains(|c: char| c.is_control() || "\"\\$".contains(c));
    let Some(text) = word.to_str().filter(is_plain) else {
        fail!(
            "a systemd unit cannot name {}; choose a plainer path, or run it in the foreground",
            word.display()
        )
    };
    Ok(format!("\"{}\"", text.replace('%', "%%")))
}

impl Env {
    /// Whether systemd runs, and the unit that it would start is this machine's.
    pub(crate) fn has_unit(&self) -> bool {
        let text = self.host.read(Path::new(UNIT)).or_else(|_| self.host.read(Path::new(PACKAGED_UNIT)));
        self.host.has_systemd()
            && text.is_ok_and(|text| quote(&self.dir).is_ok_and(|dir| text.contains(&format!("--dir {dir}"))))
    }

    /// Writes, enables and starts the unit.
    pub(crate) fn install_unit(&self) -> Result {
        let default = Path::new(DEFAULT_DIR);
        let is_free = !self.host.exists(Path::new(UNIT))
            && (self.dir == default || !self.host.exists(&default.join(MACHINE_FILE)));
        ensure!(
            is_free || self.has_unit(),
            "{NAME} runs the servers of another directory; give --foreground, or add a disk there with 'zabfs disk add'"
        );
        self.write_unit()?;
        self.host.systemctl(&["enable", "--now", NAME, "--quiet"])
    }

    /// The package's unit is used if it fits.
    fn write_unit(&self) -> Result {
        let program = self.host.own_program()?;
        let is_packaged = program == Path::new(PACKAGED_PROGRAM)
            && self.dir == Path::new(DEFAULT_DIR)
            && self.host.exists(Path::new(PACKAGED_UNIT));
        let written = if is_packaged {
            self.host.delete(Path::new(UNIT))
        } else {
            let text = TEMPLATE.replace("\"/etc/zabfs\"", &quote(&self.dir)?);
            let text = text.replace("=/usr/local/bin/zabfs ", &format!("={} ", quote(&program)?));
            self.host.replace(Path::new(UNIT), &text, PUBLIC)
        };
        written.map_err(|error| format!("{error}; run as root, or give --foreground"))?;
        self.host.systemctl(&["daemon-reload"])
    }

    /// A start that fails for one server is followed by one without it.
    pub(crate) fn restart_unit(&self) -> Result {
        self.host.systemctl(&["restart", NAME]).or_else(|_| self.host.systemctl(&["start", NAME]))
    }

    pub(crate) fn stop_unit(&self) -> Result {
        if self.has_unit() { self.host.systemctl(&["stop", NAME]) } else { Ok(()) }
    }

    /// Stops and disables the unit, and removes it unless it is the package's.
    pub(crate) fn remove_unit(&self) -> Result {
        if !self.has_unit() {
            // An interrupted run may have removed it. Without root, there was none.
            _ = self.host.sync(Path::new(UNITS));
            return Ok(());
        }
        self.host.systemctl(&["disable", "--now", "--quiet", NAME])?;
        self.host.delete(Path::new(UNIT))?;
        self.host.systemctl(&["daemon-reload"])
    }

    /// Makes `mount -t zabfs` work, which reads the default directory, and `umount` wait. A package's helpers are left alone.
    pub(crate) fn link_helpers(&self) {
        for helper in HELPERS.map(|name| Path::new("/sbin").join(name)) {
            let link =
                |program: PathBuf| tolerate(ErrorKind::AlreadyExists, self.host.symlink(&program, &helper));
            if self.dir == Path::new(DEFAULT_DIR)
                && let Err(error) = self.host.program().and_then(link)
            {
                let warning = format!(
                    "cannot make {}: {error}; use 'zabfs mount' and 'zabfs umount'",
                    helper.display()
                );
                self.operator.report(Event::Warning(warning));
            }
        }
    }
}

/// Starts and enables a unit that runs `zabfs KIND ARGUMENTS`, and returns its name.
///
/// # Errors
/// The gateway does not start. The earlier unit of that name is then put back.
pub fn install_gateway(kind: &str, name: &str, arguments: &[OsString]) -> std::result::Result<String, Error> {
    let host: &dyn Host = &Linux;
    let is_plain = name.len() <= NAME_BYTES_MAX
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    ensure!(
        is_plain,
        "a service's name has at most {NAME_BYTES_MAX} letters, digits, dots, dashes and underscores"
    );
    ensure!(
        host.has_systemd(),
        "this machine does not run systemd; without --service the gateway runs in the foreground"
    );
    let unit = if name.is_empty() {
        format!("zabfs-{kind}.service")
    } else {
        format!("zabfs-{kind}-{name}.service")
    };
    let (path, text) = (Path::new(UNITS).join(&unit), gateway_unit(&host.own_program()?, kind, arguments)?);
    let start = |text: &str| {
        host.replace(&path, text, PUBLIC).map_err(|error| format!("{error}; run as root"))?;
        host.systemctl(&["daemon-reload"]).and_then(|()| host.systemctl(&["restart", &unit]))
    };
    let old = host.read(&path).ok();
    if let Err(error) = start(&text) {
        // The first error is the one to report.
        let _ = match old {
            Some(old) => start(&old),
            None if host.exists(&path) => host.systemctl(&["stop", &unit]).and(host.delete(&path)),
            None => return Err(error),
        };
        return Err(
            error.prefixed(format_args!("the gateway does not start; 'journalctl -u {unit}' says why"))
        );
    }
    host.systemctl(&["enable", "--quiet", &unit]).map(|()| unit)
}

fn gateway_unit(program: &Path, kind: &str, arguments: &[OsString]) -> Result<String> {
    let words = [program.as_os_str(), kind.as_ref()]
        .into_iter()
        .chain(arguments.iter().map(AsRef::as_ref))
        .map(quote);
    // That of the servers.
    let sandbox = TEMPLATE.lines().skip_while(|line| !line.starts_with("CapabilityBoundingSet="));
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
        words.collect::<Result<Vec<_>>>()?.join(" "),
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
