//! What `zabfs --help` and `zabfs --version` print.

use clap::builder::StyledStr;
use clap::{Command, Subcommand as _};
use protocol::version::NEWEST;
use std::fmt::Write as _;
use std::sync::LazyLock;

/// The release, its newest protocol version, and the commit if the build knew it.
pub(crate) static VERSION: LazyLock<String> = LazyLock::new(|| version(env!("ZABFS_BUILT_FROM")));

/// Every command, by task.
const GROUPS: &[(&str, &[&str])] = &[
    ("Set up", &["dev", "bootstrap", "join", "leave", "init"]),
    ("Use files", &["mount", "umount", "resume", "rescue", "fs", "quota", "trash", "snapshot"]),
    ("Serve objects and disks", &["s3", "nbd"]),
    ("Coordinate", &["lock", "locks", "elect", "queue", "watch", "inotify", "txn", "znode", "zookeeper"]),
    ("Monitor", &["status", "events", "doctor", "top", "dashboard", "bench"]),
    ("Control access", &["token", "cert", "session"]),
    (
        "Administer",
        &[
            "config",
            "cluster",
            "machine",
            "disk",
            "metadata",
            "data",
            "pool",
            "crush",
            "maintenance",
            "upgrade",
        ],
    ),
    ("Check and repair", &["fsck", "scrub", "recovery"]),
    ("Run servers", &["serve", "metadata-server", "data-server"]),
    ("Get help", &["help", "completions", "man-pages"]),
];

/// What listings show for a session of this process, such as `(zabfs lock)`.
pub(crate) fn session_name() -> String {
    let known =
        |word: std::ffi::OsString| GROUPS.iter().flat_map(|(_, names)| *names).find(|name| word == **name);
    format!("(zabfs {})", std::env::args_os().skip(1).find_map(known).unwrap_or(&"command"))
}

fn version(commit: &str) -> String {
    let release = format!("{} (protocol {NEWEST})", env!("CARGO_PKG_VERSION"));
    if commit.is_empty() { release } else { format!("{release} commit {commit}") }
}

/// The layout of `zabfs --help`, since clap has no headings for commands.
///
/// Scripts find the commands as before: every line of the section is indented, and only a command by two spaces.
pub(crate) fn template() -> StyledStr {
    let commands = crate::Command::augment_subcommands(Command::new("zabfs"));
    let (header, literal) = (commands.get_styles().get_header(), commands.get_styles().get_literal());
    let width = GROUPS.iter().flat_map(|(_, names)| *names).map(|name| name.len()).max().unwrap_or(0);
    let mut text =
        format!("{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{header}Commands:{header:#}");
    for (heading, names) in GROUPS {
        _ = write!(text, "\n {header}{heading}{header:#}\n");
        for name in *names {
            let about = commands.find_subcommand(name).and_then(Command::get_about);
            let about =
                about.map_or("Print this message or the help of a command".to_owned(), ToString::to_string);
            _ = writeln!(text, "  {literal}{name:width$}{literal:#}  {about}");
        }
        text.push(' ');
    }
    format!("{}\n\n{header}Options:{header:#}\n{{options}}", text.trim_end()).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory as _;

    #[test]
    fn the_help_lists_every_command_once() {
        let mut command = crate::Cli::command();
        let help = command.render_help().to_string();
        let section = help.lines().skip_while(|line| *line != "Commands:").skip(1);
        let lines =
            section.take_while(|line| line.starts_with(' ')).filter_map(|line| line.strip_prefix("  "));
        let mut listed: Vec<&str> = lines.filter_map(|line| line.split(' ').next()).collect();
        let mut defined: Vec<&str> = command.get_subcommands().map(Command::get_name).collect();
        listed.sort_unstable();
        defined.sort_unstable();
        assert_eq!(listed, defined);
        assert!(help.contains("\n Monitor\n  status ") && help.contains("--version"), "{help}");
    }

    #[test]
    fn the_version_names_a_commit_only_if_it_is_known() {
        assert!(version("").ends_with(&format!("(protocol {NEWEST})")));
        assert_eq!(version("dd5ae17"), version("") + " commit dd5ae17");
    }
}
