//! What a check says, as text or JSON, and how it ends.

use super::stripes::{Survey, Unreadable};
use metadata_server::fsck::Counts;
use protocol::InodeId;
use protocol::meta::FsckProblem;
use protocol::text::escape;
use serde::Serialize;
use std::collections::BTreeSet;

/// Everything is as it should be.
const CLEAN: u8 = 0;
/// Something was wrong and is repaired.
const REPAIRED: u8 = 1;
/// Something is still wrong.
const ERRORS_LEFT: u8 = 4;

/// What became of a problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Outcome {
    /// Nobody asked for a repair, or there is none.
    Left,
    /// It is gone.
    Repaired,
}

/// What is wrong. [`FsckProblem`] is closed.
#[derive(Clone, Debug, Serialize)]
enum Problem {
    Totals,
    Fragments {
        chunks: BTreeSet<u32>,
        may_return: bool,
        is_cut_off: bool,
        #[serde(skip_serializing_if = "Option::is_none")]
        kept_as: Option<String>,
    },
    UncheckedFragments {
        groups: u32,
    },
    #[serde(untagged)]
    Other(FsckProblem),
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct Finding {
    /// `None` for what concerns the cluster as a whole.
    pub(crate) inode: Option<u64>,
    pub(crate) path: Option<String>,
    /// `path` as it is stored, which need not be UTF-8.
    #[serde(skip)]
    path_bytes: Option<Vec<u8>>,
    /// `error`, or `note` for what fails no check.
    severity: &'static str,
    problem: Problem,
    message: String,
    pub(crate) outcome: Outcome,
}

/// What was looked at and found.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Report {
    pub(crate) revision: u64,
    pub(crate) inodes: u64,
    pub(crate) directories: u64,
    pub(crate) entries: u64,
    pub(crate) objects: u64,
    pub(crate) object_bytes: u64,
    pub(crate) passes: u64,
    pub(crate) seconds: f64,
    /// Files whose objects could not be compared because they were in use all the time.
    pub(crate) in_use: u64,
    /// More was suspicious than one run looks at.
    pub(crate) incomplete: bool,
    /// The leader was counting the tree, so its totals were not compared.
    pub(crate) is_counting: bool,
    pub(crate) findings: Vec<Finding>,
    pub(crate) exit_code: u8,
    #[serde(skip)]
    said: BTreeSet<(Option<InodeId>, FsckProblem)>,
}

impl Report {
    pub(crate) fn counted(&mut self, counts: &Counts) {
        (self.inodes, self.directories, self.entries) = (counts.inodes, counts.directories, counts.entries);
        (self.objects, self.object_bytes) = (counts.objects, counts.object_bytes);
    }

    /// Takes a problem down, once.
    pub(crate) fn add(
        &mut self,
        inode: Option<InodeId>,
        path: Option<&[u8]>,
        problem: FsckProblem,
        outcome: Outcome,
    ) {
        if self.said.insert((inode, problem.clone())) {
            self.push(inode, path, Problem::Other(problem), outcome);
        }
    }

    pub(crate) fn add_totals(&mut self, directory: InodeId, path: Option<&[u8]>, outcome: Outcome) {
        self.push(Some(directory), path, Problem::Totals, outcome);
    }

    pub(super) fn add_stripes(&mut self, survey: Survey) {
        self.incomplete |= survey.is_incomplete;
        for Unreadable { inode, path, chunks, may_return, is_cut_off } in survey.files {
            let kept_as = survey.keepers.get(&inode).map(|keepers| keepers.text());
            let problem = Problem::Fragments { chunks, may_return, is_cut_off, kept_as };
            self.push(Some(inode), path.as_deref(), problem, Outcome::Left);
        }
        if survey.unchecked > 0 {
            self.push(None, None, Problem::UncheckedFragments { groups: survey.unchecked }, Outcome::Left);
        }
    }

    fn push(&mut self, inode: Option<InodeId>, path: Option<&[u8]>, problem: Problem, outcome: Outcome) {
        let (is_note, message) = match &problem {
            Problem::Totals => (false, "its recursive totals differ from what is in it".to_owned()),
            Problem::Fragments { chunks, may_return, is_cut_off, kept_as } => {
                let removed = kept_as.as_ref().map_or_else(
                    || {
                        "it is removed, and a snapshot, the trash or an open descriptor may keep it"
                            .to_owned()
                    },
                    |keepers| format!("it is removed, and kept as {keepers}"),
                );
                let cure = match (may_return, path) {
                    (true, _) => "start the data servers that are down",
                    (false, Some(_)) if *is_cut_off => {
                        "they lie past its end, so only the snapshots that have them are damaged"
                    }
                    (false, Some(_)) => {
                        "unless a disk that was given up can be taken back ('zabfs disk add --take-back'), save its readable parts, \
                         remove it, and copy it from a backup"
                    }
                    (false, None) => &removed,
                };
                (false, format!("{} of its chunks have too few fragments to be read; {cure}", chunks.len()))
            }
            Problem::UncheckedFragments { groups } => {
                let cure = "check again when 'zabfs pool show' no longer says 'counting'; 'zabfs status' tells what they wait for";
                (
                    false,
                    format!(
                        "{groups} placement groups have not checked their fragments, so files may lack some; {cure}"
                    ),
                )
            }
            Problem::Other(problem) => (problem.is_note(), problem.to_string()),
        };
        self.findings.push(Finding {
            inode: inode.map(|inode| inode.0),
            path: path.map(|path| String::from_utf8_lossy(path).into_owned()),
            path_bytes: path.map(<[u8]>::to_vec),
            severity: if is_note { "note" } else { "error" },
            message,
            problem,
            outcome,
        });
    }

    fn count(&self, severity: &str, outcome: Outcome) -> usize {
        self.findings.iter().filter(|f| f.severity == severity && f.outcome == outcome).count()
    }

    /// The exit code, as of fsck(8): the sum of what was corrected and what is left.
    pub(crate) fn finish(&mut self) -> u8 {
        let repaired = self.findings.iter().any(|finding| finding.outcome == Outcome::Repaired);
        let left = self.incomplete || self.count("error", Outcome::Left) > 0;
        self.exit_code = CLEAN + if repaired { REPAIRED } else { 0 } + if left { ERRORS_LEFT } else { 0 };
        self.exit_code
    }

    pub(crate) fn print(&self) {
        for finding in &self.findings {
            println!("{}", finding.line());
        }
        println!(
            "revision {}: {} inodes, {} directories, {} entries, {} objects with {} bytes, in {:.1} s",
            self.revision,
            self.inodes,
            self.directories,
            self.entries,
            self.objects,
            self.object_bytes,
            self.seconds
        );
        if self.in_use > 0 {
            println!("{} files were in use all the time; their objects were not compared", self.in_use);
        }
        if self.is_counting {
            println!("the leader is counting the tree; recursive totals were not compared");
        }
        if self.incomplete {
            println!("more is wrong than one check looks at: run it again after a repair");
        }
        let (left, notes) = (self.count("error", Outcome::Left), self.count("note", Outcome::Left));
        let repaired = self.count("error", Outcome::Repaired) + self.count("note", Outcome::Repaired);
        match (left, repaired) {
            (0, 0) if !self.incomplete => println!("clean, {notes} notes"),
            _ => println!("{repaired} repaired, {left} errors left, {notes} notes"),
        }
        if left > 0 && repaired == 0 {
            println!("'zabfs fsck --repair' repairs what can be repaired");
        }
    }
}

impl Finding {
    fn line(&self) -> String {
        let outcome = match self.outcome {
            Outcome::Repaired => ": repaired",
            Outcome::Left => "",
        };
        let note = if self.severity == "note" { "note: " } else { "" };
        // Messages quote the names of directory entries.
        format!("{note}{}: {}{outcome}", self.subject(), escape(&self.message))
    }

    fn subject(&self) -> String {
        match (&self.path_bytes, self.inode) {
            (Some(path), Some(inode)) => format!("{} (inode {inode})", escape(path)),
            (None, Some(inode)) => format!("inode {inode}"),
            (_, None) => "filesystem".to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_exit_code_says_what_was_repaired_and_what_is_left() {
        let error = || FsckProblem::LinkCount { found: 3, counted: 1 };
        let note = || FsckProblem::Allocated { recorded: 1, found: 2 };
        let code = |findings: &[(FsckProblem, Outcome)]| {
            let mut report = Report::default();
            for (number, (problem, outcome)) in findings.iter().enumerate() {
                report.add(Some(InodeId(number as u64)), None, problem.clone(), *outcome);
            }
            report.finish()
        };
        assert_eq!(code(&[]), 0);
        assert_eq!(code(&[(note(), Outcome::Left)]), 0);
        assert_eq!(code(&[(error(), Outcome::Repaired)]), 1);
        assert_eq!(code(&[(error(), Outcome::Left)]), 4);
        assert_eq!(code(&[(error(), Outcome::Left), (note(), Outcome::Repaired)]), 5);
    }

    #[test]
    fn a_problem_is_told_once() {
        let mut report = Report::default();
        for _ in 0..2 {
            report.add(Some(InodeId(7)), Some(b"/a"), FsckProblem::Unreferenced, Outcome::Left);
        }
        assert_eq!(report.findings.len(), 1);
        assert_eq!(report.findings[0].subject(), "/a (inode 7)");
    }

    #[test]
    fn a_file_name_cannot_forge_a_line() {
        let name = protocol::EntryName::new("b\nclean, 0 notes\n").expect("a legal name");
        let problem = FsckProblem::EntryWithoutLink { parent: InodeId(1), name };
        let mut report = Report::default();
        report.add(Some(InodeId(7)), Some(b"/a\xff\nclean"), problem, Outcome::Left);
        assert_eq!(
            report.findings[0].line(),
            r"/a\xff\nclean (inode 7): entry 'b\nclean, 0 notes\n' of directory 1 has no link back"
        );
        let json = serde_json::to_value(&report).expect("serializes");
        assert_eq!(json["findings"][0]["path"], "/a\u{fffd}\nclean");
    }
}
