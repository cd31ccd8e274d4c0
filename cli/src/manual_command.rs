//! `zabfs completions` and `zabfs man-pages`, both generated from the definition of the command line.

use crate::Cli;
use anyhow::Context as _;
use clap::{Args, CommandFactory as _};
use clap_complete::Shell;
use protocol::text::escape_path;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;

#[derive(Debug, Args)]
pub(crate) struct CompletionsCommand {
    /// The shell
    shell: Shell,
}

#[derive(Debug, Args)]
pub(crate) struct ManPagesCommand {
    /// Where to write them; made if it does not exist
    directory: PathBuf,
}

impl CompletionsCommand {
    /// Runs it.
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        // The generator panics if it cannot write.
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut Cli::command(), "zabfs", &mut script);
        std::io::stdout().write_all(&script).context("cannot write the script")?;
        Ok(ExitCode::SUCCESS)
    }
}

impl ManPagesCommand {
    /// Runs it.
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        std::fs::create_dir_all(&self.directory)
            .and_then(|()| clap_mangen::generate_to(Cli::command(), &self.directory))
            .with_context(|| format!("cannot write man pages to {}", escape_path(&self.directory)))?;
        Ok(ExitCode::SUCCESS)
    }
}
