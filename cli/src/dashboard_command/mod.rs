//! `zabfs dashboard`: a read-only web page. It samples the cluster every second, however many browsers watch.

mod coverage;
mod fleet;
mod history;
mod placement;
mod state;

use crate::client_arguments::ClientArguments;
use crate::http::{self, PLAIN_TEXT, Request, Response};
use crate::runtime::{self, Termination};
use crate::sampler::{Feed, Sampler, map_query, term, uptime};
use clap::Args;
use fleet::Fleet;
use hyper::StatusCode;
use protocol::meta::ClusterStatus;
use state::Cluster;
use std::net::{IpAddr, SocketAddr};
use std::process::ExitCode;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::watch;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
const FLEET_INTERVAL: Duration = Duration::from_secs(3);

const SCRIPT: &str = "text/javascript; charset=utf-8";
/// Path, type and contents of the page's files.
const FILES: [(&str, &str, &str); 11] = [
    ("/", "text/html; charset=utf-8", include_str!("page/index.html")),
    ("/style.css", "text/css; charset=utf-8", include_str!("page/style.css")),
    ("/icon.svg", "image/svg+xml", include_str!("page/icon.svg")),
    ("/main.js", SCRIPT, include_str!("page/main.js")),
    ("/state.js", SCRIPT, include_str!("page/state.js")),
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
            let parts =
                Rc::new(Parts { cluster: Feed::new(SAMPLE_INTERVAL), fleet: Feed::new(FLEET_INTERVAL) });
            let shown = parts.clone();
            let handler = async move |request| answer(&request, is_private, &shown);
            tokio::select! {
                served = http::serve(listener, handler) => served?,
                () = parts.follow(sampler) => {}
                () = termination.received() => {}
            }
            Ok(ExitCode::SUCCESS)
        })
    }
}

/// The parts of `state.json`, as JSON. A slow request for one does not delay the other.
struct Parts {
    cluster: Feed<Rc<str>>,
    fleet: Feed<Rc<str>>,
}

impl Parts {
    /// Keeps them current, and never returns.
    async fn follow(&self, sampler: Sampler) {
        let (endpoint, mut cluster) = (sampler.endpoint.clone(), Cluster::new(sampler));
        // The first status of the present leader.
        let (leaders, mut leader) = watch::channel(None::<ClusterStatus>);
        let follow_cluster = self.cluster.follow(async |sent| {
            let (part, status) = cluster.read(sent).await;
            if status.as_ref().map(term) != leaders.borrow().as_ref().map(term) {
                self.fleet.clear();
                leaders.send_replace(status);
            }
            part
        });
        let follow_fleet = async {
            loop {
                let status = leader.borrow_and_update().clone();
                let follow = async {
                    if let Some(mut fleet) = status.and_then(|status| Fleet::new(&endpoint, status)) {
                        self.fleet.follow(async |_| fleet.read().await).await;
                    }
                    std::future::pending::<()>().await;
                };
                tokio::select! {
                    biased;
                    _ = leader.changed() => {}
                    () = follow => {}
                }
            }
        };
        tokio::join!(follow_cluster, follow_fleet);
    }

    fn document(&self) -> String {
        let now = uptime();
        state::document(self.cluster.latest(now), self.fleet.latest(now))
    }
}

fn answer(request: &Request, is_private: bool, parts: &Parts) -> Response {
    let host = request.headers().get(hyper::header::HOST).map(|host| host.to_str().unwrap_or_default());
    if is_private && !host.is_none_or(is_unspoofable) {
        let why = "on loopback, the dashboard answers only to 'localhost' and IP addresses\n";
        return http::respond(StatusCode::FORBIDDEN, PLAIN_TEXT, why);
    }
    let path = request.uri().path();
    match FILES.iter().find(|(name, ..)| *name == path) {
        Some((_, content_type, contents)) => http::respond(StatusCode::OK, content_type, *contents),
        None if path == "/state.json" => http::respond(StatusCode::OK, "application/json", parts.document()),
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
