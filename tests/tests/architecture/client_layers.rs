//! The layers of `fs-client`: front ends translate, and the engine below them knows no kernel.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;

use super::{files_below, production_lines, root, shown};

const FIELDS_MAX: usize = 12;
const FILES_PER_TYPE_MAX: usize = 8;
const FILES_PER_FOLDER_MAX: usize = 16;

fn sources(folder: &str) -> Vec<PathBuf> {
    let files = files_below(&root().join("fs-client/src").join(folder), &["rs"]);
    assert!(!files.is_empty(), "{folder} is gone; change this test with it");
    files
}

/// The lines of code in a folder, without tests and comments, each with its file.
fn code(folder: &str) -> Vec<(String, String)> {
    let lines = |path: PathBuf| {
        let text = fs::read_to_string(&path).expect("a source file");
        let code =
            |(_, line): (usize, &str)| (shown(&path), line.split("//").next().unwrap_or_default().to_owned());
        production_lines(&path, &text).into_iter().map(code).collect::<Vec<_>>()
    };
    sources(folder).into_iter().flat_map(lines).collect()
}

fn words(line: &str) -> impl Iterator<Item = &str> {
    line.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

/// The lines of a folder that have one of these names.
fn naming(folder: &str, names: &[&str]) -> Vec<String> {
    let lines = code(folder).into_iter().filter(|(_, line)| words(line).any(|word| names.contains(&word)));
    lines.map(|(file, line)| format!("{file}: {}", line.trim())).collect()
}

#[test]
fn the_engine_and_the_library_know_nothing_of_the_mount() {
    for folder in ["engine", "client"] {
        assert_eq!(naming(folder, &["fuse", "fs", "special", "processes", "ZabFs"]), [""; 0]);
    }
}

#[test]
fn the_mount_leaves_changes_layouts_and_chunks_to_the_engine() {
    assert_eq!(naming("fs", &["WriteOp", "Layout", "LeaseChange"]), [""; 0]);
    let mut uses = naming("fs", &["DataClient"]);
    uses.retain(|line| {
        !line.starts_with("fs-client/src/fs/mod.rs: use ")
            && !line.starts_with("fs-client/src/fs/mod.rs: pub fn new(")
    });
    assert_eq!(uses, [""; 0]);
}

#[test]
fn types_and_folders_stay_small() {
    let lines = code("fs").into_iter().map(|(_, line)| line).skip_while(|line| line != "pub struct ZabFs {");
    let fields = lines.take_while(|line| line != "}").filter(|line| line.ends_with(',')).count();
    assert!((1..=FIELDS_MAX).contains(&fields), "ZabFs has {fields} fields");

    let mut files_of_type = BTreeMap::<String, BTreeSet<String>>::new();
    for (file, line) in code("engine").into_iter().filter(|(_, line)| line.starts_with("impl")) {
        let subject = line.rsplit(" for ").next().unwrap_or_default();
        let name = words(subject).find(|word| word.len() > 1 && word.starts_with(char::is_uppercase));
        files_of_type.entry(name.unwrap().to_owned()).or_default().insert(file);
    }
    assert!(["Files", "Contents", "Namespace", "Locks"].iter().all(|part| files_of_type.contains_key(*part)));
    files_of_type.retain(|_, files| files.len() > FILES_PER_TYPE_MAX);
    assert!(files_of_type.is_empty(), "split these types: {files_of_type:?}");

    let mut files_in_folder = BTreeMap::<String, usize>::new();
    for path in sources("fs").into_iter().chain(sources("engine")) {
        *files_in_folder.entry(shown(path.parent().unwrap())).or_default() += 1;
    }
    files_in_folder.retain(|_, files| *files > FILES_PER_FOLDER_MAX);
    assert!(files_in_folder.is_empty(), "split these folders: {files_in_folder:?}");
}
