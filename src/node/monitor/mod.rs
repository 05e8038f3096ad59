//! The monitoring port of a node, which serves Prometheus metrics, health checks and a live page
//! over HTTP.
//!
//! Like the admin port, it runs on its own threads and queries the cores through their mailboxes,
//! so it responds even if a core hangs. Every request takes a new `sample`, which `health`
//! evaluates and `prometheus` and `overview` render. The port is read-only.

mod health;
mod http;
mod overview;
mod prometheus;
mod sample;

use std::io;
use std::net::TcpListener;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;

use self::health::Severity;
use self::http::Response;
use self::overview::History;
pub(crate) use self::overview::measure;
use self::sample::Sample;
use crate::io::acceptor::Acceptor;
use crate::limits::MONITOR_INTERVAL;
use crate::node::NodeHandle;

/// A running monitoring port. Dropping it stops its threads.
pub(crate) struct Monitor {
    _acceptor: Acceptor,
    _sampling: mpsc::Sender<()>,
}

struct Pages {
    node: NodeHandle,
    dropped_lines: Box<dyn Fn() -> Option<u64> + Send + Sync>,
    history: Mutex<History>,
}

impl Monitor {
    pub(crate) fn start(
        listener: TcpListener,
        node: NodeHandle,
        dropped_lines: impl Fn() -> Option<u64> + Send + Sync + 'static,
    ) -> io::Result<Self> {
        tracing::info!(
            "node {}: metrics and live page at http://{}/",
            node.id(),
            listener.local_addr()?
        );
        let name = format!("monitor-{}", node.id());
        let pages = Arc::new(Pages {
            node,
            dropped_lines: Box::new(dropped_lines),
            history: Mutex::default(),
        });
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
    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn get(&self, path: &str) -> Response {
        let sample = || Sample::take(&self.node, false);
        match path {
            "/" => Response::ok("text/html", include_str!("page.html")),
            "/page.css" => Response::ok("text/css", include_str!("page.css")),
            "/page.js" => Response::ok("text/javascript", include_str!("page.js")),
            "/overview.json" => Response::ok(
                "application/json",
                overview::render(&self.node, &sample(), &self.history()).to_string(),
            ),
            "/metrics" => {
                let dropped = (self.dropped_lines)();
                Response::ok(prometheus::TYPE, prometheus::node(&self.node, &sample(), dropped))
            }
            "/metrics/shards" => {
                Response::ok(prometheus::TYPE, prometheus::shards(&Sample::take(&self.node, true)))
            }
            "/healthz" => check(&sample(), Severity::Failed),
            "/readyz" => check(&sample(), Severity::NotReady),
            _ => Response::text(
                "404 Not Found",
                "try /, /metrics, /metrics/shards, /healthz or /readyz\n",
            ),
        }
    }
}

/// Runs a health check that fails if any problem has at least severity `least`, and lists those
/// problems.
fn check(sample: &Sample, least: Severity) -> Response {
    let problems = health::problems(sample).into_iter().filter(|problem| problem.severity >= least);
    let lines: String = problems.map(|problem| problem.text + "\n").collect();
    if lines.is_empty() {
        Response::ok("text/plain", "ok\n")
    } else {
        Response::text(http::UNAVAILABLE, lines)
    }
}
