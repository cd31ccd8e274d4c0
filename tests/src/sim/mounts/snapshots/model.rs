//! A small tree, its changes, and what a snapshot shows of it.

use std::collections::BTreeMap;

use crate::sim::mounts::env::Env;
use crate::sim::mounts::models::{CHUNK_WORDS, WORD};

/// The directories that never move. Snapshots are of the second and the third.
pub(super) const FIXED: [&str; 4] = ["album", "album/in", "album/in/nested", "album/out"];
/// Where files have words: inline, beyond that, and on both sides of the ends of a saved unit and of a chunk.
pub(super) const OFFSETS: [u64; 7] =
    [0, 8, 20_000, 65_528, 65_536, CHUNK_WORDS * WORD - 8, CHUNK_WORDS * WORD];
pub(super) const XATTR: &str = "user.shot";
const NAMES_MAX: usize = 13;

/// A file, or a directory, which has none of this.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Contents {
    pub(super) mode: u32,
    pub(super) size: u64,
    /// Those that are not 0.
    pub(super) words: BTreeMap<u64, u64>,
    pub(super) xattr: Vec<u8>,
}

/// A name of a directory begins with `d`, or is fixed.
pub(super) fn is_file(path: &str) -> bool {
    path.rsplit('/').next().is_some_and(|name| name.starts_with('f'))
}

/// Each path below a directory, with the first path of its inode and its contents.
pub(super) type View = BTreeMap<String, (String, Contents)>;

/// Names lead to numbers, which only tell inodes apart.
#[derive(Clone, Debug, Default)]
pub(super) struct Model {
    pub(super) names: BTreeMap<String, u64>,
    pub(super) files: BTreeMap<u64, Contents>,
}

#[derive(Clone, Debug)]
pub(super) enum Change {
    Make(String, u64),
    Link(String, String),
    Rename(String, String),
    Remove(String),
    Chmod(String, u32),
    Xattr(String, u64),
    /// So many words of one value.
    Write {
        path: String,
        offset: u64,
        words: u64,
        value: u64,
    },
    Truncate(String, u64),
    /// From an offset, so many bytes.
    Punch(String, u64, u64),
}

impl Model {
    /// The paths below a directory, relative to it.
    pub(super) fn below<'a>(&'a self, top: &'a str) -> impl Iterator<Item = (&'a str, u64)> {
        self.names
            .iter()
            .filter_map(move |(path, number)| Some((path.strip_prefix(top)?.strip_prefix('/')?, *number)))
    }

    pub(super) fn view(&self, top: &str) -> View {
        let mut first = BTreeMap::new();
        let mut shown = |path: &str, number| {
            (
                first.entry(number).or_insert_with(|| path.to_owned()).clone(),
                self.files.get(&number).cloned().unwrap_or_default(),
            )
        };
        self.below(top).map(|(path, number)| (path.to_owned(), shown(path, number))).collect()
    }

    /// A change that is possible now, perhaps.
    pub(super) fn choose(&self, env: &Env) -> Option<Change> {
        let pick = |is_wanted: &dyn Fn(&str) -> bool| {
            let paths: Vec<_> =
                self.names.keys().map(String::as_str).filter(|path| is_wanted(path)).collect();
            (!paths.is_empty()).then(|| env.pick(&paths).to_owned())
        };
        let place = |letter| {
            Some(format!("{}/{letter}{}", pick(&|path| !is_file(path) && path != FIXED[0])?, env.below(3)))
        };
        let free = |letter| place(letter).filter(|path| !self.names.contains_key(path));
        let (file, has_room, offset) = (pick(&is_file), self.names.len() < NAMES_MAX, env.pick(&OFFSETS));
        let movable = pick(&|path| !is_file(path) && !FIXED.contains(&path));
        Some(match env.below(100) {
            0..14 if has_room => Change::Make(free('f')?, env.fresh_value()),
            14..20 if has_room => Change::Make(free('d')?, env.fresh_value()),
            20..28 if has_room => Change::Link(file?, free('f')?),
            0..10 => Change::Remove(file?),
            10..28 => Change::Remove(movable.filter(|path| self.below(path).next().is_none())?),
            28..36 => file
                .zip(place('f'))
                .filter(|(from, to)| self.names.get(from) != self.names.get(to))
                .map(|(from, to)| Change::Rename(from, to))?,
            36..48 => movable
                .zip(free('d'))
                .filter(|(from, to)| !to.starts_with(&format!("{from}/")))
                .map(|(from, to)| Change::Rename(from, to))?,
            48..51 => Change::Chmod(file?, env.pick(&[0o600, 0o640, 0o644])),
            51..54 => Change::Xattr(file?, env.fresh_value()),
            54..64 => Change::Truncate(file?, offset + env.pick(&[0, WORD])),
            64..72 => Change::Punch(file?, env.pick(&[0, offset]), env.pick(&[WORD, 1 << 16, 1 << 17])),
            _ => {
                let words = if OFFSETS.contains(&(offset + WORD)) { 1 + env.below(2) } else { 1 };
                Change::Write { path: file?, offset, words, value: env.fresh_value() }
            }
        })
    }

    pub(super) fn apply(&mut self, change: &Change) {
        match change {
            Change::Make(path, number) => {
                self.names.insert(path.clone(), *number);
                self.files.extend(
                    is_file(path).then(|| (*number, Contents { mode: 0o600, ..Contents::default() })),
                );
            }
            Change::Link(from, to) => _ = self.names.insert(to.clone(), self.names[from]),
            Change::Rename(from, to) => {
                let moved: Vec<_> =
                    self.below(from).map(|(rest, _)| format!("/{rest}")).chain([String::new()]).collect();
                for rest in moved {
                    let number = self.names.remove(&format!("{from}{rest}")).expect("was listed");
                    self.names.insert(format!("{to}{rest}"), number);
                }
            }
            Change::Remove(path) => _ = self.names.remove(path),
            Change::Chmod(path, mode) => self.file(path).mode = *mode,
            Change::Xattr(path, value) => self.file(path).xattr = value.to_le_bytes().into(),
            Change::Write { path, offset, words, value } => {
                let file = self.file(path);
                file.words.extend((0..*words).map(|index| (offset + index * WORD, *value)));
                file.size = file.size.max(offset + words * WORD);
            }
            Change::Truncate(path, size) => {
                self.file(path).words.retain(|offset, _| offset < size);
                self.file(path).size = *size;
            }
            Change::Punch(path, start, length) => {
                self.file(path).words.retain(|offset, _| !(*start..start + length).contains(offset))
            }
        }
    }

    fn file(&mut self, path: &str) -> &mut Contents {
        self.files.get_mut(&self.names[path]).expect("changes are chosen for files")
    }
}
