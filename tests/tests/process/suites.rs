//! Conformance suites: pjdfstest and fsx.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use cluster_tests::programs::{self, workspace};

use crate::Row;
use crate::programs::tool;
use crate::scene::{PATIENCE, Scene};

pub(crate) const TESTS: &[Row] = &[
    ("suites::pjdfstest_passes_but_for_the_listed_cases", (300, 300), pjdfstest),
    ("suites::fsx_finds_no_difference", (400, 1200), fsx),
];

/// Asks pathconf for LINK_MAX, which glibc answers from a table of file system types that has no row for FUSE.
const SKIPPED_ON_ANY_FUSE: &str = "link::link_count_max";

/// The verdicts of a run.
#[derive(Debug, Default)]
struct Verdicts {
    passed: usize,
    failed: BTreeSet<String>,
    skipped: BTreeSet<String>,
}

/// Part of the names of the cases that remount.
const REMOUNTING: &str = "erofs";

fn pjdfstest(scene: &Scene) -> anyhow::Result<()> {
    let (_cluster, mnt) = scene.mounted()?;
    let local = run_pjdfstest(scene, &scene.scratch("local")?, false).context("on the local disk")?;
    let mut ours = run_pjdfstest(scene, &mnt, false).context("on the mount")?;
    // Other cases leak writable descriptors, after which no file system can be remounted read-only.
    let remounted = run_pjdfstest(scene, &mnt, true).context("with remounting")?;
    ensure!(remounted.passed > 0 && remounted.skipped.is_empty(), "remounting cases were skipped");
    ours.skipped.retain(|name| !name.contains(REMOUNTING));
    ours.passed += remounted.passed;
    ours.failed.extend(remounted.failed);
    println!(
        "pjdfstest: {} passed, {} failed, {} skipped",
        ours.passed,
        ours.failed.len(),
        ours.skipped.len()
    );
    let expected = expected_failures()?;
    let unexpected: Vec<&String> = ours.failed.difference(&expected).collect();
    ensure!(unexpected.is_empty(), "{} cases fail that are not listed: {unexpected:#?}", unexpected.len());
    let cured: Vec<&String> = expected.difference(&ours.failed).collect();
    ensure!(cured.is_empty(), "these pass now; take them off tests/pjdfstest-expected.txt: {cured:#?}");
    let mut skipped: Vec<&String> = ours.skipped.difference(&local.skipped).collect();
    skipped.retain(|name| *name != SKIPPED_ON_ANY_FUSE);
    ensure!(skipped.is_empty(), "cases that the local disk does not skip are skipped: {skipped:#?}");
    let total = |verdicts: &Verdicts| verdicts.passed + verdicts.failed.len() + verdicts.skipped.len();
    ensure!(total(&ours) == total(&local), "{} cases ran, {} on the disk", total(&ours), total(&local));
    Ok(())
}

/// With `may_remount`, only the cases that need it.
fn run_pjdfstest(scene: &Scene, path: &Path, may_remount: bool) -> anyhow::Result<Verdicts> {
    let config = scene.dir().join("pjdfstest.toml");
    fs::write(&config, format!("{PJDFSTEST_CONFIG}allow_remount = {may_remount}\n"))
        .context("write the configuration of pjdfstest")?;
    let mut command = Command::new(tool("pjdfstest")?);
    command.arg("-c").arg(&config).arg("-p").arg(path).args(["-s", "/dev/shm"]);
    if may_remount {
        command.arg(REMOUNTING);
        // pjdfstest runs mount(8), which would need the installed helper.
        let bin = scene.scratch("bin")?;
        fs::write(bin.join("mount"), "#!/bin/sh\nexec \"$ZABFS_BIN\" mount \"$@\"\n")?;
        fs::set_permissions(bin.join("mount"), fs::Permissions::from_mode(0o755))?;
        command.env("ZABFS_BIN", programs::zabfs_binary()?);
        command.env("PATH", format!("{}:{}", bin.display(), std::env::var("PATH")?));
    }
    // Its exit status says whether anything failed; which cases is in what it prints.
    let output = programs::run(&mut command, Duration::from_secs(240))?;
    let text = format!("{}{}", output.stdout, output.stderr);
    fs::write(scene.dir().join("pjdfstest.out"), &text).context("keep the output of pjdfstest")?;
    let mut verdicts = Verdicts::default();
    for line in text.lines() {
        match line.split_once(char::is_whitespace).map(|(name, rest)| (name, rest.trim())) {
            Some((_, "ok")) => verdicts.passed += 1,
            Some((name, "FAILED")) => drop(verdicts.failed.insert(name.to_owned())),
            Some((name, "skipped")) => drop(verdicts.skipped.insert(name.to_owned())),
            _ => {}
        }
    }
    let last = text.lines().rev().find(|line| line.starts_with("Summary:")).unwrap_or_default();
    ensure!(last.starts_with("Summary:"), "pjdfstest did not reach its summary:\n{text}");
    ensure!(
        last.contains(&format!("{} failed", verdicts.failed.len())),
        "counted {} failures, pjdfstest says {last}",
        verdicts.failed.len()
    );
    Ok(verdicts)
}

const PJDFSTEST_CONFIG: &str = r#"
[features]
posix_fallocate = {}
rename_ctime = {}
utime_now = {}
utimensat = {}
stat_st_birthtime = {}
[dummy_auth]
entries = [["nobody", "nogroup"], ["daemon", "daemon"]]
[settings]
naptime = 0.01
expected_failures = []
"#;

/// The cases that `docs/internals/COVERAGE.md` explains.
fn expected_failures() -> anyhow::Result<BTreeSet<String>> {
    let path = workspace().join("tests/pjdfstest-expected.txt");
    let text = fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    Ok(lines.map(str::to_owned).collect())
}

fn fsx(scene: &Scene) -> anyhow::Result<()> {
    let (cluster, mnt) = scene.mounted()?;
    let through = scene.mount_with(&cluster, "through", "cache=full,write_through")?;
    let always = scene.mount_with(&cluster, "always", "write_through=always")?;
    let config = scene.dir().join("fsx.toml");
    fs::write(&config, FSX_CONFIG).context("write the configuration of fsx")?;
    // A small file stays inline for long, a large one crosses chunks of 4 MiB.
    for (mnt, name, flen, operations) in [
        (&through, "cached", 200_000, scene.sizes(1_000, 20_000, 20_000)),
        (&always, "bare", 12_000_000, scene.sizes(400, 3_000, 20_000)),
        (&mnt, "small", 200_000, scene.sizes(1_500, 20_000, 20_000)),
        (&mnt, "large", 12_000_000, scene.sizes(400, 3_000, 20_000)),
    ] {
        let with_length = scene.dir().join(format!("fsx-{name}.toml"));
        fs::write(&with_length, format!("flen = {flen}\n{FSX_CONFIG}"))
            .context("write fsx's configuration")?;
        let mut command = Command::new(tool("fsx")?);
        command.arg("-f").arg(&with_length).args(["-N", &operations.to_string()]);
        command.args(["-S", &scene.seed().to_string(), "-P"]).arg(scene.dir()).arg(mnt.join(name));
        let output = programs::run(&mut command, Duration::from_secs(scene.size(180, 560)) * PATIENCE)?;
        output.success().with_context(|| format!("fsx on the {name} file"))?;
    }
    Ok(())
}

const FSX_CONFIG: &str = r#"
[opsize]
max = 65536
[weights]
close_open = 1.0
mapread = 2.0
mapwrite = 2.0
read = 5.0
write = 5.0
truncate = 2.0
fsync = 0.3
fdatasync = 0.3
posix_fallocate = 0.5
punch_hole = 0.5
sendfile = 0.5
copy_file_range = 0.5
invalidate = 0.3
posix_fadvise = 0.3
"#;
