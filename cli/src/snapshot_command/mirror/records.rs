//! The cluster's records of its mirrors and jobs, and `zabfs snapshot mirrors`.

use crate::admin_client::WRONG_KIND;
use crate::snapshot_command::catalog::Catalog;
use crate::snapshot_command::report::{print_table, time};
use crate::tree_command::with_path;
use anyhow::{Context as _, Result, bail};
use clap::Args;
use protocol::snapshot::{Mirror, MirrorChange, Reply, Request, Snapshot};
use protocol::text::{escape, escape_word};
use serde_json::{Value, json};
use std::ffi::OsString;
use std::io::{Write as _, stdout};
use std::path::{Path, PathBuf};
use std::time::Duration;

#[derive(Debug, Args)]
pub(crate) struct Mirrors {
    /// Stop watching this mirror, or with job:JOB a job; its files and its held snapshot stay
    #[arg(long, value_name = "[HOST:]TARGET")]
    forget: Option<OsString>,
    /// As JSON
    #[arg(long)]
    json: bool,
}

/// The seconds of `--late-after`; 0 for never.
pub(in crate::snapshot_command) fn parse_limit(text: &str) -> Result<u64, String> {
    match humantime::parse_duration(text.trim()) {
        _ if text.trim().eq_ignore_ascii_case("never") => Ok(0),
        Ok(limit) if limit.as_secs() > 0 => Ok(limit.as_secs()),
        _ => Err("write a time of at least a second, such as 26h or 8d, or 'never'".into()),
    }
}

/// The host and the path of a target, or `job:` and the name of a job.
pub(in crate::snapshot_command) struct Place(Vec<u8>);

impl Place {
    /// Symbolic links are not resolved, because they may be on a disk that is not mounted.
    pub(super) fn of(target: &Path) -> Result<Self> {
        let path: PathBuf = std::path::absolute(target)?.components().collect();
        let host = crate::machine::host_name();
        Ok(Self([host.as_bytes(), b":", path.as_os_str().as_encoded_bytes()].concat()))
    }

    pub(in crate::snapshot_command) fn of_job(name: impl std::fmt::Display) -> Self {
        Self(format!("job:{name}").into_bytes())
    }

    /// The path of the recorded directory, unless there is no record or the directory was removed.
    pub(in crate::snapshot_command) async fn directory(&self, catalog: &Catalog) -> Result<Option<Vec<u8>>> {
        let record = all(catalog).await?.into_iter().find(|mirror| mirror.place == self.0);
        Ok(record.map(|record| record.path).filter(|path| !path.is_empty()))
    }

    /// Whether a mirror has succeeded at this path on any host. A host's name can change, as that of a container does.
    pub(super) async fn has_succeeded(&self, catalog: &Catalog, snapshots: &[Snapshot]) -> Result<bool> {
        let is_here =
            |mirror: &Mirror| path_of(&mirror.place) == path_of(&self.0) && mirror.succeeded.is_some();
        // A cluster without records has put this at the end of the names of the mirror's snapshots.
        let suffix = format!("-at-{:08x}", protocol::crc32c::crc32c(path_of(&self.0)));
        Ok(snapshots.iter().any(|snapshot| snapshot.name.as_bytes().ends_with(suffix.as_bytes()))
            || all(catalog).await?.iter().any(is_here))
    }

    pub(in crate::snapshot_command) async fn change(
        &self,
        catalog: &Catalog,
        change: MirrorChange,
    ) -> Result<()> {
        let changed = catalog.meta.snapshot(Request::ChangeMirror { place: self.0.clone(), change }).await;
        changed.map(drop).context("cannot record the mirror in the cluster")
    }
}

fn path_of(place: &[u8]) -> &[u8] {
    place.splitn(2, |byte| *byte == b'/').nth(1).unwrap_or_default()
}

async fn all(catalog: &Catalog) -> Result<Vec<Mirror>> {
    let (mut all, mut next) = (Vec::new(), Some(Vec::new()));
    while let Some(after) = next.take() {
        match catalog.meta.snapshot(Request::Mirrors { after }).await.context("cannot list the mirrors")? {
            Reply::Mirrors(page) => {
                all.extend(page.items);
                next = page.next;
            }
            _ => bail!(WRONG_KIND),
        }
    }
    Ok(all)
}

impl Mirrors {
    pub(in crate::snapshot_command) async fn run(&self, catalog: &Catalog) -> Result<()> {
        let mut mirrors = all(catalog).await?;
        if let Some(given) = &self.forget {
            let (local, given) = (Place::of(given.as_ref())?, given.as_encoded_bytes());
            let is_it = |Mirror { place, .. }: &Mirror| {
                *place == local.0 || place == given || escape_word(place).to_string().as_bytes() == given
            };
            let index = mirrors
                .iter()
                .position(is_it)
                .with_context(|| format!("there is no mirror {}", escape(given)))?;
            Place(mirrors.remove(index).place).change(catalog, MirrorChange::Forget).await?;
        }
        match self.json {
            true => Ok(writeln!(stdout(), "{:#}", mirrors.iter().map(as_json).collect::<Value>())?),
            false => print_table(
                ["state", "last success", "late after", "target", "directory"],
                mirrors.iter().map(as_row),
            ),
        }
    }
}

fn as_json(mirror: &Mirror) -> Value {
    let object = json!({
        "target": String::from_utf8_lossy(&mirror.place),
        "last_success": mirror.succeeded.map(time),
        "late_after_seconds": Some(mirror.late_after).filter(|seconds| *seconds > 0),
        "late": mirror.is_late,
    });
    with_path(object, Some(&mirror.path[..]).filter(|path| !path.is_empty()))
}

fn as_row(mirror: &Mirror) -> [String; 5] {
    let limit =
        humantime::format_duration(Duration::from_secs(mirror.late_after)).to_string().replace(' ', "");
    let state = match mirror.succeeded {
        _ if mirror.is_late => "late",
        Some(_) => "ok",
        None => "new",
    };
    [
        state.into(),
        mirror.succeeded.map_or("never".into(), time),
        if mirror.late_after == 0 { "never".into() } else { limit },
        escape_word(&mirror.place).to_string(),
        if mirror.path.is_empty() { "(removed)".into() } else { escape(&mirror.path).to_string() },
    ]
}
