//! `zabfs top`: the busiest clients, operations and files.

mod screen;
mod view;

use crate::client_arguments::ClientArguments;
use crate::runtime::{self, Termination};
use crate::sampler::Sampler;
use anyhow::anyhow;
use clap::Args;
use protocol::monitor::Query;
use protocol::units;
use screen::Screen;
use std::io::IsTerminal as _;
use std::process::ExitCode;
use std::time::Duration;
use tokio::sync::watch;
use view::{Order, View};

/// How long a sample searches for a leader, on the screen and in a batch.
const SCREEN_TIMEOUT: Duration = Duration::from_secs(3);
const BATCH_TIMEOUT: Duration = Duration::from_secs(30);
/// How often the size of the terminal is checked.
const RESIZE_INTERVAL: Duration = Duration::from_millis(200);
const CONTROL_C: u8 = 3;

#[derive(Debug, Args)]
pub(crate) struct TopCommand {
    #[command(flatten)]
    client: ClientArguments,
    /// Seconds between two samples
    #[arg(long, short = 'd', default_value_t = 1, value_name = "SECONDS", value_parser = interval)]
    interval: u32,
    /// Print so many samples instead of filling the screen [default without a terminal: 1]
    #[arg(long, short = 'n', value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    count: Option<u32>,
    /// What ranks the rows; the keys b, n, r and w change it
    #[arg(long, value_enum, default_value_t = Order::Busy)]
    sort: Order,
    /// Print each sample as one line of JSON
    #[arg(long)]
    json: bool,
}

fn interval(text: &str) -> Result<u32, String> {
    match units::seconds(text).map_err(|error| error.to_string())? {
        0 => Err("the shortest interval is 1 s".to_owned()),
        seconds => Ok(seconds),
    }
}

impl TopCommand {
    /// Runs it.
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let has_terminal = std::io::stdin().is_terminal() && std::io::stdout().is_terminal();
        runtime::block_on_local(async {
            let mut query = Query::default();
            query.files = true;
            let sampler = Sampler::new(&self.client, query)?;
            if has_terminal && self.count.is_none() && !self.json {
                self.fill_screen(sampler).await?;
            } else {
                self.print(sampler).await?;
            }
            Ok(ExitCode::SUCCESS)
        })
    }

    async fn print(&self, mut sampler: Sampler) -> anyhow::Result<()> {
        for number in 0..self.count.unwrap_or(1) {
            if number > 0 {
                tokio::time::sleep(Duration::from_secs(self.interval.into())).await;
            }
            let mut view = take(&mut sampler, BATCH_TIMEOUT).await.map_err(|why| anyhow!(why))?;
            view.sort(self.sort);
            if self.json {
                println!("{}", serde_json::to_string(&view)?);
            } else {
                view.lines(None).iter().for_each(|line| println!("{}", line.text));
                println!();
            }
        }
        Ok(())
    }

    async fn fill_screen(&self, mut sampler: Sampler) -> anyhow::Result<()> {
        let (samples, mut latest) = watch::channel(Err("waiting for the metadata leader".to_owned()));
        let interval = Duration::from_secs(self.interval.into());
        tokio::task::spawn_local(async move {
            while samples.send(take(&mut sampler, SCREEN_TIMEOUT).await).is_ok() {
                tokio::time::sleep(interval).await;
            }
        });
        let (mut termination, mut order) = (Termination::catch(), self.sort);
        let (mut screen, mut keys) = Screen::enter()?;
        loop {
            let sample = latest.borrow_and_update().clone();
            screen.draw(|height| match sample {
                Ok(mut view) => {
                    view.sort(order);
                    view.lines(Some((height, order)))
                }
                Err(why) => view::failure(&why),
            })?;
            tokio::select! {
                () = termination.received() => return Ok(()),
                key = keys.recv() => match key.map(|key| key.to_ascii_lowercase()) {
                    None | Some(b'q' | CONTROL_C) => return Ok(()),
                    Some(key) => order = Order::of_key(key).unwrap_or(order),
                },
                _ = tokio::time::timeout(RESIZE_INTERVAL, latest.changed()) => {}
            }
        }
    }
}

async fn take(sampler: &mut Sampler, limit: Duration) -> Result<View, String> {
    let sample = sampler.sample(limit).await?;
    let view = View::new(&sample.status, &sample.overview?);
    Ok(view.with_hints(&sampler.monitor.write_through_suggestions(limit).await.unwrap_or_default()))
}
