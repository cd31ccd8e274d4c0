//! The repository's text files.

use pulldown_cmark::{Options, Parser};
use std::fs;
use std::path::{Path, PathBuf};

const FOREIGN_DIRECTORIES: [&str; 3] = [".git", "target", "node_modules"];

pub(super) struct TextFile {
    /// Relative to the repository's root.
    pub(super) path: PathBuf,
    pub(super) text: String,
}

pub(super) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

pub(super) fn events(markdown: &str) -> Parser<'_> {
    Parser::new_ext(markdown, Options::ENABLE_TABLES)
}

/// Every UTF-8 file outside build results and the caches of tools.
pub(super) fn text_files() -> Vec<TextFile> {
    let (mut found, mut pending) = (Vec::new(), vec![PathBuf::new()]);
    while let Some(dir) = pending.pop() {
        for entry in fs::read_dir(root().join(&dir)).expect("a directory") {
            let entry = entry.expect("an entry");
            let (path, kind) = (dir.join(entry.file_name()), entry.file_type().expect("a file type"));
            let is_foreign = FOREIGN_DIRECTORIES.iter().any(|name| path.ends_with(name));
            if kind.is_dir() && !is_foreign && !entry.path().join("CACHEDIR.TAG").exists() {
                pending.push(path);
            } else if kind.is_file()
                && let Ok(text) = fs::read_to_string(entry.path())
            {
                found.push(TextFile { path, text });
            }
        }
    }
    found
}

/// Every Markdown file.
pub(super) fn pages() -> impl Iterator<Item = TextFile> {
    text_files().into_iter().filter(|file| file.path.extension().is_some_and(|extension| extension == "md"))
}

/// The README and the pages in all folders of the manual.
pub(super) fn manual() -> impl Iterator<Item = TextFile> {
    pages().filter(|page| page.path.starts_with("docs") || page.path == Path::new("README.md"))
}
