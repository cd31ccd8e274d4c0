//! `zabfs data lost` and `salvage`: data servers will never come back.

use crate::admin_client::Admin;
use crate::client_arguments::ClientArguments;
use anyhow::{Context as _, bail};
use clap::Args;
use protocol::DataServerId;
use protocol::meta::{LossReport, SalvageReport};
use std::io::{self, IsTerminal as _, Write as _};

/// Say that a server's store will never come back, so that placement groups that wait for it go on without
#[derive(Debug, Args)]
pub(crate) struct LostCommand {
    #[command(flatten)]
    client: ClientArguments,
    /// Number of the data server
    id: u32,
    /// Do not ask. What only this server had is given up, for good
    #[arg(long)]
    yes_i_accept_data_loss: bool,
}

impl LostCommand {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        let server = DataServerId(self.id);
        if !self.yes_i_accept_data_loss {
            let what = format!(
                "gives up what only data server {server} had, and its store is refused unless it is taken back"
            );
            confirm(
                &what,
                "If the server can be started again, start it instead",
                &format!("lost {server}"),
            )?;
        }
        let admin = Admin::new(&self.client)?;
        print!("{}", text(server, admin.declare_lost(server).await?));
        if !admin.cold_status().await?.pools.is_empty() {
            println!(
                "its fragments of cold data are given up too; 'zabfs fsck' names the files that have too few left"
            );
        }
        Ok(())
    }
}

/// Let placement groups whose members were all declared lost go on with an older copy, or empty
#[derive(Debug, Args)]
pub(crate) struct SalvageCommand {
    #[command(flatten)]
    client: ClientArguments,
    /// Groups of which no running server has a complete copy begin anew: all their chunks read as zeros, also those that
    /// a server has as part of a copy
    #[arg(long)]
    or_empty: bool,
    /// Do not ask. What was written since the copies were left behind is given up, for good
    #[arg(long)]
    yes_i_accept_data_loss: bool,
}

impl SalvageCommand {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        if !self.yes_i_accept_data_loss {
            let what = "lets files show older bytes, or zeros, where theirs were lost";
            confirm(what, "Start every data server that may have a copy first", "salvage")?;
        }
        let SalvageReport { from_copies, emptied, left } =
            Admin::new(&self.client)?.salvage(self.or_empty).await?;
        println!("{from_copies} placement groups go on with an older copy, {emptied} begin empty");
        if left > 0 {
            println!(
                "{left} stay down, as no running server has a complete copy: start one that has. --or-empty gives such groups up \
                 altogether, with the parts of copies that servers have; it needs one server that has no such part"
            );
        }
        println!(
            "when all serve, 'zabfs fsck' names the files that lack chunks; bytes that are merely old it cannot tell"
        );
        Ok(())
    }
}

/// Has whoever sits at the terminal type `word`.
fn confirm(what: &str, advice: &str, word: &str) -> anyhow::Result<()> {
    if !io::stdin().is_terminal() {
        bail!("this {what}: say --yes-i-accept-data-loss, or ask from a terminal");
    }
    print!("This {what}.\n{advice}. Type '{word}' to go on: ");
    io::stdout().flush()?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer).context("cannot read the answer")?;
    if answer.trim() != word {
        bail!("nothing was changed");
    }
    Ok(())
}

/// What was done, for people.
fn text(server: DataServerId, report: LossReport) -> String {
    let LossReport { freed, complete, gone } = report;
    let mut text = format!(
        "data server {server} is declared lost: {freed} placement groups do not wait for it any more, {complete} of them \
         have a member with everything that was acknowledged\n"
    );
    if gone > 0 {
        text += &format!(
            "{gone} placement groups have no other member, or only older copies that 'zabfs status' names: they stay \
             down until 'zabfs data salvage'\n"
        );
    }
    text + "add data servers, and the groups are filled up; 'zabfs recovery wait' waits for that\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_gone_is_said() {
        let server = DataServerId(3);
        let fine = text(server, LossReport { freed: 32, complete: 32, gone: 0 });
        assert!(fine.contains("32 placement groups do not wait") && !fine.contains("gone"), "{fine}");
        let bad = text(server, LossReport { freed: 30, complete: 10, gone: 2 });
        assert!(
            bad.contains("10 of them") && bad.contains("2 placement groups have no other member"),
            "{bad}"
        );
    }
}
