//! `zabfs dashboard`: a read-only web page. It samples the cluster every second, however many browsers watch.

mod fleet;
mod history;
mod placement;
mod state;

use crate::client_arguments::ClientArguments;
use crate::http::{self, PLAIN_TEXT, Request, Response};
use crate::runtime::{self, Termination};
use crate::sampler::{Sampler, map_query};
use clap::Args;
use history::History;
use hyper::StatusCode;
use std::cell::RefCell;
use std::net::{IpAddr, SocketAddr};
use std::process::ExitCode;
use std::rc::Rc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tokio::time::MissedTickBehavior;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a sample searches for a leader before it shows that there is none.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(3);

const FLEET_INTERVAL: Duration = Duration::from_secs(3);

const SCRIPT: &str = "text/javascript; charset=utf-8";
/// Path, type and contents of the page's files.
const FILES: [(&str, &str, &str); 10] = [
    ("/", "text/html; charset=utf-8", include_str!("page/index.html")),
    ("/style.css", "text/css; charset=utf-8", include_str!("page/style.css")),
    ("/icon.svg", "image/svg+xml", include_str!("page/icon.svg")),
    ("/main.js", SCRIPT, include_str!("page/main.js")),
    ("/panels.js", SCRIPT, include_str!("page/panels.js")),
    ("/fleet.js", SCRIPT, include_str!("page/fleet.js")),
    ("/cold.js", SCRIPT, include_str!("page/cold.js")),
    ("/groups.js", SCRIPT, include_str!("page/groups.js")),
    ("/plot.js", SCRIPT, include_str!("page/plot.js")),
    ("/text.js", SCRIPT, include_str!("page/text.js")),
];

#[derive(Debug, Args)]
pub(crate) struct DashboardCommand {
    #[command(flatten)]
    client: ClientArguments,
    /// Where to serve plain HTTP, without a login: PORT (on 127.0.0.1), :PORT (on all addresses) or HOST:PORT
    #[arg(long, value_name = "ADDRESS", default_value = "7080", value_parser = http::listen_address)]
    listen: SocketAddr,
}

impl DashboardCommand {
    /// Runs it.
    pub(crate) fn run(self) -> anyhow::Result<ExitCode> {
        let listener = http::bind(self.listen, "the dashboard")?;
        let address = listener.local_addr()?;
        let is_private = address.ip().is_loopback();
        runtime::block_on_local(async {
            let mut termination = Termination::catch();
            let mut query = map_query();
            query.locks = true;
            let sampler = Sampler::new(&self.client, query)?;
            if !is_private {
                tracing::warn!(
                    "anyone who reaches {address} sees the cluster's hosts, sessions and locked files"
                );
            }
            println!("The dashboard is at http://{address}/. Ctrl-C ends it.");
            let state = Rc::new(RefCell::new("null".to_owned()));
            let shown = state.clone();
            let handler = async move |request| answer(&request, is_private, &shown.borrow());
            tokio::select! {
                served = http::serve(listener, handler) => served?,
                () = follow(sampler, &state) => {}
                () = termination.received() => {}
            }
            Ok(ExitCode::SUCCESS)
        })
    }
}

/// Keeps `state` current, as JSON.
async fn follow(mut sampler: Sampler, state: &RefCell<String>) {
    let (mut history, mut ticks) = (History::default(), tokio::time::interval(SAMPLE_INTERVAL));
    let (mut fleet, mut fleet_read) = (serde_json::Value::Null, None::<Instant>);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let sample = sampler.sample(SAMPLE_TIMEOUT).await;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        if let Some(overview) = sample.as_ref().ok().and_then(|sample| sample.overview.as_ref().ok()) {
            history.push(now, &overview.operations);
        }
        let mut shown = state::build(now, &sample, &sampler.map, &history);
        if sample.as_ref().is_ok_and(|sample| sample.overview.is_ok()) {
            let zookeeper = sampler.monitor.zookeeper(SAMPLE_TIMEOUT).await.ok().flatten();
            shown["zookeeper"] = zookeeper.as_ref().map(state::zookeeper).into();
            let snapshots = sampler.monitor.snapshots(SAMPLE_TIMEOUT).await.ok();
            shown["snapshots"] = snapshots.as_ref().map(state::snapshots).into();
            let cold = sampler.monitor.cold_status(SAMPLE_TIMEOUT).await.ok();
            shown["cold"] = cold.as_ref().map(state::cold).into();
        }
        if let Ok(sample) = &sample {
            // These cost the leader more, and change less often.
            if fleet_read.is_none_or(|at| at.elapsed() >= FLEET_INTERVAL) && sample.overview.is_ok() {
                (fleet, fleet_read) =
                    (fleet::read(&sampler.client, &sample.status).await, Some(Instant::now()));
                let versions = sampler.monitor.versions(SAMPLE_TIMEOUT).await.ok();
                fleet["versions"] = versions.as_ref().map(crate::upgrade_command::summarize).into();
            }
            shown["fleet"] = fleet.clone();
        }
        state.replace(shown.to_string());
    }
}

fn answer(request: &Request, is_private: bool, state: &str) -> Response {
    let host = request.headers().get(hyper::header::HOST).map(|host| host.to_str().unwrap_or_default());
    if is_private && !host.is_none_or(is_unspoofable) {
        let why = "on loopback, the dashboard answers only to 'localhost' and IP addresses\n";
        return http::respond(StatusCode::FORBIDDEN, PLAIN_TEXT, why);
    }
    let path = request.uri().path();
    match FILES.iter().find(|(name, ..)| *name == path) {
        Some((_, content_type, contents)) => http::respond(StatusCode::OK, content_type, *contents),
        None if path == "/state.json" => http::respond(StatusCode::OK, "application/json", state),
        None => http::respond(StatusCode::NOT_FOUND, PLAIN_TEXT, "the dashboard is at /\n"),
    }
}

/// Whether a `Host` header cannot come from a foreign page whose name was rebound to a loopback address.
fn is_unspoofable(host: &str) -> bool {
    let name = host.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')).map_or(host, |(name, _)| name);
    name.eq_ignore_ascii_case("localhost") || name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_localhost_and_addresses_are_unspoofable() {
        assert!(
            ["localhost", "LOCALHOST:80", "127.0.0.1:7080", "[::1]", "[::1]:7080"]
                .into_iter()
                .all(is_unspoofable)
        );
        assert!(
            !["", "example.com", "localhost.example.com:80", "127.0.0.1.example"]
                .into_iter()
                .any(is_unspoofable)
        );
    }
}
