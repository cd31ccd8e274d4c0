//! Whether the metadata's backups are encrypted.

use super::Finding;
use crate::admin_client::Admin;
use crate::client_arguments::ClientArguments;
use crate::runtime;
use admin::LocalMachine;
use protocol::settings::{BACKUP_RECIPIENT, Values};
use protocol::text::escape_path;
use std::path::PathBuf;
use std::time::Duration;

const CHECK: &str = "backups";
const TIMEOUT: Duration = Duration::from_secs(1);

/// Says nothing on a machine that can make no backup.
pub(super) fn check(machine: &LocalMachine, client: &ClientArguments) -> Vec<Finding> {
    let found = runtime::block_on_local(async {
        if let Ok(clear) = machine.clear_backups().await {
            return Ok(Some((machine.settings(), clear)));
        }
        let admin = Admin::new(client)?;
        if admin.endpoint.me().role != protocol::identity::Role::Admin {
            return Ok(None);
        }
        Ok(Some((tokio::time::timeout(TIMEOUT, admin.settings()).await??, Vec::new())))
    });
    Vec::from_iter(found.ok().flatten().map(|(settings, clear)| judge(&settings, &clear)))
}

fn judge(settings: &Values, clear: &[PathBuf]) -> Finding {
    match clear {
        _ if settings.of(BACKUP_RECIPIENT) == "off" => Finding::warning(
            CHECK,
            "backups of the metadata are not encrypted, and hold the cluster's secrets",
            format!(
                "Run 'age-keygen -o KEYFILE' on another machine, and 'zabfs config set {BACKUP_RECIPIENT} PUBLICKEY'."
            ),
        ),
        [] => Finding::ok(CHECK, "backups of the metadata are encrypted"),
        [first, ..] => Finding::warning(
            CHECK,
            format!("{} older backups are not encrypted, such as {}", clear.len(), escape_path(first)),
            "Delete them once 'zabfs metadata backup FILE --verify --key KEYFILE' passes for a new one.",
        ),
    }
}
