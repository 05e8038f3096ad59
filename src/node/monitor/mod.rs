//! The monitoring port of a node, which serves Prometheus metrics, health checks and a live page
//! over HTTP.
//!
//! Like the admin port, it runs on its own threads and queries the cores through their mailboxes,
//! so it responds even if a core hangs. Every request takes a new `sample` and makes a `report` of
//! it. For the metrics (`prometheus`) and the page (`overview`), `exchange` adds the reports of the
//! other nodes. The port is read-only, and has no authentication, so it quotes no data and no panics.

mod exchange;
pub(super) mod http;
mod last_copies;
mod overview;
mod prometheus;
mod report;
mod sample;

use std::net::TcpListener;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::{io, thread};

use coracle_health as health;
use coracle_health::{Observation, Report, Severity};
use coracle_io::acceptor::Acceptor;

pub(crate) use self::exchange::reporter;
use self::http::Response;
pub(super) use self::last_copies::wait_until_spare;
use self::overview::RecentSamples;
pub(crate) use self::overview::{Detail, measure};
pub(crate) use self::report::Vitals;
use self::sample::Sample;
use crate::limits::MONITOR_INTERVAL;
use crate::node::NodeHandle;
use crate::node::service::ServiceMetrics;

/// A running monitoring port. Dropping it stops its threads.
pub(crate) struct Monitor {
    _acceptor: Acceptor,
    _sampling: mpsc::Sender<()>,
}

/// The sources of metrics that only some nodes have.
pub(crate) struct Sources {
    pub(crate) dropped_lines: Box<dyn Fn() -> Option<u64> + Send + Sync>,
    pub(crate) service: Option<Arc<dyn Fn() -> ServiceMetrics + Send + Sync>>,
}

struct Pages {
    node: NodeHandle,
    sources: Sources,
    history: Mutex<RecentSamples>,
}

impl Monitor {
    pub(crate) fn start(
        listener: TcpListener,
        node: NodeHandle,
        sources: Sources,
    ) -> io::Result<Self> {
        tracing::info!(
            "node {}: metrics and live page at http://{}/",
            node.id(),
            listener.local_addr()?
        );
        let name = format!("monitor-{}", node.id());
        let pages = Arc::new(Pages { node, sources, history: Mutex::default() });
        let (sampled, (sampling, stop)) = (pages.clone(), mpsc::channel());
        thread::Builder::new().name(name.clone()).spawn(move || {
            while stop.recv_timeout(MONITOR_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let sample = Sample::take(&sampled.node, false);
                sampled.history().push(sample);
            }
        })?;
        let busy = Response::text(http::UNAVAILABLE, "too many connections\n").encode(true);
        let serve = move |stream| http::serve(stream, |path| pages.get(path));
        Ok(Self { _acceptor: Acceptor::start(name, listener, busy, serve)?, _sampling: sampling })
    }
}

impl Pages {
    fn history(&self) -> MutexGuard<'_, RecentSamples> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn get(&self, path: &str) -> Response {
        let sample = || Sample::take(&self.node, false);
        match path {
            "/" => Response::ok("text/html", include_str!("page.html")),
            "/page.css" => Response::ok("text/css", include_str!("page.css")),
            "/page.js" => Response::ok("text/javascript", include_str!("page.js")),
            "/overview.json" => {
                let sample = sample();
                let observation = redact(exchange::observe_cluster(&self.node, &sample));
                let look_up = |ids: &[u32]| overview::look_up(&self.node, ids);
                let mut overview =
                    overview::render(&self.node, &sample, &observation, Detail::Summary, &look_up);
                overview["history"] = self.history().to_json();
                Response::ok("application/json", overview.to_string())
            }
            "/metrics" => Response::ok(
                prometheus::TYPE,
                prometheus::node(&self.node, &sample(), &self.sources),
            ),
            "/metrics/shards" => {
                Response::ok(prometheus::TYPE, prometheus::shards(&Sample::take(&self.node, true)))
            }
            "/healthz" => check(&self.node, &sample(), Severity::Failed),
            "/readyz" => check(&self.node, &sample(), Severity::NotReady),
            _ => Response::text(
                "404 Not Found",
                "try /, /metrics, /metrics/shards, /healthz or /readyz\n",
            ),
        }
    }
}

fn redact(mut observation: Observation) -> Observation {
    observation.reports.values_mut().flatten().for_each(Report::redact);
    observation
}

/// Runs a health check that fails if this node has a problem of at least severity `least`, and lists
/// those problems.
fn check(node: &NodeHandle, sample: &Sample, least: Severity) -> Response {
    let examine = |observation| health::examine(&redact(observation), |_| health::NameMap::new());
    let mut assessment = examine(report::observe_locally(node, sample));
    // A node that is well does not wait for the others. Otherwise they may know better: only they
    // can tell that a replica without a leader is not part of its shard.
    if assessment.health.problems_of(node.id().0, least).next().is_some()
        && least == Severity::NotReady
        && sample.cores().count() == node.cores().len()
    {
        assessment = examine(exchange::observe_cluster(node, sample));
    }
    let failures = assessment.failures_of(node.id().0, least);
    let lines: String = failures.map(|problem| format!("{}\n", problem.text)).collect();
    if lines.is_empty() {
        Response::ok("text/plain", "ok\n")
    } else {
        Response::text(http::UNAVAILABLE, lines)
    }
}
