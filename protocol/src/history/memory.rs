//! The newest mark of one certificate's holders, in a file beside the certificate.

use super::Mark;
use crate::identity::ClusterId;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

/// The name of the file. It has one line: the version 1, the cluster, and the four numbers of a [`Mark`].
pub const FILE: &str = "history";
/// Within one leadership, the file is rewritten at most once in so many seconds.
const WRITE_EVERY_S: u64 = 60;

/// See the module.
#[derive(Debug, Default)]
pub struct Memory {
    place: Option<(PathBuf, ClusterId)>,
    newest: Mutex<Mark>,
}

impl Memory {
    /// Reads the file in `dir`. One that is missing, damaged or of another cluster remembers nothing.
    pub fn open(dir: &Path, cluster: ClusterId) -> Self {
        Self {
            place: Some((dir.to_owned(), cluster)),
            newest: Mutex::new(read(dir, cluster).unwrap_or_default()),
        }
    }

    /// The newest mark.
    pub fn get(&self) -> Mark {
        *self.newest.lock().expect("nothing panics while the lock is held")
    }

    /// Takes the mark of an accepted leader. A blocking thread writes it, if this process may write there.
    pub fn note(&self, mark: Mark) {
        let mut newest = self.newest.lock().expect("nothing panics while the lock is held");
        *newest = mark.max(*newest);
        let Some((dir, cluster)) = self.place.clone() else { return };
        tokio::task::spawn_blocking(move || {
            let age = fs::metadata(dir.join(FILE)).ok().and_then(|file| file.modified().ok()?.elapsed().ok());
            let is_recent = age.is_some_and(|age| age.as_secs() < WRITE_EVERY_S);
            let suffices =
                |kept: Mark| kept >= mark || (is_recent && Mark { revision: mark.revision, ..kept } == mark);
            if !read(&dir, cluster).is_some_and(suffices)
                && let Err(error) = Self::write(&dir, cluster, mark)
            {
                tracing::debug!("the cluster's history is not remembered in {}: {error}", dir.display());
            }
        });
    }

    /// Durably replaces an older mark in `dir`.
    ///
    /// # Errors
    /// The directory cannot be written, or another writer has locked it.
    pub fn write(dir: &Path, cluster: ClusterId, mark: Mark) -> io::Result<()> {
        let (directory, draft) = (File::open(dir)?, dir.join(FILE).with_extension("tmp"));
        directory.try_lock()?;
        if read(dir, cluster) >= Some(mark) {
            return Ok(());
        }
        // The directory may belong to another user than this process, who could have put a link there.
        _ = fs::remove_file(&draft);
        let mut file = File::create_new(&draft)?;
        file.write_all(mark.to_text(cluster).as_bytes())?;
        file.sync_all()?;
        fs::rename(draft, dir.join(FILE))?;
        directory.sync_all()
    }
}

fn read(dir: &Path, cluster: ClusterId) -> Option<Mark> {
    Mark::from_text(&crate::text::read(&dir.join(FILE)).ok()?, cluster)
}

impl Mark {
    /// The contents of its [`FILE`].
    pub fn to_text(self, cluster: ClusterId) -> String {
        let Self { restored_at, generation, revision, term } = self;
        format!("1 {cluster} {restored_at} {generation} {revision} {term}\n")
    }

    /// The mark in a [`FILE`]. `None` if that is damaged, or of another cluster.
    pub fn from_text(text: &str, cluster: ClusterId) -> Option<Self> {
        let words = text.strip_prefix(&format!("1 {cluster} "))?.split_whitespace();
        let numbers: Vec<u64> = words.map(|word| word.parse().ok()).collect::<Option<_>>()?;
        let [restored_at, generation, revision, term] = numbers[..] else { return None };
        Some(Self { restored_at, generation, revision, term }).filter(|mark| mark.is_plausible())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_keeps_the_newest_mark_and_a_damaged_one_none() {
        let (dir, cluster) = (tempfile::tempdir().unwrap(), ClusterId([1; 16]));
        let restored = Mark { restored_at: 50, generation: 1, revision: 60, term: 3 };
        for mark in
            [Mark { revision: 7, ..Mark::default() }, restored, Mark { revision: 99, ..Mark::default() }]
        {
            Memory::write(dir.path(), cluster, mark).unwrap();
        }
        assert_eq!(Memory::open(dir.path(), cluster).get(), restored);
        assert_eq!(Memory::open(dir.path(), ClusterId([2; 16])).get(), Mark::default());
        fs::write(dir.path().join(FILE), format!("1 {cluster} 50 1")).unwrap();
        assert_eq!(Memory::open(dir.path(), cluster).get(), Mark::default());
    }
}
