//! The newest mark of one certificate's holders, in a file beside the certificate.

use super::Mark;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

/// The name of the file. It has one line: the version 1, and the four numbers of a [`Mark`].
pub const FILE: &str = "history";
/// Within one leadership, the file is rewritten at most once in so many seconds.
const WRITE_EVERY_S: u64 = 60;

/// See the module.
#[derive(Debug, Default)]
pub struct Memory {
    dir: Option<PathBuf>,
    newest: Mutex<Mark>,
}

impl Memory {
    /// Reads the file in `dir`. One that is missing or damaged remembers nothing.
    pub fn open(dir: &Path) -> Self {
        Self { dir: Some(dir.to_owned()), newest: Mutex::new(read(dir).unwrap_or_default()) }
    }

    /// The newest mark.
    pub fn get(&self) -> Mark {
        *self.newest.lock().expect("nothing panics while the lock is held")
    }

    /// Takes the mark of an accepted leader. A blocking thread writes it, if this process may write there.
    pub fn note(&self, mark: Mark) {
        let mut newest = self.newest.lock().expect("nothing panics while the lock is held");
        *newest = mark.max(*newest);
        let Some(dir) = self.dir.clone() else { return };
        tokio::task::spawn_blocking(move || {
            let age = fs::metadata(dir.join(FILE)).ok().and_then(|file| file.modified().ok()?.elapsed().ok());
            let is_recent = age.is_some_and(|age| age.as_secs() < WRITE_EVERY_S);
            let suffices =
                |kept: Mark| kept >= mark || (is_recent && Mark { revision: mark.revision, ..kept } == mark);
            if !read(&dir).is_some_and(suffices)
                && let Err(error) = Self::write(&dir, mark)
            {
                tracing::debug!("the cluster's history is not remembered in {}: {error}", dir.display());
            }
        });
    }

    /// Durably replaces an older mark in `dir`.
    ///
    /// # Errors
    /// The directory cannot be written, or another writer has locked it.
    pub fn write(dir: &Path, mark: Mark) -> io::Result<()> {
        let (directory, draft) = (File::open(dir)?, dir.join(FILE).with_extension("tmp"));
        directory.try_lock()?;
        if read(dir) >= Some(mark) {
            return Ok(());
        }
        let (Mark { restored_at, generation, revision, term }, mut file) = (mark, File::create(&draft)?);
        writeln!(file, "1 {restored_at} {generation} {revision} {term}")?;
        file.sync_all()?;
        fs::rename(draft, dir.join(FILE))?;
        directory.sync_all()
    }
}

fn read(dir: &Path) -> Option<Mark> {
    let text = crate::text::read(&dir.join(FILE)).ok()?;
    let numbers: Vec<u64> = text.split_whitespace().map(|word| word.parse().ok()).collect::<Option<_>>()?;
    let [1, restored_at, generation, revision, term] = numbers[..] else { return None };
    Some(Mark { restored_at, generation, revision, term })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_keeps_the_newest_mark_and_a_damaged_one_none() {
        let dir = tempfile::tempdir().unwrap();
        let restored = Mark { restored_at: 50, generation: 1, revision: 60, term: 3 };
        for mark in
            [Mark { revision: 7, ..Mark::default() }, restored, Mark { revision: 99, ..Mark::default() }]
        {
            Memory::write(dir.path(), mark).unwrap();
        }
        assert_eq!(Memory::open(dir.path()).get(), restored);
        fs::write(dir.path().join(FILE), "1 50 1").unwrap();
        assert_eq!(Memory::open(dir.path()).get(), Mark::default());
    }
}
