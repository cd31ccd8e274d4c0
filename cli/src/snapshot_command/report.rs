//! `zabfs snapshot list`, `schedule`, `diff` and `usage`.

use super::catalog::Catalog;
use super::{Diff, List, Schedule, Usage};
use crate::admin_client::WRONG_KIND;
use crate::tree_command::{path, with_path};
use anyhow::{Result, bail, ensure};
use backup::Change;
use backup::step::TreePath;
use fs_client::status_text;
use protocol::data_call::Question;
use protocol::snapshot::{Freed, Reply, Request, Snapshot, State};
use protocol::text::{escape, escape_word};
use protocol::{FileKind, InodeId};
use serde_json::{Value, json};
use std::ffi::OsStr;
use std::io::{BufWriter, Write as _, stdout};
use std::os::unix::ffi::OsStrExt as _;
use std::time::{Duration, UNIX_EPOCH};

pub(super) fn time(seconds: i64) -> String {
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(seconds.max(0).unsigned_abs()))
        .to_string()
}

pub(super) fn as_json(snapshot: &Snapshot) -> Value {
    let mut object = json!({
        "id": snapshot.id,
        "name": snapshot.name.to_string(),
        "time": time(snapshot.time.seconds),
        "state": snapshot.state,
        "inode": snapshot.directory.0,
        "period": snapshot.period,
        "held": snapshot.is_held,
        "suspect": snapshot.is_suspect,
        "directory_removed": snapshot.is_orphan,
    });
    if let Some(hex) = crate::coordination_command::hex_unless_utf8(snapshot.name.as_bytes()) {
        object["name_hex"] = hex.into();
    }
    with_path(object, Some(&snapshot.path))
}

pub(super) fn print_table<const N: usize>(
    heading: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> Result<()> {
    Ok(writeln!(stdout(), "{}", crate::table::table(heading, rows))?)
}

pub(super) async fn list(command: &List, catalog: &Catalog) -> Result<()> {
    let snapshots = match &command.directory {
        Some(directory) => catalog.of(directory).await?.1,
        None => catalog.all().await?,
    };
    if command.json {
        return Ok(writeln!(stdout(), "{:#}", snapshots.iter().map(as_json).collect::<Value>())?);
    }
    let row = |snapshot: &Snapshot| {
        let notes = [
            (snapshot.is_held, ",held"),
            (snapshot.is_suspect, ",suspect"),
            (snapshot.is_orphan, ",removed"),
        ];
        let notes: String = notes.iter().filter_map(|(holds, note)| holds.then_some(*note)).collect();
        let (name, path) =
            (escape_word(snapshot.name.as_bytes()).to_string(), escape(&snapshot.path).to_string());
        [
            snapshot.id.to_string(),
            time(snapshot.time.seconds),
            format!("{}{notes}", snapshot.state),
            name,
            path,
        ]
    };
    print_table(["id", "time", "state", "name", "directory"], snapshots.iter().map(row))
}

pub(super) async fn schedule(command: &Schedule, catalog: &Catalog) -> Result<()> {
    let mut only = None;
    if let Some(given) = &command.directory {
        let path = path::in_tree(&catalog.meta, given).await?;
        // A schedule outlasts its directory, and can then only be shown or ended.
        let needs_directory = command.keep.as_ref().is_some_and(|keep| !keep.0.is_empty())
            || catalog.schedules().await?.iter().all(|schedule| schedule.path != path);
        let directory = match path::directory(&catalog.meta, given).await {
            Err(_) if !needs_directory => None,
            found => Some(found?.1),
        };
        if let Some(keep) = &command.keep {
            catalog.set_schedule(&path, directory, keep).await?;
        }
        only = Some(path);
    }
    let mut schedules = catalog.schedules().await?;
    schedules.retain(|schedule| only.as_ref().is_none_or(|only| *only == schedule.path));
    if command.json {
        let objects = schedules.iter().map(|schedule| {
            with_path(
                json!({"inode": schedule.directory.0, "keep": schedule.keep, "missed": schedule.missed}),
                Some(&schedule.path),
            )
        });
        return Ok(writeln!(stdout(), "{:#}", objects.collect::<Value>())?);
    }
    let rows = schedules.iter().map(|schedule| {
        let missed = schedule.missed.iter().map(|period| period.word()).collect::<Vec<_>>().join(",");
        [
            schedule.keep.to_string(),
            if missed.is_empty() { "none".into() } else { missed },
            escape(&schedule.path).to_string(),
        ]
    });
    print_table(["keep", "missed", "directory"], rows)
}

/// Two snapshots of the same directory.
pub(super) async fn pair(
    catalog: &Catalog,
    given: &std::path::Path,
    names: [&OsStr; 2],
) -> Result<[Snapshot; 2]> {
    let (one, other) = (catalog.ready(given, names[0]).await?, catalog.ready(given, names[1]).await?);
    ensure!(
        one.directory == other.directory,
        "{} and {} are of two directories that had this path",
        catalog.label(&one),
        catalog.label(&other)
    );
    Ok([one, other])
}

pub(super) async fn diff(command: &Diff, catalog: &Catalog) -> Result<()> {
    let [old, new] = pair(catalog, &command.directory, [&command.old, &command.new]).await?;
    let diff = backup::Diff::gather(catalog.reader.clone(), new.directory, Some(old.id), new.id).await?;
    let mut out = BufWriter::new(stdout());
    let show = |change, kind| {
        let (sign, word, from, path) = match change {
            Change::Added(path) => ('+', "added", None, path),
            Change::Removed(path) => ('-', "removed", None, path),
            Change::Renamed(from, path) => ('R', "renamed", Some(from), path),
            Change::Modified(path) => ('M', "modified", None, path),
        };
        let is_directory = kind == FileKind::Directory;
        if command.json {
            let mut object =
                with_path(json!({"change": word, "directory": is_directory}), Some(&path.to_bytes()));
            if let Some(from) = from {
                object["from"] = with_path(json!({}), Some(&from.to_bytes()));
            }
            return Ok(writeln!(out, "{object}")?);
        }
        let shown = |path: TreePath| format!("\t{path}{}", if is_directory { "/" } else { "" });
        Ok(writeln!(out, "{sign}{}", from.into_iter().chain([path]).map(shown).collect::<String>())?)
    };
    diff.list(show).await?;
    Ok(out.flush()?)
}

pub(super) async fn usage(command: &Usage, catalog: &Catalog) -> Result<()> {
    let (given, whole) = (&command.directory, command.snapshots.as_bytes());
    let names = match whole.windows(2).position(|pair| pair == b"..") {
        // A name may have two dots itself.
        Some(dots) if catalog.find(given, &command.snapshots).await.is_err() => {
            [&whole[..dots], &whole[dots + 2..]]
        }
        _ => [whole, whole],
    };
    let [first, last] = pair(catalog, given, names.map(OsStr::from_bytes)).await?;
    let (between, mut next) = ([first.id.min(last.id), first.id.max(last.id)], Some(InodeId(0)));
    let (mut bytes, mut files) = (0, 0u64);
    while let Some(after) = next {
        let Reply::Usage(page) = catalog.meta.snapshot(Request::Usage { between, after }).await? else {
            bail!(WRONG_KIND)
        };
        let each = page.items.iter().map(|freed| freed_bytes(catalog, freed));
        bytes += futures_util::future::try_join_all(each).await?.into_iter().sum::<u64>();
        files += page.items.iter().filter(|freed| freed.is_gone).count() as u64;
        next = page.next;
    }
    let is_among = |snapshot: &&Snapshot| {
        snapshot.directory == first.directory
            && snapshot.state != State::Deleting
            && (between[0]..=between[1]).contains(&snapshot.id)
    };
    let count = catalog.all().await?.iter().filter(is_among).count();
    match command.json {
        true => println!("{:#}", json!({"snapshots": count, "bytes": bytes, "files": files})),
        false => println!(
            "snapshots: {count}\nbytes that deleting them frees, before replication: {}\nremoved files that only they keep: {files}",
            status_text::bytes(bytes)
        ),
    }
    Ok(())
}

async fn freed_bytes(catalog: &Catalog, freed: &Freed) -> Result<u64> {
    let (Some((snapshot, view, kept)), mut bytes) = (&freed.saved, freed.bytes) else {
        return Ok(freed.bytes);
    };
    let (question, mut rest) = (Question::Freed(kept.clone()), 0..view.attr.size);
    while !rest.is_empty() {
        let found = catalog.reader.survey(*snapshot, view, rest.clone(), &question).await?;
        bytes += found.freed.iter().map(|(_, bytes)| bytes).sum::<u64>();
        rest.start = found.stored.until;
    }
    Ok(bytes)
}
