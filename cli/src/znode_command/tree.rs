//! Listing and deleting subtrees.

use crate::znode_session::{BATCH_MAX, apply_each, if_present};
use anyhow::{bail, ensure};
use fs_client::meta::znodes::Znodes;
use futures_util::future::try_join_all;
use protocol::text::escape;
use protocol::znode::{ANY_VERSION, Error, Op, Stat, path};

/// Most paths that one command holds in memory.
const DESCENDANTS_MAX: usize = 10_000_000;

/// The paths of the children or all descendants of `top`, each parent directly before its subtree.
pub(super) async fn list(znodes: &Znodes, top: &str, is_recursive: bool) -> anyhow::Result<Vec<String>> {
    let mut paths: Vec<String> =
        znodes.children(top).await?.0.iter().map(|name| path::join(top, name)).collect();
    let mut listed = 0;
    while is_recursive && listed < paths.len() {
        let parents = paths[listed..paths.len().min(listed + BATCH_MAX)].to_vec();
        let listings =
            try_join_all(parents.iter().map(async |parent| if_present(znodes.children(parent).await)));
        for (parent, listing) in parents.iter().zip(listings.await?) {
            paths.extend(
                listing.into_iter().flat_map(|(names, _)| names).map(|name| path::join(parent, &name)),
            );
        }
        listed += parents.len();
        ensure!(
            paths.len() <= DESCENDANTS_MAX,
            "{}: it has more than {DESCENDANTS_MAX} descendants; take its subtrees one at a time",
            escape(top)
        );
    }
    paths.sort_by(|a, b| a.split('/').cmp(b.split('/')));
    Ok(paths)
}

/// The metadata of those `paths` that still exist.
pub(super) async fn stats(znodes: &Znodes, paths: Vec<String>) -> anyhow::Result<Vec<(String, Stat)>> {
    let mut found = Vec::with_capacity(paths.len());
    for batch in paths.chunks(BATCH_MAX) {
        let stats = try_join_all(batch.iter().map(async |path| if_present(znodes.stat(path).await))).await?;
        found.extend(batch.iter().zip(stats).filter_map(|(path, stat)| Some((path.clone(), stat?))));
    }
    Ok(found)
}

/// Deletes everything below `top`, unless `top` has another version. This takes several transactions.
pub(super) async fn delete_descendants(znodes: &Znodes, top: &str, version: i32) -> anyhow::Result<()> {
    ensure!(top != "/", "/: the export cannot be deleted");
    znodes.multi(&[Op::Check { path: top.to_owned(), version }]).await?;
    let mut paths = list(znodes, top, true).await?;
    paths.reverse();
    for batch in paths.chunks(BATCH_MAX) {
        let ops: Vec<Op> =
            batch.iter().map(|path| Op::Delete { path: path.clone(), version: ANY_VERSION }).collect();
        let refused = apply_each(znodes, &ops).await?;
        if let Some((index, error)) = refused.into_iter().find(|(_, error)| *error != Error::NoNode) {
            bail!("{}: {error}", escape(&batch[index]));
        }
    }
    Ok(())
}
