//! Checks what this host exports of its mounts by NFS and Samba: with their defaults, clients see old bytes and share locks.

use super::Finding;
use super::mounts::PATIENCE;
use crate::mounts::Mounted;
use fs_client::fuse::mountinfo;
use protocol::text::{escape, escape_path};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const CHECK: &str = "export";

/// A zabfs mount.
struct Mount {
    path: PathBuf,
    defers: bool,
}

/// The settings of the kernel's NFS server that hold for all exports.
#[derive(Clone, Copy)]
struct NfsServer {
    grants_delegations: bool,
    serves_version_3: bool,
}

pub(super) fn check() -> Vec<Finding> {
    let mounts = mounts();
    if mounts.is_empty() {
        return Vec::new();
    }
    let server = NfsServer {
        grants_delegations: read("/proc/sys/fs/leases-enable").trim() == "1",
        serves_version_3: read("/proc/fs/nfsd/versions").split_whitespace().any(|version| version == "+3"),
    };
    let mut findings = nfs(&nfs_exports(), server, &mounts);
    findings.extend(samba(&samba_settings(), &mounts));
    findings
}

fn read(path: impl AsRef<Path>) -> String {
    String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned()
}

/// Follows symbolic links. The answer does not wait long for a mount that hangs.
fn resolved(path: &Path) -> PathBuf {
    let (asked, (answer, answered)) = (path.to_owned(), std::sync::mpsc::channel());
    std::thread::spawn(move || answer.send(asked.canonicalize()));
    answered.recv_timeout(PATIENCE).ok().and_then(Result::ok).unwrap_or_else(|| path.to_owned())
}

fn mounts() -> Vec<Mount> {
    let all = mountinfo::all().unwrap_or_default();
    // A bind mount of a subdirectory has no status, but its whole mount has.
    let defers = |minor| {
        let same = all.iter().filter(|mount| mount.is_zabfs() && mount.minor == minor);
        let mut statuses =
            same.filter_map(|mount| Mounted::at(&mount.mountpoint).ok()?.read("status", PATIENCE).ok());
        statuses.next().is_some_and(|status| status.contains("\n  cache=full"))
    };
    let mounts = all.iter().filter(|mount| mount.is_zabfs());
    mounts.map(|mount| Mount { path: mount.mountpoint.clone(), defers: defers(mount.minor) }).collect()
}

/// The exports that are in force, or else those that are configured, in the format of exports(5).
fn nfs_exports() -> String {
    let active = read("/var/lib/nfs/etab");
    if !active.trim().is_empty() {
        return active;
    }
    let parts = fs::read_dir("/etc/exports.d").into_iter().flatten().flatten().map(|entry| entry.path());
    let parts = parts.filter(|path| path.extension().is_some_and(|extension| extension == "exports"));
    parts.chain(["/etc/exports".into()]).map(read).collect::<Vec<_>>().join("\n")
}

/// Samba's settings that differ from its defaults, with includes and synonyms resolved. Empty without Samba.
fn samba_settings() -> String {
    let output = Command::new("testparm").arg("-s").stdin(Stdio::null()).output();
    output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default()
}

fn nfs(exports: &str, server: NfsServer, mounts: &[Mount]) -> Vec<Finding> {
    let mut options: BTreeMap<PathBuf, Vec<String>> = BTreeMap::new();
    for line in exports.replace("\\\n", " ").replace("\\040", "\\ ").lines() {
        if let Some((path, clients)) = shlex::split(line).unwrap_or_default().split_first() {
            let words =
                clients.iter().flat_map(|client| client.trim_start_matches('-').split(['(', ',', ')']));
            options.entry(path.into()).or_default().extend(words.map(str::to_owned));
        }
    }
    let fsid = |options: &[String]| options.iter().find(|option| option.starts_with("fsid=")).cloned();
    let mut findings = Vec::new();
    for (path, own) in &options {
        let real = resolved(path);
        let Some(mount) = mounts.iter().rfind(|mount| real.starts_with(&mount.path)) else { continue };
        let shares_fsid = options
            .iter()
            .any(|(other, theirs)| other != path && fsid(own).is_some() && fsid(theirs) == fsid(own));
        let has = |prefix: &str| own.iter().any(|option| option.split('=').next() == Some(prefix));
        let faults = [
            (
                server.grants_delegations,
                "its clients keep old bytes, and get locks that other mounts hold",
                "Set the sysctl fs.leases-enable=0, and restart nfs-server. zabfs-export.service does both.",
            ),
            (
                mount.defers,
                "a crash of its mount loses changes that clients were told are durable",
                "Mount with -o cache=strict.",
            ),
            (has("async"), "fsync on its clients makes nothing durable", "Export it with the option sync."),
            (
                !has("fsid"),
                "it has no fsid, so clients cannot mount it or lose their files",
                "Export it with fsid=NUMBER.",
            ),
            (
                shares_fsid,
                "another export has its fsid, so clients get the wrong files",
                "Give each export its own fsid.",
            ),
            (
                server.serves_version_3,
                "locks fail on clients that use version 3",
                "Set vers3 = n in the section [nfsd] of /etc/nfs.conf, and restart nfs-server.",
            ),
        ];
        findings.extend(judge(&format!("the NFS export {}", escape_path(path)), &faults));
    }
    findings
}

fn samba(settings: &str, mounts: &[Mount]) -> Vec<Finding> {
    let mut sections: Vec<(&str, BTreeMap<&str, &str>)> = Vec::new();
    for line in settings.lines().map(str::trim) {
        if let Some(name) = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            let global = sections.iter().find(|(name, _)| *name == "global");
            sections.push((name, global.map(|(_, values)| values.clone()).unwrap_or_default()));
        } else if let Some(((key, value), (_, values))) = line.split_once('=').zip(sections.last_mut()) {
            values.insert(key.trim(), value.trim());
        }
    }
    let mut findings = Vec::new();
    for (name, values) in sections.iter().filter(|(name, _)| *name != "global") {
        let Some(path) = values.get("path").copied().or((*name == "homes").then_some("/home")) else {
            continue;
        };
        // Unlike NFS, a share has the mounts below it.
        let path = resolved(Path::new(path));
        if !mounts.iter().any(|mount| path.starts_with(&mount.path) || mount.path.starts_with(&path)) {
            continue;
        }
        let is_off = |key| values.get(key) == Some(&"No");
        let faults = [
            (
                !is_off("oplocks"),
                "its clients keep old bytes, and get locks that other mounts hold",
                "Set oplocks = no and level2 oplocks = no for the share.",
            ),
            (
                is_off("posix locking") || is_off("locking"),
                "its locks do not exclude other mounts",
                "Set locking = yes and posix locking = yes.",
            ),
            (is_off("strict sync"), "fsync on its clients makes nothing durable", "Set strict sync = yes."),
        ];
        findings.extend(judge(&format!("the Samba share {}", escape(name)), &faults));
    }
    findings
}

/// `faults` has, for each, whether it applies, its effect and its cure.
fn judge(subject: &str, faults: &[(bool, &str, &str)]) -> Vec<Finding> {
    let found = faults.iter().filter(|(applies, ..)| *applies);
    let warnings: Vec<_> = found
        .map(|(_, effect, cure)| Finding::warning(CHECK, format!("{subject}: {effect}"), *cure))
        .collect();
    if warnings.is_empty() {
        vec![Finding::ok(CHECK, format!("{subject} has safe settings"))]
    } else {
        warnings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAFE: NfsServer = NfsServer { grants_delegations: false, serves_version_3: false };

    fn mounts() -> [Mount; 2] {
        [
            Mount { path: "/mnt/export".into(), defers: false },
            Mount { path: "/mnt/my files".into(), defers: true },
        ]
    }

    fn cures(findings: Vec<Finding>) -> Vec<String> {
        findings.into_iter().map(|finding| finding.cure.unwrap_or_else(|| "none".to_owned())).collect()
    }

    #[test]
    fn the_shipped_export_is_safe_on_a_prepared_server_only() {
        let shipped = include_str!("../../../contrib/exports/zabfs.exports");
        assert_eq!(cures(nfs(shipped, SAFE, &mounts())), ["none"]);
        let found =
            cures(nfs(shipped, NfsServer { grants_delegations: true, serves_version_3: true }, &mounts()));
        assert!(
            matches!(&found[..], [a, b] if a.contains("leases-enable") && b.contains("vers3")),
            "{found:?}"
        );
    }

    #[test]
    fn exports_are_read_as_people_write_them() {
        for exports in [
            "/srv *(async)\n#/mnt/export *(rw)\n\"/mnt/my files/a\" -async \\\n  one(rw) two # fsid=3\n",
            "/mnt/exported\t*(async)\n/mnt/my\\040files\tone(rw,async)\n/mnt/my\\040files\ttwo(rw,async)\n",
        ] {
            let found = cures(nfs(exports, SAFE, &mounts()));
            let is_right = matches!(&found[..], [a, b, c] if a.contains("strict") && b.contains("sync") && c.contains("fsid"));
            assert!(is_right, "{found:?} for {exports}");
        }
    }

    #[test]
    fn links_are_followed_and_an_fsid_is_used_once() {
        let directory = tempfile::tempdir().expect("a directory");
        let (mount, link) = (resolved(directory.path()).join("mount"), directory.path().join("link"));
        fs::create_dir(&mount).and_then(|()| std::os::unix::fs::symlink(&mount, &link)).expect("a link");
        let (mounts, link) = ([Mount { path: mount, defers: false }], link.display());
        let mut found = cures(samba(&format!("[linked]\npath = {link}\n"), &mounts));
        found.extend(cures(nfs(&format!("{link} *(fsid=3)\n/srv *(fsid=3)\n"), SAFE, &mounts)));
        assert!(matches!(&found[..], [a, b] if a.contains("oplocks") && b.contains("own fsid")), "{found:?}");
    }

    #[test]
    fn shares_inherit_global_settings_and_include_mounts_below_them() {
        let settings = "[global]\n\toplocks = No\n[safe]\n\tpath = /mnt/export/a\n[elsewhere]\n\tpath = /srv\n\toplocks = Yes\n\
                        [above]\n\tpath = /mnt\n\toplocks = Yes\n\tstrict sync = No\n[homes]\n";
        let found = cures(samba(settings, &mounts()));
        let is_right = matches!(&found[..], [a, b, c] if a == "none" && b.contains("oplocks") && c.contains("strict sync"));
        assert!(is_right, "{found:?}");
    }
}
