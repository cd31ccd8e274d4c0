//! Logs: to standard error, for people or as JSON lines.

use clap::{Args, ValueEnum};
use protocol::text::{escape, escape_message};
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::fmt::writer::MakeWriterExt as _;

const DEFAULT_FILTER: &str = "info";
/// The crates that log. A bare word in a filter is a level, or a prefix of a module path in one of these.
const TARGETS: [&str; 15] = [
    "checked_file",
    "crush",
    "data_server",
    "fs_client",
    "metadata_server",
    "nbd_gateway",
    "protocol",
    "quinn",
    "quinn_proto",
    "quinn_udp",
    "rustls",
    "s3_gateway",
    "zab",
    "zabfs",
    "zookeeper_client",
];

static ONLY_WARNINGS: AtomicBool = AtomicBool::new(false);

/// From now on, only warnings and errors are logged, unless `--log` has chosen a filter.
pub(crate) fn only_warnings_by_default() {
    ONLY_WARNINGS.store(true, Ordering::Relaxed);
}

/// How to log.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// What to log: a level (off, error, warn, info, debug, trace), or directives such as 'info,data_server=debug'
    #[arg(long, global = true, env = "ZABFS_LOG", default_value = DEFAULT_FILTER, value_name = "FILTER")]
    log: String,
    /// How to write logs
    #[arg(long, global = true, value_enum, default_value_t = Format::Human)]
    log_format: Format,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Format {
    /// A line for people
    Human,
    /// A JSON object per line
    Json,
}

impl Options {
    /// Installs the process's log writer.
    pub(crate) fn install(&self) {
        let (mut filter, warnings) = parse_filter(&self.log);
        // The import's client library logs every connection, and the command reports its errors.
        if !self.log.contains("zookeeper_client") {
            filter = filter.add_directive("zookeeper_client=off".parse().expect("a valid directive"));
        }
        // The S3 library logs every 404 as an error, and whole requests with their signatures.
        filter = filter.add_directive("s3s=off".parse().expect("a valid directive"));
        // The parent of a background process has printed them already.
        if !crate::daemon::is_child() {
            for warning in warnings {
                eprintln!("zabfs: warning: --log {}: {}", escape(&self.log), escape_message(&warning));
            }
        }
        // A mount that succeeds prints nothing, unless it is asked to.
        let is_default = self.log == DEFAULT_FILTER;
        let is_shown = move |event: &tracing::Metadata<'_>| {
            let is_quiet = || crate::daemon::is_starting() || ONLY_WARNINGS.load(Ordering::Relaxed);
            !is_default || *event.level() <= tracing::Level::WARN || !is_quiet()
        };
        let builder = tracing_subscriber::fmt()
            .with_env_filter(filter)
            .with_writer(Prioritized { is_journal: is_journal() }.with_filter(is_shown))
            // Reporting a failed write to standard error on standard error panics, as after a terminal's hangup.
            .log_internal_errors(false);
        match self.log_format {
            Format::Human => builder.with_ansi(false).fmt_fields(EscapedFields).init(),
            Format::Json => builder.json().init(),
        }
    }
}

/// Whether systemd has connected standard error to its journal.
pub(crate) fn is_journal() -> bool {
    let own =
        rustix::fs::fstat(std::io::stderr()).ok().map(|file| format!("{}:{}", file.st_dev, file.st_ino));
    // A mount goes on to log to a file.
    own.is_some() && own == std::env::var("JOURNAL_STREAM").ok() && !crate::daemon::is_child()
}

/// Standard error. For the journal, each line begins with its priority, as in sd-daemon(3).
struct Prioritized {
    is_journal: bool,
}

/// One event, which is written in one piece.
struct Line(&'static str);

impl std::io::Write for Line {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        std::io::stderr()
            .write_all(&[std::mem::take(&mut self.0).as_bytes(), bytes].concat())
            .map(|()| bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl tracing_subscriber::fmt::MakeWriter<'_> for Prioritized {
    type Writer = Line;

    fn make_writer(&self) -> Line {
        Line("")
    }

    fn make_writer_for(&self, event: &tracing::Metadata<'_>) -> Line {
        Line(match *event.level() {
            _ if !self.is_journal => "",
            tracing::Level::ERROR => "<3>",
            tracing::Level::WARN => "<4>",
            tracing::Level::INFO => "<6>",
            _ => "<7>",
        })
    }
}

/// The filter that `--log` asks for, and a warning for each part of it that had to be replaced.
fn parse_filter(text: &str) -> (EnvFilter, Vec<String>) {
    let mut warnings = Vec::new();
    let mut directives = Vec::new();
    let mut fallback = None;
    for directive in text.split(',').map(str::trim).filter(|directive| !directive.is_empty()) {
        let (target, word) = match directive.rsplit_once('=') {
            Some((target, word)) => (Some(target), word),
            None => (None, directive),
        };
        let is_target =
            target.is_none() && (word.contains("::") || TARGETS.iter().any(|t| t.starts_with(word)));
        // Span and field filters, in brackets, have a syntax of their own.
        if is_target || directive.contains(['[', ']']) || word.parse::<LevelFilter>().is_ok() {
            directives.push(directive.to_owned());
            continue;
        }
        let level = nearest_level(word);
        warnings.push(format!(
            "'{word}' is not a log level (off, error, warn, info, debug, trace); using {level}"
        ));
        match target {
            Some(target) => directives.push(format!("{target}={level}")),
            None => fallback = Some(level),
        }
    }
    // First, so that a valid level in the text overrides it.
    let directives: Vec<&str> = fallback.into_iter().chain(directives.iter().map(String::as_str)).collect();
    match EnvFilter::try_new(directives.join(",")) {
        Ok(filter) => (filter, warnings),
        Err(error) => (EnvFilter::new("info"), vec![format!("{error}; logging at level info")]),
    }
}

/// The level that another program's name for one stands for.
fn nearest_level(word: &str) -> &'static str {
    match word.to_ascii_lowercase().as_str() {
        "err" | "errors" | "crit" | "critical" | "fatal" => "error",
        "warning" | "warnings" => "warn",
        "verbose" => "debug",
        _ => "info",
    }
}

/// Formats messages and fields with control characters escaped, so that one event is always one line.
struct EscapedFields;

impl<'writer> FormatFields<'writer> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        write!(writer, "{}", escape_message(&text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_level_is_replaced_with_a_warning() {
        for (text, meant, word) in [
            ("warning", "warn", "'warning'"),
            ("CRITICAL", "error", "'CRITICAL'"),
            ("inof", "info", "'inof'"),
            ("debug,loud", "debug", "'loud'"),
            ("error, data_server=warning", "error,data_server=warn", "'warning'"),
            ("zab[", "info", "logging at level info"),
        ] {
            let (filter, warnings) = parse_filter(text);
            assert_eq!(filter.to_string(), EnvFilter::new(meant).to_string(), "{text}");
            assert!(matches!(&warnings[..], [warning] if warning.contains(word)), "{text}: {warnings:?}");
        }
    }

    #[test]
    fn valid_filters_are_unchanged() {
        for text in
            ["", "WARN", "3", "info,data_server=debug", "fs_client", "zab::peer", "[span{id=1}]=trace"]
        {
            let (filter, warnings) = parse_filter(text);
            assert_eq!(filter.to_string(), EnvFilter::try_new(text).expect("valid").to_string(), "{text}");
            assert_eq!(warnings, [""; 0], "{text}");
        }
    }

    #[test]
    fn no_message_or_field_can_forge_a_line() {
        let log = tempfile::NamedTempFile::new().expect("a file");
        let writer = std::sync::Arc::new(log.reopen().expect("opens"));
        let subscriber =
            tracing_subscriber::fmt().with_ansi(false).fmt_fields(EscapedFields).with_writer(writer).finish();
        let name = "a\nERROR b\x1b[2J";
        tracing::subscriber::with_default(subscriber, || {
            tracing::info_span!("span", %name).in_scope(|| tracing::info!(%name, count = 2, "opened {name}"));
        });
        let text = std::fs::read_to_string(&log).expect("reads");
        assert_eq!(text.matches(r"a\nERROR b\x1b[2J").count(), 3, "{text}");
        assert!(text.lines().count() == 1 && text.ends_with(" count=2\n"), "{text}");
    }
}
