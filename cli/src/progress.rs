//! Progress of something that takes long: a bar on a terminal, lines otherwise.

use indicatif::{ProgressBar, ProgressStyle};
use std::io::IsTerminal as _;
use std::time::{Duration, Instant};

/// Without a terminal a line is printed when something changed, at most this often.
const LINE_EVERY: Duration = Duration::from_secs(2);

/// See the module.
pub(crate) struct Progress {
    bar: Option<ProgressBar>,
    /// The most that was ever to be done.
    total: u64,
    last: Option<(Instant, String)>,
    is_on_stderr: bool,
}

impl Progress {
    /// Nothing is known yet.
    pub(crate) fn new() -> Self {
        let bar = std::io::stderr().is_terminal().then(|| {
            let style = ProgressStyle::with_template("{bar:40} {percent:>3} %  {msg}")
                .unwrap_or_else(|_| ProgressStyle::default_bar());
            ProgressBar::new(1).with_style(style)
        });
        Self { bar, total: 0, last: None, is_on_stderr: false }
    }

    /// For a command whose standard output is its result. What is over soon prints no line.
    pub(crate) fn on_stderr() -> Self {
        Self { last: Some((Instant::now(), String::new())), is_on_stderr: true, ..Self::new() }
    }

    /// So much is left; `message` says it for people.
    pub(crate) fn show(&mut self, left: u64, message: &str) {
        self.total = self.total.max(left);
        self.show_share(self.total - left, self.total, message);
    }

    /// `done` of `total` is done.
    pub(crate) fn show_share(&mut self, done: u64, total: u64, message: &str) {
        if let Some(bar) = &self.bar {
            bar.set_length(total.max(1));
            bar.set_position(done);
            bar.set_message(message.to_owned());
            return;
        }
        let due = self.last.as_ref().is_none_or(|(at, text)| text != message && at.elapsed() >= LINE_EVERY);
        if due {
            if self.is_on_stderr {
                eprintln!("{message}")
            } else {
                println!("{message}")
            }
            self.last = Some((Instant::now(), message.to_owned()));
        }
    }

    /// Prints a line on standard error, above the bar.
    pub(crate) fn eprint(&self, line: &str) {
        match &self.bar {
            Some(bar) => bar.suspend(|| eprintln!("{line}")),
            None => eprintln!("{line}"),
        }
    }

    /// It ended; the bar goes.
    pub(crate) fn clear(self) {
        if let Some(bar) = self.bar {
            bar.finish_and_clear();
        }
    }

    /// It ended; the bar goes, `message` stays.
    pub(crate) fn end(self, message: &str) {
        self.clear();
        println!("{message}");
    }
}
