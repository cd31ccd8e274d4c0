//! The house rules that a compiler does not check: which crate may use which, what the pure cores must not
//! touch, and what no file may hold.

mod client_layers;
mod server_halves;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// Which workspace crates a crate may depend on. The order is the order of the arrows.
const MAY_DEPEND: &[(&str, &[&str])] = &[
    ("crush", &[]),
    ("zab", &[]),
    ("protocol", &["crush"]),
    ("checked-file", &["protocol"]),
    ("zookeeper", &["protocol"]),
    ("metadata-server", &["zab", "protocol", "checked-file", "crush", "zookeeper"]),
    ("data-server", &["protocol", "checked-file", "crush"]),
    ("fs-client", &["protocol", "crush"]),
    ("backup", &["protocol", "fs-client"]),
    ("s3-gateway", &["protocol", "fs-client"]),
    ("nbd-gateway", &["protocol", "fs-client"]),
    ("admin", &["crush", "protocol", "metadata-server", "fs-client"]),
    (
        "cli",
        &[
            "admin",
            "crush",
            "zab",
            "protocol",
            "zookeeper",
            "metadata-server",
            "data-server",
            "fs-client",
            "backup",
            "s3-gateway",
            "nbd-gateway",
        ],
    ),
    (
        "tests",
        &[
            "crush",
            "zab",
            "protocol",
            "zookeeper",
            "metadata-server",
            "data-server",
            "fs-client",
            "backup",
            "s3-gateway",
            "nbd-gateway",
        ],
    ),
    ("csi-driver", &["protocol", "fs-client"]),
    ("bench/zkload", &[]),
];

/// Directories of pure cores: state machines without I/O, clock, randomness or tasks.
const CORES: &[&str] = &[
    "crush/src",
    "zab/src",
    "zookeeper/src",
    "metadata-server/src/cluster",
    "metadata-server/src/core",
    "metadata-server/src/replica",
    "metadata-server/src/tree",
    "metadata-server/src/state",
    "data-server/src/pg",
    "fs-client/src/core",
    "nbd-gateway/src/wire",
];

/// What a pure core never names, and why.
const IMPURE: &[(&str, &str)] = &[
    ("tokio", "a core has no tasks"),
    ("std::{", "a list would hide the names below; import one module per line"),
    ("std::fs", "a core does no I/O"),
    ("std::net", "a core does no I/O"),
    ("std::thread", "a core has no threads"),
    ("std::process", "a core starts nothing"),
    ("std::time::Instant", "time is an argument"),
    ("Instant::now", "time is an argument"),
    ("SystemTime", "time is an argument"),
    ("rand::", "randomness is an argument"),
    ("thread_rng", "randomness is an argument"),
    ("getrandom", "randomness is an argument"),
    ("HashMap", "its order differs from run to run; use BTreeMap"),
    ("HashSet", "its order differs from run to run; use BTreeSet"),
];

/// `std::net` has types for addresses, which are data, not I/O.
const PURE_THOUGH: &[&str] = &["std::net::SocketAddr", "std::net::IpAddr", "std::net::{IpAddr, SocketAddr}"];

/// No file is longer.
const LINES_MAX: usize = 900;

#[test]
fn dependencies_point_downwards_only() {
    let members: BTreeSet<&str> = MAY_DEPEND.iter().map(|row| row.0).collect();
    let manifest = fs::read_to_string(root().join("Cargo.toml")).unwrap();
    let listed = manifest.lines().find(|line| line.starts_with("members")).expect("a list of members");
    assert_eq!(listed.matches('"').count() / 2, members.len(), "a member is missing in this table: {listed}");
    for (member, allowed) in MAY_DEPEND {
        for dependency in dependencies(member) {
            if members.contains(dependency.as_str()) {
                assert!(allowed.contains(&dependency.as_str()), "{member} must not depend on {dependency}");
            }
        }
    }
}

#[test]
fn pure_crates_depend_on_nothing_impure() {
    for member in ["crush", "zab", "zookeeper"] {
        for dependency in dependencies(member) {
            let is_impure = ["tokio", "quinn", "rand", "redb", "libc", "fuser", "socket2", "rustls"];
            assert!(!is_impure.contains(&dependency.as_str()), "{member} must not depend on {dependency}");
        }
    }
}

#[test]
fn cores_have_no_io_clock_randomness_or_tasks() {
    let mut faults = Vec::new();
    for core in CORES {
        let files = files_below(&root().join(core), &["rs"]);
        assert!(!files.is_empty(), "{core} is gone; change this test with it");
        for path in files {
            let text = fs::read_to_string(&path).unwrap();
            for (number, line) in production_lines(&path, &text) {
                let mut code = line.split("//").next().unwrap_or_default().to_owned();
                PURE_THOUGH.iter().for_each(|pure| code = code.replace(pure, ""));
                let named = IMPURE.iter().filter(|(word, _)| code.contains(word));
                faults.extend(named.map(|(word, why)| format!("{}:{number}: {word}: {why}", shown(&path))));
            }
        }
    }
    assert!(faults.is_empty(), "\n{}", faults.join("\n"));
}

/// The simulator runs these parts of the client, and one seed must be one run.
#[test]
fn the_client_decides_nothing_at_random() {
    let mut faults = Vec::new();
    for part in ["client", "core", "data", "engine", "fs", "meta"] {
        let files = files_below(&root().join("fs-client/src").join(part), &["rs"]);
        assert!(!files.is_empty(), "{part} is gone; change this test with it");
        for path in files {
            if shown(&path).contains("/bench") {
                continue;
            }
            let text = fs::read_to_string(&path).unwrap();
            for pair in production_lines(&path, &text).windows(2) {
                let [(number, line), (_, next)] = pair else { continue };
                let why = match line {
                    _ if line.contains("select! {") && next.trim() != "biased;" => "select! must be biased",
                    _ if line.starts_with("use tokio::sync") && line.contains("watch") => "use crate::watch",
                    _ if line.contains("std::time") && line.contains("Instant") => "use tokio's Instant",
                    _ if line.contains("HashMap") || line.contains("HashSet") => "use a B-tree",
                    _ => continue,
                };
                faults.push(format!("{}:{number}: {why}", shown(&path)));
            }
        }
    }
    assert!(faults.is_empty(), "\n{}", faults.join("\n"));
}

#[test]
fn only_callers_reads_the_proc_of_other_processes() {
    let (source, mut faults) = (root().join("fs-client/src"), Vec::new());
    for path in files_below(&source, &["rs"]).iter().filter(|path| !path.starts_with(source.join("callers")))
    {
        let text = fs::read_to_string(path).unwrap();
        for (number, line) in production_lines(path, &text) {
            let is_own =
                |rest: &str| ["/self/", "/thread-self/", "/sys/"].iter().any(|own| rest.starts_with(own));
            if !line.split("\"/proc").skip(1).all(is_own) {
                faults.push(format!("{}:{number}: ask the module callers", shown(path)));
            }
        }
    }
    assert!(faults.is_empty(), "\n{}", faults.join("\n"));
}

/// `version.rs` has the two numbers of the window, and names for what the newest adds. Any other is of a release that no longer connects, or skips its rules.
#[test]
fn no_code_depends_on_a_protocol_outside_the_window() {
    let mut found = Vec::new();
    for path in sources() {
        let text = fs::read_to_string(&path).expect("a source is text");
        let is_table = path.ends_with("protocol/src/version.rs");
        for (number, line) in production_lines(&path, &text) {
            let is_third = is_table
                && line.contains(": u16 = ")
                && !line.contains("OLDEST")
                && !line.ends_with(&format!(" = {};", protocol::version::NEWEST));
            if is_third || compares_with_old_protocol(line) {
                found.push(format!("{}:{number}: {line}", shown(&path)));
            }
        }
    }
    assert_eq!(found, [""; 0]);
    assert!(
        compares_with_old_protocol("if link.version() >= 24 {")
            && !compares_with_old_protocol("if version < 3 {")
    );
}

fn compares_with_old_protocol(line: &str) -> bool {
    let words = Vec::from_iter(
        line.split(|c: char| c.is_whitespace() || ",;{".contains(c)).filter(|word| !word.is_empty()),
    );
    let is_old = |word: &str| {
        word.trim_matches(['(', ')'])
            .parse()
            .is_ok_and(|number| (15..protocol::version::OLDEST).contains(&number))
    };
    let is_version = |word: &str| ["version", "newest", "oldest"].iter().any(|name| word.contains(name));
    words.array_windows().any(|[left, operator, right]| {
        ["<", "<=", "==", "!=", ">=", ">"].contains(operator)
            && ((is_version(left) && is_old(right)) || (is_old(left) && is_version(right)))
    })
}

#[test]
fn no_file_is_too_long() {
    let mut faults = Vec::new();
    for path in sources() {
        let count = fs::read_to_string(&path).unwrap().lines().count();
        if count >= LINES_MAX {
            faults.push(format!("{} has {count} lines; split it by role", shown(&path)));
        }
    }
    assert!(faults.is_empty(), "\n{}", faults.join("\n"));
}

#[test]
fn nothing_is_left_for_later_and_no_test_is_switched_off() {
    let words = [["TO", "DO"], ["FIX", "ME"], ["XX", "X:"], ["HA", "CK:"], ["todo", "!("], ["#[ign", "ore"]];
    let words = words.map(|parts| parts.concat());
    let mut faults = Vec::new();
    for path in sources() {
        let text = fs::read_to_string(&path).unwrap();
        for (number, line) in text.lines().enumerate() {
            let found = words.iter().filter(|word| line.contains(word.as_str()));
            faults.extend(found.map(|word| format!("{}:{}: {word}", shown(&path), number + 1)));
        }
    }
    assert!(faults.is_empty(), "\n{}", faults.join("\n"));
}

#[test]
fn no_file_names_a_place_of_one_machine() {
    let words = [["/ro", "ot/"], ["/wo", "rk/"]].map(|parts| parts.concat());
    let mut faults = Vec::new();
    for path in files_below(&root(), &["rs", "toml", "md", "json", "txt", ""]) {
        let Ok(text) = fs::read_to_string(&path) else { continue };
        for (number, line) in text.lines().enumerate() {
            // A path inside zabfs or in a URL does not begin a word here.
            let found = words.iter().filter(|word| begins_a_word(line, word));
            faults.extend(found.map(|word| format!("{}:{}: {word}", shown(&path), number + 1)));
        }
    }
    assert!(faults.is_empty(), "\n{}", faults.join("\n"));
}

/// Whether `line` has `word` where a path of this machine would stand.
fn begins_a_word(line: &str, word: &str) -> bool {
    line.match_indices(word).any(|(at, _)| {
        let before = line[..at].chars().next_back();
        !before.is_some_and(|c| c.is_alphanumeric() || "/.$}_-".contains(c))
    })
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("tests/ lies in the workspace").to_owned()
}

/// Names under `[dependencies]` and `[build-dependencies]` of a member; tests may use what they like.
fn dependencies(member: &str) -> Vec<String> {
    let path = root().join(member).join("Cargo.toml");
    let text = fs::read_to_string(&path).unwrap_or_else(|error| panic!("read {}: {error}", path.display()));
    let mut section = String::new();
    let mut found = Vec::new();
    for line in text.lines().map(str::trim) {
        if line.starts_with('[') {
            section = line.trim_matches(['[', ']']).to_owned();
        } else if section.ends_with("dependencies") && section != "dev-dependencies" {
            let name = line.split(['.', '=', ' ']).next().unwrap_or_default();
            if !name.is_empty() && !name.starts_with('#') {
                found.push(name.to_owned());
            }
        }
    }
    found
}

/// Numbered lines of a file without its `#[cfg(test)]` items; a file that is a test module has none.
fn production_lines<'a>(path: &Path, text: &'a str) -> Vec<(usize, &'a str)> {
    // Only the path within the tree counts: the clone may lie in a directory named `test`.
    let is_test = path.strip_prefix(root()).unwrap_or(path).components().any(|part| {
        let part = part.as_os_str().to_string_lossy();
        let part = part.strip_suffix(".rs").unwrap_or(&part);
        ["tests", "test", "simulation", "testing"].contains(&part) || part.ends_with("_tests")
    });
    if is_test {
        return Vec::new();
    }
    let (mut lines, mut kept) = ((1..).zip(text.lines()), Vec::new());
    while let Some((number, line)) = lines.next() {
        let Some(indent) = line.strip_suffix("#[cfg(test)]").filter(|indent| indent.trim().is_empty()) else {
            kept.push((number, line));
            continue;
        };
        // rustfmt ends an item at the indentation of its attribute.
        let is_end = |code: &str| !code.starts_with([' ', '/']) && code.ends_with([';', '}', ',']);
        let end = lines.find(|(_, line)| line.strip_prefix(indent).is_some_and(is_end));
        assert!(end.is_some(), "{}:{number}: this item has no end", shown(path));
    }
    kept
}

#[test]
fn product_code_goes_on_after_a_test_item() {
    let text = [
        "#[cfg(test)]\n#[path = \"t.rs\"]\nmod tests;",
        "impl A {",
        "    #[cfg(test)]\n    fn probe(\n        &self,\n    ) {\n        hidden();\n    }",
        "    fn kept() {}",
        "}",
        "#[cfg(test)]\nmod more {\n    fn hidden() {}\n}",
    ]
    .join("\n");
    let kept = production_lines(&root().join("zab/src/a.rs"), &text);
    assert_eq!(kept, [(4, "impl A {"), (11, "    fn kept() {}"), (12, "}")]);
}

/// Every Rust file and script of the tree.
fn sources() -> Vec<PathBuf> {
    let mut found = files_below(&root(), &["rs"]);
    found.extend(files_below(&root().join("scripts"), &["", "sh"]));
    found.extend(files_below(&root().join(".ci"), &[""]));
    found
}

/// Files below `dir` with one of these extensions, in order; build results and hidden directories left out.
fn files_below(dir: &Path, extensions: &[&str]) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut pending = vec![dir.to_owned()];
    while let Some(dir) = pending.pop() {
        for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
            let path = entry.path();
            let name = entry.file_name().to_string_lossy().into_owned();
            if path.is_dir() {
                if name != "target" && !name.starts_with('.') {
                    pending.push(path);
                }
            } else if name == ".git" {
                // In a linked work tree this is a file that says where the repository is.
            } else if path.extension().map_or(extensions.contains(&""), |extension| {
                extensions.iter().any(|known| extension == *known)
            }) {
                found.push(path);
            }
        }
    }
    found.sort();
    found
}

fn shown(path: &Path) -> String {
    path.strip_prefix(root()).unwrap_or(path).display().to_string()
}
