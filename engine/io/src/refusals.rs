//! Limits the warnings about refused connections and requests, which a misconfigured client repeats endlessly.

use std::fmt::Display;
use std::net::SocketAddr;
use std::time::Instant;

use crate::limits::{TLS_REPORT_INTERVAL, TLS_REPORTS_MAX};

/// The reasons for refusals that one port has recently warned about.
#[derive(Default)]
pub struct Refusals(Vec<(String, Instant)>);

impl Refusals {
    /// Logs a refusal on the port `at`: as a warning if the reason is new, otherwise for debugging.
    pub fn report(&mut self, what: &str, from: &str, at: SocketAddr, reason: impl Display) {
        if self.is_new(reason.to_string(), Instant::now()) {
            coracle_wal::log_warn!(from, %at, "refused {what}: {reason}");
        } else {
            tracing::debug!(from, %at, "refused {what}: {reason}");
        }
    }

    /// Logs a denied request of the application with the certificate `name`, in the same way.
    pub fn report_request(&mut self, name: &str, reason: &str) {
        let line = format!("denied a request with the certificate {name:?}: {reason}");
        if self.is_new(line.clone(), Instant::now()) {
            coracle_wal::log_warn!("{line}");
        } else {
            tracing::debug!("{line}");
        }
    }

    fn is_new(&mut self, reason: String, now: Instant) -> bool {
        self.0.retain(|(_, reported)| now - *reported < TLS_REPORT_INTERVAL);
        let is_new =
            self.0.len() < TLS_REPORTS_MAX && self.0.iter().all(|(known, _)| *known != reason);
        if is_new {
            self.0.push((reason, now));
        }
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_reason_is_reported_once_per_interval_up_to_the_limit() {
        let (mut refusals, start) = (Refusals::default(), Instant::now());
        let mut count = |reasons: usize, now| {
            (0..reasons).filter(|reason| refusals.is_new(reason.to_string(), now)).count()
        };
        assert_eq!(count(2, start), 2);
        assert_eq!(count(2, start + TLS_REPORT_INTERVAL / 2), 0);
        assert_eq!(count(100, start + TLS_REPORT_INTERVAL), TLS_REPORTS_MAX);
    }
}
