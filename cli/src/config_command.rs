//! `zabfs config`: the cluster settings.

use crate::client_arguments::ClientArguments;
use crate::znode_session::with_session;
use anyhow::{Context as _, bail};
use clap::{Args, Subcommand};
use fs_client::meta::{MetaClient, MetaFailure};
use protocol::settings::{SETTINGS, Setting, Values};
use protocol::text::escape;
use serde::Serialize;
use std::process::ExitCode;
use std::time::Duration;

/// How long the leader has to answer.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Cluster settings: list, get, set, reset
#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Show every setting, its value and its default
    List {
        #[command(flatten)]
        common: Common,
    },
    /// Print the value of one setting
    Get {
        #[command(flatten)]
        common: Common,
        /// The setting; 'zabfs config list' shows all
        name: String,
    },
    /// Change a setting: 'cache full' or 'cache=full'
    Set {
        #[command(flatten)]
        common: Common,
        /// The setting, or NAME=VALUE
        name: String,
        /// Its new value
        value: Option<String>,
    },
    /// Restore the default of a setting
    #[command(visible_alias = "unset")]
    Reset {
        #[command(flatten)]
        common: Common,
        /// The setting
        name: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Common {
    #[command(flatten)]
    client: ClientArguments,
    /// As JSON
    #[arg(long)]
    json: bool,
}

/// A setting as it is shown.
#[derive(Debug, Serialize)]
struct Shown<'a> {
    name: &'static str,
    value: &'a str,
    default: &'static str,
    is_set: bool,
    accepted: &'static str,
    description: &'static str,
}

impl<'a> Shown<'a> {
    fn new(setting: &Setting, values: &'a Values) -> Self {
        let Setting { name, default, accepted, description, .. } = *setting;
        let default = setting.initial().unwrap_or(default);
        let (value, is_set) = (values.get(setting), values.is_set(setting));
        Self { name, value, default, is_set, accepted, description }
    }
}

impl ConfigCommand {
    /// Runs it.
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        match self {
            Self::List { common } => {
                let values = read(&common.client)?;
                let all: Vec<_> = SETTINGS.iter().map(|setting| Shown::new(setting, &values)).collect();
                common.print(&all, &table(&all))?;
            }
            Self::Get { common, name } => {
                let (setting, values) = (Setting::named(&name)?, read(&common.client)?);
                common.print(&Shown::new(setting, &values), values.get(setting))?;
            }
            Self::Set { common, name, value } => {
                let (setting, value) = assignment(&name, value.as_deref())?;
                common.change(setting, Some(value))?;
            }
            Self::Reset { common, name } => common.change(Setting::named(&name)?, None)?,
        }
        Ok(ExitCode::SUCCESS)
    }
}

impl Common {
    fn change(&self, setting: &'static Setting, value: Option<String>) -> anyhow::Result<()> {
        configure(&self.client, setting, value.as_deref())?;
        let values = match value {
            Some(value) => Values::from_iter([(setting, value)]),
            None => read(&self.client)?,
        };
        let shown = Shown::new(setting, &values);
        self.print(&shown, &format!("{} is {} ({})", shown.name, shown.value, shown.description))
    }

    fn print(&self, json: &impl Serialize, text: &str) -> anyhow::Result<()> {
        if self.json {
            println!("{}", serde_json::to_string_pretty(json)?);
        } else {
            println!("{text}");
        }
        Ok(())
    }
}

/// The setting and canonical value of `NAME VALUE` or `NAME=VALUE`.
fn assignment(first: &str, second: Option<&str>) -> anyhow::Result<(&'static Setting, String)> {
    let (name, value) = match (first.split_once('='), second) {
        (None, value) => (first, value),
        (Some((name, value)), None) => (name, Some(value)),
        (Some(_), Some(extra)) => {
            bail!("'{}' has a value already, so '{}' is one too many", escape(first), escape(extra))
        }
    };
    let setting = Setting::named(name)?;
    let value = value.with_context(|| format!("'{}' needs a value: {}", setting.name, setting.accepted))?;
    Ok((setting, setting.canonical(value)?))
}

fn table(settings: &[Shown<'_>]) -> String {
    let cells = |shown: &Shown<'_>| {
        [shown.name, shown.value, shown.default, &format!("{}: {}", shown.description, shown.accepted)]
            .map(str::to_owned)
    };
    crate::table::table(["setting", "value", "default", "meaning"], settings.iter().map(cells))
}

fn read(client: &ClientArguments) -> anyhow::Result<Values> {
    ask(client, async |meta| meta.settings().await).context("cannot read the settings")
}

/// Changes a setting; `None` restores its default.
pub(crate) fn configure(
    client: &ClientArguments,
    setting: &Setting,
    value: Option<&str>,
) -> anyhow::Result<()> {
    ask(client, async |meta| meta.configure(setting, value).await)
        .with_context(|| format!("cannot change '{}'", setting.name))
}

fn ask<T>(
    client: &ClientArguments,
    call: impl AsyncFnOnce(&MetaClient) -> Result<T, MetaFailure>,
) -> anyhow::Result<T> {
    with_session(client.resolve(&["admin", "client"])?, async move |znodes, _| {
        match tokio::time::timeout(TIMEOUT, call(znodes.session())).await {
            Ok(answer) => Ok(answer?),
            Err(_) => bail!("no metadata leader answered within {} s; see 'zabfs status'", TIMEOUT.as_secs()),
        }
    })
}
