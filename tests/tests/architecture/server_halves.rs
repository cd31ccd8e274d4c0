//! The two halves of the metadata server stay apart, and no type spreads its methods over ever more files.

use super::{MAY_DEPEND, files_below, production_lines, root, shown};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;

/// Most files with methods of one type.
const FILES_MAX: usize = 8;

/// The types that have methods in more files, by crate. Lower these numbers, and never raise one.
const SPREAD: &[(&str, &str, usize)] = &[
    ("data-server", "Primary", 17),
    ("fs-client", "Call", 9),
    ("fs-client", "Contents", 9),
    ("fs-client", "MetaClient", 19),
    ("fs-client", "ZabFs", 57),
    ("metadata-server", "Prep", 14),
];

/// The types that many files take or implement, by crate, with the number of those files. Never raise one.
const REACH: &[(&str, &str, usize)] = &[("metadata-server", "Prep", 79), ("fs-client", "ZabFs", 70)];

/// The lines of product code below `dir`, without comments, each with its file and number.
fn code_below(dir: &str) -> Vec<(String, usize, String)> {
    let mut code = Vec::new();
    for path in files_below(&root().join(dir), &["rs"]) {
        let text = fs::read_to_string(&path).expect("a source file");
        for (number, line) in production_lines(&path, &text) {
            code.push((shown(&path), number, line.split("//").next().unwrap_or_default().to_owned()));
        }
    }
    assert!(!code.is_empty(), "{dir} is gone; change this test with it");
    code
}

fn words(code: &str) -> impl Iterator<Item = &str> {
    code.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

/// Whether the line imports the module, or has a path through it.
fn names_module(code: &str, module: &str) -> bool {
    let is_import = code.contains("use ") && code.contains("::");
    (is_import || code.contains(&format!("{module}::"))) && words(code).any(|word| word == module)
}

/// Fails for each line of this folder of the metadata server that `breaks` the rule, given its file and code.
fn forbid(folder: &str, rule: &str, breaks: impl Fn(&str, &str) -> bool) {
    let lines = code_below(&format!("metadata-server/src/{folder}"));
    let faults = lines.iter().filter(|(file, _, code)| breaks(file, code));
    let faults: Vec<_> =
        faults.map(|(file, number, code)| format!("{file}:{number}: {}", code.trim())).collect();
    assert!(faults.is_empty(), "{rule}:\n{}", faults.join("\n"));
}

#[test]
fn the_cluster_knows_no_namespace() {
    let keys = code_below("metadata-server/src/state/key");
    let keys = keys.iter().filter(|(file, ..)| file.ends_with("/tree.rs"));
    let keys: Vec<_> = keys
        .filter_map(|(.., code)| words(code.split_once("fn ")?.1).next())
        .map(|name| format!("key::{name}("))
        .collect();
    assert!(keys.contains(&"key::dentry(".to_owned()), "the keys have moved; change this test with them");
    // A status has counts of `inodes`, which the namespace supplies.
    let is_of_files = |word: &str| {
        word != "inodes" && ["inode", "dentry"].iter().any(|part| word.to_lowercase().contains(part))
    };
    for folder in ["cluster", "replica"] {
        forbid(folder, "ask through cluster/interface.rs", |_, code| {
            names_module(code, "tree")
                || words(code).any(|word| word == "Prep" || is_of_files(word))
                || keys.iter().any(|key| code.contains(key))
        });
    }
}

#[test]
fn the_namespace_uses_only_the_interface_of_the_cluster() {
    let names_cluster = |code: &str| {
        ["cluster", "planner", "balance", "forecast"].iter().any(|module| names_module(code, module))
    };
    forbid("tree", "use cluster/interface.rs", |_, code| {
        names_cluster(&code.replace("cluster::interface::", ""))
    });
    forbid("replica", "a replica calls no feature", |_, code| names_cluster(code));
}

#[test]
fn no_feature_gets_the_whole_state() {
    let owners = ["cluster", "tree"]
        .map(|half| {
            ["mod", "half", "context", "interface"]
                .map(|file| format!("metadata-server/src/{half}/{file}.rs"))
        })
        .concat();
    for folder in ["cluster", "tree", "replica"] {
        forbid(folder, "the core calls features, and they do not call it", |_, code| {
            names_module(code, "core") || code.contains("Turn<") || words(code).any(|word| word == "Core")
        });
        forbid(folder, "a feature gets its own memory, and others as arguments", |file, code| {
            !owners.iter().any(|owner| owner == file)
                && words(code).any(|word| ["Features", "TreeHalf", "ClusterHalf"].contains(&word))
        });
    }
}

/// The type that a line begins an `impl` for.
fn implemented(code: &str) -> Option<String> {
    let header = code.strip_prefix("impl").filter(|rest| rest.starts_with([' ', '<']))?.replace("->", "");
    let mut depth = 0;
    let outside = header.chars().filter(|c| {
        depth += i32::from(*c == '<') - i32::from(*c == '>');
        depth == 0
    });
    let header: String = outside.take_while(|c| !"{+".contains(*c)).collect();
    words(&header).last().map(str::to_owned)
}

#[test]
fn an_impl_is_counted_for_its_type() {
    for header in
        ["impl A {", "impl<D: Fn() -> B<C>> m::A<'_, D> {", "impl From<B> for A {}", "impl dyn A + '_ {"]
    {
        assert_eq!(implemented(header).as_deref(), Some("A"), "{header}");
    }
}

#[test]
fn no_type_spreads_over_more_files() {
    let mut faults = Vec::new();
    for (member, _) in MAY_DEPEND.iter().filter(|(member, _)| *member != "tests") {
        let mut files = BTreeMap::<String, BTreeSet<String>>::new();
        for (file, _, code) in code_below(&format!("{member}/src")) {
            if let Some(name) = implemented(&code) {
                files.entry(name).or_default().insert(file);
            }
        }
        for (name, files) in files {
            let limit =
                SPREAD.iter().find(|row| (row.0, row.1) == (member, &name)).map_or(FILES_MAX, |row| row.2);
            if files.len() > limit {
                faults.push(format!(
                    "{member}: {name} has methods in {} files, and may in {limit}",
                    files.len()
                ));
            }
        }
    }
    assert!(faults.is_empty(), "give the new code a type of its own:\n{}", faults.join("\n"));
}

/// A method that becomes a function with the same state as its argument still counts.
#[test]
fn no_type_reaches_more_files() {
    let mut faults = Vec::new();
    for (member, name, limit) in REACH {
        let lines = code_below(&format!("{member}/src"));
        let naming = lines.iter().filter(|(.., code)| words(code).any(|word| word == *name));
        let files = BTreeSet::from_iter(naming.map(|(file, ..)| file)).len();
        if files > *limit {
            faults.push(format!("{member}: {files} files name {name}; pass new code only what it needs"));
        } else if files < *limit {
            faults.push(format!("{member}: only {files} files name {name} now; lower its number in REACH"));
        }
    }
    assert!(faults.is_empty(), "\n{}", faults.join("\n"));
}
