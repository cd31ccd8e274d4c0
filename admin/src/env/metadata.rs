//! Real backup files, and the directories of real metadata servers.

use super::linux::Linux;
use super::{Host, Metadata, Output};
use crate::error::{Context as _, Error, Result};
use fs_client::meta::backup::BackupRows;
use metadata_server::backup::BackupError;
use metadata_server::backup::encryption::{BackupFile, Envelope, Keys, Recipients};
use metadata_server::backup::format::{BackupWriter, Summary};
use metadata_server::backup::inventory::Inventory;
use metadata_server::backup::restore::{Restore, Restored};
use metadata_server::backup::succession::Succession;
use protocol::settings::BACKUP_RECIPIENT;
use protocol::text::escape_path;
use protocol::transport::Endpoint;
use protocol::{access, fleet};
use std::fs::{self, File};
use std::io::BufWriter;
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

const CLOSE_TIMEOUT: Duration = Duration::from_millis(200);
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(10);
/// A state of an older format has no recipients, and its leader may not know the request for its settings.
const SETTINGS_FORMAT: u32 = 11;

type Written = (Envelope<BufWriter<File>>, Summary);

impl Metadata for Linux {
    fn inventory(&self, backup: &Path, keys: &Keys) -> Result<Inventory> {
        Ok(Inventory::with_keys(backup, keys)?)
    }

    fn is_encrypted(&self, backup: &Path) -> bool {
        BackupFile::open(backup).is_ok_and(|file| file.is_encrypted())
    }

    fn generation(&self, backup: &Path) -> Option<u64> {
        BackupFile::open(backup).ok().map(|file| file.head().generation)
    }

    fn damage(&self, backup: &Path) -> Result<Option<String>> {
        match BackupFile::open(backup).and_then(|file| file.verify(&Keys::default())) {
            Err(error @ (BackupError::Damaged { .. } | BackupError::Foreign { .. })) => {
                Ok(Some(error.to_string()))
            }
            other => Ok(other.map(|_| None)?),
        }
    }

    fn salvage(&self, dir: &Path, backup: &Path) -> Result {
        salvage(dir, backup, true, &Recipients::default()).map(drop)
    }

    fn restore(&self, restore: &Restore, succession: Succession) -> Result<Restored> {
        Ok(restore.run_as(succession)?)
    }

    fn superseded(&self, dir: &Path) -> Option<&'static str> {
        metadata_server::server::superseded(dir)
    }
}

/// Writes a backup of the stopped metadata server in `dir`. An existing `file` is kept unless it `replaces` that.
///
/// # Errors
/// The server runs or has no state, or the file cannot be written.
pub fn salvage(
    dir: &Path,
    file: &Path,
    replaces: bool,
    recipients: &Recipients,
) -> std::result::Result<Summary, Error> {
    let draft = Draft::new(Output { file, replaces, left_free: 0, recipients: None })?;
    // The copy of the state is in clear, so beside an encrypted backup it stays where the state itself is.
    let scratch =
        if recipients.is_empty() { draft.path.with_extension("state") } else { dir.join("salvage.tmp") };
    let now = crate::plan::timestamp(std::time::SystemTime::now());
    let out = draft.create()?;
    let made = metadata_server::backup::salvage::salvage_into(
        dir,
        &scratch,
        |head| Envelope::new(out, head, recipients),
        now,
    );
    // It may not have been made at all.
    let _ = fs::remove_file(&scratch);
    let (written, summary) = made?;
    ensure!(
        summary.head.revision.0 > 0,
        "{} has no metadata: its server has never been part of a cluster",
        escape_path(dir)
    );
    draft.keep((written, summary))
}

/// Writes the backup that a leader has begun, and closes the endpoint.
pub(super) async fn receive(
    endpoint: &Endpoint,
    servers: &[SocketAddr],
    rows: BackupRows,
    output: Output<'_>,
) -> Result<Summary> {
    let draft = Draft::new(output)?;
    let written = async {
        let recipients = match output.recipients {
            Some(given) => given.clone(),
            None if rows.head.state_format < SETTINGS_FORMAT => Recipients::default(),
            None => recipients(endpoint, servers)
                .await
                .context("cannot find out whether to encrypt the backup")?,
        };
        copy(rows, &draft, &recipients).await
    };
    let written = written.await;
    // The leader serves only two backups at once, and each lasts as long as its connection.
    endpoint.close("the backup has ended");
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, endpoint.wait_idle()).await;
    draft.keep(written?)
}

async fn recipients(endpoint: &Endpoint, servers: &[SocketAddr]) -> Result<Recipients> {
    let request = access::Request::Fleet(fleet::Request::Orders);
    match fs_client::meta::access::ask(endpoint, servers, &request, SETTINGS_TIMEOUT).await? {
        access::Reply::Fleet(fleet::Reply::Orders(orders)) => {
            Ok(orders.settings.of(BACKUP_RECIPIENT).parse()?)
        }
        _ => fail!("the leader gave an answer of the wrong kind"),
    }
}

async fn copy(mut rows: BackupRows, draft: &Draft<'_>, recipients: &Recipients) -> Result<Written> {
    let Output { file, left_free, .. } = draft.output;
    let envelope = Envelope::new(draft.create()?, &rows.head, recipients);
    let mut writer =
        envelope.and_then(|out| BackupWriter::new(out, rows.head.clone())).context(draft.failure())?;
    while let Some(chunk) = rows.next().await? {
        // A write can take many seconds, and the leader drops a connection that is silent for three.
        let pushing = tokio::task::spawn_blocking(move || writer.push(&chunk).map(|()| writer));
        writer = pushing.await.map_err(|error| error.to_string())??;
        let has_room = left_free == 0 || Linux.space(&draft.path).context(draft.failure())?.free >= left_free;
        ensure!(has_room, "the disk is too full for {}", escape_path(file));
    }
    Ok(writer.finish()?)
}

/// A backup under a temporary name beside its file. It is removed when this value is dropped.
struct Draft<'a> {
    output: Output<'a>,
    path: PathBuf,
}

impl<'a> Draft<'a> {
    fn new(output: Output<'a>) -> Result<Self> {
        let Some(name) = output.file.file_name() else {
            fail!("{} is no name of a file", output.file.display())
        };
        let path =
            output.file.with_file_name(format!(".{}.partial-{}", name.to_string_lossy(), std::process::id()));
        Ok(Self { output, path })
    }

    fn failure(&self) -> String {
        format!("cannot write {}", self.path.display())
    }

    /// A backup holds secrets, and may hold the authority's key.
    fn create(&self) -> Result<BufWriter<File>> {
        let file = File::options().write(true).create_new(true).mode(super::files::SECRET).open(&self.path);
        file.map(BufWriter::new).context(self.failure())
    }

    /// Reads everything back, and only then gives the file its name.
    fn keep(&self, (envelope, summary): Written) -> Result<Summary> {
        let file = self.output.file;
        let (written, keys) = envelope.finish(summary.rows).context(self.failure())?;
        written
            .into_inner()
            .map_err(|error| error.into_error())
            .and_then(|file| file.sync_all())
            .context(self.failure())?;
        let summary = BackupFile::open(&self.path)?.verify(&keys)?;
        if self.output.replaces {
            fs::rename(&self.path, file).context(format_args!("cannot replace {}", file.display()))?;
        } else {
            // Unlike a rename, this replaces nothing that was made meanwhile.
            fs::hard_link(&self.path, file).context(format_args!("cannot make {}", file.display()))?;
        }
        // This also syncs the directory.
        (&Linux as &dyn Host).delete(&self.path).map(|()| summary)
    }
}

impl Drop for Draft<'_> {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}
