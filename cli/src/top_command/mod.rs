//! `zabfs top`: the busiest clients, operations and files.

mod screen;
mod view;

use crate::client_arguments::ClientArguments;
use crate::runtime::{self, Termination};
use crate::sampler::{Feed, REQUEST_TIMEOUT, Sample, Sampler, uptime};
use anyhow::anyhow;
use clap::Args;
use protocol::monitor::{Query, REPORT_INTERVAL};
use protocol::units;
use screen::Screen;
use std::io::IsTerminal as _;
use std::process::ExitCode;
use std::rc::Rc;
use std::time::Duration;
use view::{Order, View};

/// How long a sample in a batch waits for a leader.
const BATCH_TIMEOUT: Duration = Duration::from_secs(30);
/// How often the latest sample, its age and the size of the terminal are checked.
const REDRAW_INTERVAL: Duration = Duration::from_millis(200);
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
            let query = Query { files: true, ..Query::default() };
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
            let mut view = await_view(&mut sampler).await.map_err(|why| anyhow!(why))?;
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
        let feed = Rc::new(Feed::new(Duration::from_secs(self.interval.into())));
        let followed = feed.clone();
        tokio::task::spawn_local(async move {
            let take = async |_| {
                let sample = sampler.poll().await?;
                view_of(&sample, &mut sampler).await
            };
            followed.follow(take).await;
        });
        let (mut termination, mut order) = (Termination::catch(), self.sort);
        let (mut screen, mut keys) = Screen::enter()?;
        loop {
            let sample = match feed.latest(uptime()) {
                None => Err("waiting for the metadata leader".to_owned()),
                Some(last) if last.is_outdated() => {
                    Err(format!("unknown: the last sample is {} s old", last.age.as_secs()))
                }
                Some(last) => last.value,
            };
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
                () = tokio::time::sleep(REDRAW_INTERVAL) => {}
            }
        }
    }
}

/// Waits for a leader that has the reports of the mounts.
async fn await_view(sampler: &mut Sampler) -> Result<View, String> {
    let deadline = uptime() + BATCH_TIMEOUT;
    loop {
        let sample = sampler.sample(BATCH_TIMEOUT).await?;
        if sample.overview.is_err() || sample.activity().is_ok() || uptime() >= deadline {
            return view_of(&sample, sampler).await;
        }
        tokio::time::sleep(REPORT_INTERVAL).await;
    }
}

async fn view_of(sample: &Sample, sampler: &mut Sampler) -> Result<View, String> {
    let view = View::new(&sample.status, sample.activity()?, sample.unreported().len());
    Ok(view.with_hints(&sampler.monitor.write_through_suggestions(REQUEST_TIMEOUT).await.unwrap_or_default()))
}
