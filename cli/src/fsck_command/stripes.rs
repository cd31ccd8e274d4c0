//! Finds the files whose stripes have too few fragments.

use super::SUSPECTS_MAX;
use super::ask::Ask;
use super::keepers::{self, Keepers};
use crate::admin_client::Admin;
use crate::progress::Progress;
use crate::recovery_command::LOOK_EVERY;
use anyhow::{Result, ensure};
use fs_client::meta::leader::Leader;
use protocol::cold::Status;
use protocol::coordination::watch::is_within;
use protocol::identity::Role;
use protocol::text::escape;
use protocol::{InodeId, PgId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// The wait for groups that check their fragments ends when none has finished for so long.
const CHECK_TIMEOUT: Duration = Duration::from_secs(15);

/// Chunks of one file that cannot be read.
pub(super) struct Unreadable {
    pub(super) inode: InodeId,
    pub(super) path: Option<Vec<u8>>,
    pub(super) chunks: BTreeSet<u32>,
    pub(super) may_return: bool,
    /// They lie past the file's end.
    pub(super) is_cut_off: bool,
}

pub(super) struct Survey {
    pub(super) files: Vec<Unreadable>,
    /// What keeps those of them that are removed.
    pub(super) keepers: BTreeMap<InodeId, Keepers>,
    /// The number of groups whose records may take missing fragments for intact.
    pub(super) unchecked: u32,
    /// There are more files than one survey lists.
    pub(super) is_incomplete: bool,
}

pub(super) async fn survey(ask: &mut Ask, admin: &Admin) -> Result<Survey> {
    let mut progress = Progress::on_stderr();
    let status = checked_status(admin, &mut progress).await?;
    let groups = Vec::from_iter(ask.map.pgs.keys().copied().filter(|pg| status.pools.contains_key(&pg.pool)));
    let mut found = BTreeMap::<(InodeId, bool), BTreeSet<u32>>::new();
    for (done, pg) in groups.iter().enumerate() {
        progress.show_share(done as u64, groups.len() as u64, &format!("stripes of placement group {pg}"));
        list(ask, *pg, &mut found).await?;
    }
    progress.clear();
    let (is_incomplete, mut files) = (found.len() >= SUSPECTS_MAX, Vec::new());
    for ((inode, may_return), chunks) in found {
        let answer = ask.look(inode, &[], false).await?;
        let end = answer.file.and_then(|file| {
            let chunk_size = ask.map.pools.get(&file.pool)?.chunk_size_of(file.chunk_size);
            Some(file.size.div_ceil(chunk_size.into()))
        });
        let is_cut_off = end.is_some_and(|end| chunks.iter().all(|chunk| u64::from(*chunk) >= end));
        files.push(Unreadable { inode, path: answer.path, chunks, may_return, is_cut_off });
    }
    let mut removed = Vec::from_iter(files.iter().filter(|file| file.path.is_none()).map(|file| file.inode));
    removed.dedup();
    // The lost files are reported even if their keepers cannot be found.
    let keepers = keepers::find(admin, &removed).await.unwrap_or_default();
    Ok(Survey { files, keepers, unchecked: uncounted(&status), is_incomplete })
}

/// A group learns of missing fragments only by asking their holders, and only while it can write that down.
async fn checked_status(admin: &Admin, progress: &mut Progress) -> Result<Status> {
    let mut fewest = (u32::MAX, Instant::now());
    loop {
        let status = admin.cold_status().await?;
        let left = uncounted(&status);
        if left < fewest.0 {
            fewest = (left, Instant::now());
        }
        if left == 0 || fewest.1.elapsed() >= CHECK_TIMEOUT {
            return Ok(status);
        }
        progress.show(left.into(), &format!("{left} placement groups are checking their fragments"));
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

async fn list(ask: &mut Ask, pg: PgId, found: &mut BTreeMap<(InodeId, bool), BTreeSet<u32>>) -> Result<()> {
    let mut next = Some(None);
    while let Some(after) = next.filter(|_| found.len() < SUSPECTS_MAX) {
        let (chunks, last) = ask.unreadable(pg, after).await?;
        for (object, may_return) in chunks {
            found.entry((object.inode, may_return)).or_default().insert(object.chunk);
        }
        next = last.map(Some);
    }
    Ok(())
}

/// Fails if files at or below `place` have lost chunks, and names them. A cluster that has lost none is asked one question.
pub(crate) async fn ensure_nothing_lost(admin: &Admin, place: &[u8]) -> Result<()> {
    if admin.cold_status().await?.pools.values().all(|pool| pool.tally.lost == 0) {
        return Ok(());
    }
    ensure!(
        admin.endpoint.identity().me().role == Role::Admin,
        "the cluster has lost erasure-coded data, and only an administrator's 'zabfs fsck' tells of which files"
    );
    let leader = Leader::new(admin.endpoint.clone(), admin.metadata_addresses().to_vec());
    let survey = survey(&mut Ask::new(admin.endpoint.clone(), leader).await?, admin).await?;
    let lost = survey.files.iter().filter(|file| !file.may_return && !file.is_cut_off);
    let paths =
        Vec::from_iter(lost.filter_map(|file| file.path.as_deref()).filter(|path| is_within(path, place)));
    for path in &paths {
        eprintln!("zabfs: {} has chunks with too few fragments to be read", escape(path));
    }
    ensure!(paths.is_empty(), "{} of its files have lost parts; copy them from a backup", paths.len());
    ensure!(
        survey.unchecked == 0 && !survey.is_incomplete,
        "the cluster has lost erasure-coded data, and cannot tell yet of which files; see 'zabfs fsck'"
    );
    Ok(())
}

/// The number of groups that have not counted their stripes yet.
fn uncounted(status: &Status) -> u32 {
    status.pools.values().map(|pool| pool.uncounted).sum()
}
