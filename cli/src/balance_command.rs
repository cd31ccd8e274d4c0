//! `zabfs data balance`: moves replicas from fuller data servers to emptier ones.

use crate::admin_client::Admin;
use crate::client_arguments::ClientArguments;
use clap::{Args, ValueEnum};
use fs_client::status_text::share;
use protocol::meta::{BALANCE_MOVES_MAX, BalanceOrder, BalanceReport, PoolBalance, Shares};

/// Move replicas from fuller data servers to emptier ones
#[derive(Debug, Args)]
pub(crate) struct BalanceCommand {
    #[command(flatten)]
    client: ClientArguments,
    /// Bound on the replicas that this run moves
    #[arg(long, value_name = "M", default_value_t = 32,
          value_parser = clap::value_parser!(u32).range(1..=i64::from(BALANCE_MOVES_MAX)))]
    max_moves: u32,
    /// Only show what would move
    #[arg(long)]
    dry_run: bool,
    /// Drop all overrides: every placement group goes back to where CRUSH wants it
    #[arg(long, conflicts_with_all = ["dry_run", "auto"])]
    clear: bool,
    /// Whether the leader balances by itself, a few replicas at a time while all groups are clean [initially: off]
    #[arg(long, value_name = "on|off", conflicts_with = "dry_run")]
    auto: Option<Switch>,
    /// As JSON
    #[arg(long)]
    json: bool,
}

/// On or off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Switch {
    /// The leader does it
    On,
    /// Nothing moves without an order
    Off,
}

impl BalanceCommand {
    pub(crate) async fn run(self) -> anyhow::Result<()> {
        let moves_max = self.max_moves;
        let order = match (self.clear, self.auto, self.dry_run) {
            (true, ..) => BalanceOrder::Clear,
            (_, Some(auto), _) => BalanceOrder::Auto(auto == Switch::On),
            (.., true) => BalanceOrder::Plan { moves_max },
            _ => BalanceOrder::Apply { moves_max },
        };
        let report = Admin::new(&self.client)?.balance(order).await?;
        if self.json {
            println!("{}", serde_json::to_string_pretty(&report)?);
        } else {
            print!("{}", text(order, &report));
        }
        Ok(())
    }
}

/// What was done or would be, for people.
fn text(order: BalanceOrder, report: &BalanceReport) -> String {
    let mut text = String::new();
    let would = match order {
        BalanceOrder::Plan { .. } => "would move",
        BalanceOrder::Apply { .. } => "move",
        BalanceOrder::Clear => {
            text += "all overrides are dropped; groups move one safe step at a time\n";
            ""
        }
        BalanceOrder::Auto(true) => {
            text += "the leader balances by itself while all groups are clean\n";
            ""
        }
        BalanceOrder::Auto(false) => {
            text += "nothing is moved for balance without an order\n";
            ""
        }
    };
    for pool in &report.pools {
        let PoolBalance { name, before, after, moves, replicas, .. } = pool;
        if would.is_empty() {
            text += &format!("pool {name}: {}\n", shares(*after));
            continue;
        }
        text += &format!(
            "pool {name}\n  before: {}\n  after:  {}\n  {} of {replicas} replicas {would}\n",
            shares(*before),
            shares(*after),
            moves.len()
        );
        for step in moves {
            text += &format!("    group {} from data server {} to {}\n", step.pg, step.from, step.to);
        }
    }
    text += &format!(
        "{} placement groups have overrides; automatic balancing is {}\n",
        report.overrides,
        if report.auto { "on" } else { "off" }
    );
    if let Some(why) = report.waits_for.as_ref().filter(|_| !would.is_empty()) {
        text += &format!("nothing is moved now: {why}\n");
    }
    text
}

fn shares(of: Shares) -> String {
    format!(
        "fullest {}, emptiest {} of the share by weight, deviation {}",
        share(of.fullest),
        share(of.emptiest),
        share(of.deviation)
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use protocol::meta::ReplicaMove;
    use protocol::{DataServerId, PgId, PoolId};

    #[test]
    fn a_plan_says_what_would_move_and_why_it_does_not() {
        let pool = PoolId(1);
        let step = ReplicaMove { pg: PgId { pool, seed: 12 }, from: DataServerId(3), to: DataServerId(6) };
        let report = BalanceReport {
            pools: vec![PoolBalance {
                pool,
                name: "data".to_owned(),
                replicas: 96,
                before: Shares { fullest: 1312, emptiest: 750, deviation: 160 },
                after: Shares { fullest: 1000, emptiest: 1000, deviation: 0 },
                moves: vec![step],
            }],
            overrides: 1,
            auto: false,
            waits_for: Some("data server 2 is in but down".to_owned()),
        };
        let text = text(BalanceOrder::Plan { moves_max: 8 }, &report);
        for part in [
            "before: fullest 1.312, emptiest 0.750 of the share by weight, deviation 0.160\n",
            "after:  fullest 1.000,",
            "1 of 96 replicas would move\n    group 1.c from data server 3 to 6\n",
            "1 placement groups have overrides; automatic balancing is off\nnothing is moved now: data server 2",
        ] {
            assert!(text.contains(part), "{part:?} is missing in:\n{text}");
        }
    }
}
