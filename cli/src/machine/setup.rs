//! `zabfs bootstrap`, `zabfs join` and `zabfs leave`.

use super::flags::{DryRun, Here, MachineFlags};
use crate::access_command::parse_token_role;
use crate::{flag_values, procedure};
use admin::{Command, Mode};
use anyhow::{Context as _, anyhow};
use clap::Args;
use protocol::access::{TOKEN_SECONDS_MAX, TOKEN_USES_MAX, Token};
use protocol::identity::Role;
use std::io::Read as _;
use std::process::ExitCode;

/// Most bytes of a token on standard input.
const TOKEN_BYTES_MAX: u64 = 16 << 10;

#[derive(Debug, Args)]
pub(crate) struct BootstrapCommand {
    #[command(flatten)]
    flags: MachineFlags,
    /// How many machines the printed token admits
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=i64::from(TOKEN_USES_MAX)))]
    uses: u32,
    /// How long the token is valid
    #[arg(long, default_value = "1h", value_name = "DURATION", value_parser = flag_values::seconds(1..=TOKEN_SECONDS_MAX as u32))]
    ttl: u32,
}

impl BootstrapCommand {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let command = Command::Bootstrap { site: self.flags.site(), uses: self.uses, ttl_s: self.ttl };
        procedure::on_machine(&command, &self.flags.dir, Mode::Apply)
    }
}

#[derive(Debug, Args)]
pub(crate) struct JoinCommand {
    /// From 'zabfs bootstrap' or 'zabfs token create'; '-' reads it from standard input, which keeps it out of 'ps'
    token: String,
    /// metadata, data or client, separated by commas [default: the servers that the token allows, else client]
    #[arg(long, value_delimiter = ',', value_parser = parse_token_role)]
    role: Vec<Role>,
    /// The name of a machine that is lost for good: its servers are removed and its certificates revoked
    #[arg(long, value_name = "MACHINE")]
    replace: Option<String>,
    /// Use the stores on the disks although the cluster has revoked them, or given them up
    #[arg(long)]
    take_back: bool,
    #[command(flatten)]
    flags: MachineFlags,
}

impl JoinCommand {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let (site, token) = (self.flags.site(), self.read_token()?);
        let command =
            Command::Join { site, token, roles: self.role, replace: self.replace, take_back: self.take_back };
        procedure::on_machine(&command, &self.flags.dir, Mode::Apply)
    }

    fn read_token(&self) -> anyhow::Result<Token> {
        let mut text = self.token.clone();
        if text == "-" {
            let mut bytes = Vec::new();
            std::io::stdin()
                .take(TOKEN_BYTES_MAX)
                .read_to_end(&mut bytes)
                .context("cannot read the token")?;
            text = protocol::text::decode(&bytes).context("cannot read the token")?;
        }
        text.parse().map_err(|why: String| anyhow!(why))
    }
}

#[derive(Debug, Args)]
pub(crate) struct LeaveCommand {
    #[command(flatten)]
    here: Here,
    /// Do not ask the cluster, which is gone or out of reach. The servers' directories are kept
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    dry: DryRun,
}

impl LeaveCommand {
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        self.here.run(&Command::Leave { force: self.force }, self.dry.mode())
    }
}
