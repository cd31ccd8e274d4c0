//! The directories that a pass has yet to visit. It goes depth first, so that the list stays short.

use super::leader::Leader;
use crate::step::TreePath;
use anyhow::Result;
use protocol::EntryName;
use protocol::snapshot::restore::{Cursor, Finding, Job, Op, Pass, Visited};

/// Most directories in one request.
const CURSORS_MAX: usize = 64;

/// The default stands for the job's place.
#[derive(Clone, Debug, Default)]
pub(super) struct Directory {
    pub(super) path: TreePath,
    pub(super) cursor: Cursor,
}

impl Directory {
    /// The path that a finding is about.
    pub(super) fn path_of(&self, name: Option<&EntryName>) -> TreePath {
        name.map_or_else(|| self.path.clone(), |name| self.path.join(name))
    }
}

/// A path below the job's place, from the root of the file system.
pub(super) fn absolute(job: &Job, path: &TreePath) -> Vec<u8> {
    let names: Vec<_> = job.place.iter().chain(&path.0).map(EntryName::as_bytes).collect();
    [&b"/"[..], &names.join(&b'/')].concat()
}

pub(super) struct Walk {
    pass: Pass,
    /// The last one is next.
    pending: Vec<Directory>,
}

impl Walk {
    pub(super) fn new(pass: Pass) -> Self {
        Self::of(pass, vec![Directory::default()])
    }

    pub(super) fn of(pass: Pass, pending: Vec<Directory>) -> Self {
        Self { pass, pending }
    }

    pub(super) fn is_done(&self) -> bool {
        self.pending.is_empty()
    }

    /// Makes one request.
    pub(super) async fn step(&mut self, leader: &Leader) -> Result<Vec<(Directory, Visited)>> {
        let cursors = self.pending.iter().rev().take(CURSORS_MAX).map(|next| next.cursor.clone()).collect();
        let all = leader.visit(Op::Visit(self.pass, cursors)).await?;
        let all: Vec<_> =
            all.into_iter().filter_map(|visited| Some((self.pending.pop()?, visited))).collect();
        for (directory, visited) in all.iter().rev() {
            if visited.next.is_some() {
                let mut rest = directory.clone();
                rest.cursor.after.clone_from(&visited.next);
                self.pending.push(rest);
            }
            for (name, finding) in visited.findings.iter().rev() {
                if let Finding::Directory(cursor) = finding {
                    self.pending
                        .push(Directory { path: directory.path_of(name.as_ref()), cursor: cursor.clone() });
                }
            }
        }
        Ok(all)
    }
}
