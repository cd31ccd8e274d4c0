//! `zabfs token`, `zabfs session`, and the part of `zabfs cert` that talks to the cluster.

mod cert;
mod rotation;
mod session;
mod token;

pub(crate) use cert::{ClusterCertCommand, date_cell};
pub(crate) use rotation::RotateCommand;
pub(crate) use session::SessionCommand;
pub(crate) use token::{TokenCommand, parse_token_role};

use crate::client_arguments::ClientArguments;
use anyhow::anyhow;
use clap::Args;
use protocol::access::Scope;
use protocol::text::escape_word;
use serde::Serialize;

/// The limits of a client beyond read-only.
#[derive(Debug, Args)]
pub(crate) struct ScopeFlags {
    /// A client that may use only this directory of the file system
    #[arg(long, value_name = "PATH")]
    subtree: Option<String>,
    /// A client without root's rights in the file system; what its root creates belongs to nobody (65534)
    #[arg(long)]
    root_squash: bool,
}

impl ScopeFlags {
    pub(crate) fn scope(&self) -> anyhow::Result<Scope> {
        Scope::new(self.subtree.as_deref(), self.root_squash).map_err(|why| anyhow!(why))
    }
}

#[derive(Debug, Args)]
pub(crate) struct Listing {
    #[command(flatten)]
    pub(crate) client: ClientArguments,
    /// As JSON
    #[arg(long)]
    json: bool,
}

impl Listing {
    pub(crate) fn print<T: Serialize, const N: usize>(
        &self,
        items: &[T],
        header: [&str; N],
        row: impl Fn(&T) -> [String; N],
    ) -> anyhow::Result<()> {
        if self.json {
            println!("{}", serde_json::to_string_pretty(items)?);
            return Ok(());
        }
        let rows: Vec<[String; N]> =
            std::iter::once(header.map(str::to_owned)).chain(items.iter().map(row)).collect();
        let widths: [usize; N] =
            std::array::from_fn(|at| rows.iter().map(|row| row[at].chars().count()).max().unwrap_or(0));
        for row in rows {
            let cells: Vec<String> =
                row.iter().zip(widths).map(|(cell, width)| format!("{cell:<width$}")).collect();
            println!("{}", cells.join("  ").trim_end());
        }
        Ok(())
    }
}

/// A client's limits as one word.
fn limits_text(read_only: bool, scope: &Scope) -> String {
    let limits = [
        read_only.then(|| "read-only".to_owned()),
        scope.root_squash.then(|| "root-squash".to_owned()),
        scope.manages.then(|| "manage".to_owned()),
        scope.subtree.as_ref().map(|path| format!("subtree={}", escape_word(path))),
    ];
    let limits: Vec<String> = limits.into_iter().flatten().collect();
    if limits.is_empty() { "-".to_owned() } else { limits.join(",") }
}
