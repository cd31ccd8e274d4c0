//! Finds the commit that `zabfs --version` names. A build from a source archive takes it from `ZABFS_COMMIT`.

use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-env-changed=ZABFS_COMMIT");
    let commit = std::env::var("ZABFS_COMMIT").ok().or_else(checked_out_commit);
    println!("cargo::rustc-env=ZABFS_BUILT_FROM={}", commit.unwrap_or_default().trim());
}

fn checked_out_commit() -> Option<String> {
    // A copy of the sources may lie in another project's repository.
    if !Path::new("../.git").exists() {
        return None;
    }
    let branch = git(&["symbolic-ref", "--quiet", "HEAD"]);
    for name in ["HEAD", "logs/HEAD"].into_iter().chain(branch.as_deref()) {
        // Cargo would run this script for every build if it watched a file that does not exist.
        if let Some(path) = git(&["rev-parse", "--git-path", name]).filter(|path| Path::new(path).exists()) {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    git(&["rev-parse", "--short=7", "HEAD"])
}

fn git(arguments: &[&str]) -> Option<String> {
    let output =
        Command::new("git").args(arguments).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim_end().to_owned())
}
