//! The certificates on this host.

use super::Finding;
use protocol::identity::{Identity, PeerIdentity};
use protocol::text::escape_path;
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

const CHECK: &str = "certificate";
const WARNING_DAYS: i64 = 30;
const REISSUE: &str = "Issue it again with 'zabfs cert issue', and restart its server or mount.";
const UNUSABLE: &str = "On a machine that has joined, see 'zabfs disk list' and 'zabfs leave'. Otherwise use 'zabfs cert issue'.";
const REJOIN: &str = "Run 'zabfs token create' on a server, and 'zabfs join TOKEN' here; the data stays.";
const RENEW: &str = "Start 'zabfs serve' or a mount here; they renew it.";
/// Mounts renew once a minute.
const RENEWAL_GRACE: std::time::Duration = std::time::Duration::from_secs(120);

pub(super) fn is_server(dir: &Path) -> bool {
    PeerIdentity::of_directory(dir).is_ok_and(|found| found.is_some_and(|identity| identity.role.is_server()))
}

/// One finding for each identity directory, and one more if they are of different clusters.
pub(super) fn check(dirs: &BTreeSet<PathBuf>) -> Vec<Finding> {
    let mut findings: Vec<Finding> = dirs.iter().map(|dir| check_one(dir, SystemTime::now())).collect();
    let identities = dirs.iter().filter_map(|dir| PeerIdentity::of_directory(dir).ok().flatten());
    let clusters: BTreeSet<_> = identities.map(|identity| identity.cluster).collect();
    if clusters.len() > 1 {
        findings.push(Finding::warning(
            CHECK,
            format!("this host has certificates of {} different clusters", clusters.len()),
            "Unless it serves several, replace those that are left from an earlier 'zabfs init'.",
        ));
    }
    findings
}

fn check_one(dir: &Path, now: SystemTime) -> Finding {
    let (shown, key) = (escape_path(dir), dir.join("key.pem"));
    if std::fs::File::open(&key).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied) {
        return Finding::warning(
            CHECK,
            format!("{shown} is not readable"),
            "Run 'zabfs doctor' as its owner.",
        );
    }
    let identity = match Identity::load(dir) {
        Ok(identity) => identity,
        Err(error) => return Finding::error(CHECK, format!("{shown} is not usable: {error}"), UNUSABLE),
    };
    let is_exposed = std::fs::metadata(&key).is_ok_and(|key| key.permissions().mode() & 0o004 != 0);
    let name = format!("{shown} ({})", identity.me().role);
    let renewal = identity.renewal_time();
    let is_overdue = renewal.is_none_or(|due| now.duration_since(due).is_ok_and(|late| late > RENEWAL_GRACE));
    let cure = |own| if renewal.is_some() { own } else { REISSUE };
    match identity.days_left(now) {
        ..0 => Finding::error(CHECK, format!("{name} has expired"), cure(REJOIN)),
        days @ ..WARNING_DAYS if is_overdue => {
            Finding::warning(CHECK, format!("{name} expires in {days} days"), cure(RENEW))
        }
        _ if is_exposed => Finding::warning(
            CHECK,
            format!("{name} has a key whose mode lets every user read it"),
            "Run 'chmod 600' on key.pem there.",
        ),
        days => Finding::ok(CHECK, format!("{name} is valid for {days} days")),
    }
}
