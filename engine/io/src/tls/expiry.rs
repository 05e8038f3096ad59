//! Warns of certificates that are about to expire.

use std::path::PathBuf;

use coracle_base::limits::CERTIFICATE_WARNING;

use super::validity::date;

const DAY_S: i64 = 24 * 60 * 60;

/// The time at which the certificates in use from one file expire.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expiry {
    /// `"node"`, `"ca"`, `"client_ca"` or `"app_ca"`.
    pub role: &'static str,
    pub file: PathBuf,
    /// The last second of validity.
    pub unix_s: u64,
}

impl Expiry {
    /// Returns the number of whole days left, which is negative after the expiry, or `None` if it
    /// is too early for a warning.
    fn days_left(&self, now: u64) -> Option<i64> {
        let left = self.unix_s.checked_signed_diff(now)?;
        (left < CERTIFICATE_WARNING.as_secs().cast_signed()).then(|| left.div_euclid(DAY_S))
    }
}

/// The warnings that have been given, each with the number of days that were left.
#[derive(Default)]
pub(super) struct Reminders(Vec<(Expiry, i64)>);

impl Reminders {
    /// Returns the warnings that are due: one per file whenever the number of days left changes.
    pub(super) fn due(&mut self, expiries: &[Expiry], now: u64) -> Vec<String> {
        let near = expiries.iter().filter_map(|one| Some((one.clone(), one.days_left(now)?)));
        let given = std::mem::replace(&mut self.0, near.collect());
        let warning = |(expiry, days): &(Expiry, i64)| {
            let (file, date) = (expiry.file.display(), date(expiry.unix_s));
            let when = match days {
                ..0 => "has expired".to_owned(),
                0 => "expires within a day".to_owned(),
                _ => format!("expires within {} days", days + 1),
            };
            format!("{file}: the certificate {when} (at {date}); replace it")
        };
        self.0.iter().filter(|near| !given.contains(near)).map(warning).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_comes_daily_and_at_the_expiry() {
        let (end, day) = (1_000_000_000, DAY_S.cast_unsigned());
        let expiries = [Expiry { role: "node", file: "node.crt".into(), unix_s: end }];
        let mut reminders = Reminders::default();
        for (now, when) in [
            (end - 30 * day, None),
            (end - 30 * day + 1, Some("expires within 30 days")),
            (end - 29 * day, None),
            (end - 29 * day + 1, Some("expires within 29 days")),
            (end - 1, Some("expires within a day")),
            (end, None),
            (end + 1, Some("has expired")),
            (end + day, None),
            (end + day + 1, Some("has expired")),
        ] {
            let expected = when.map(|when| {
                format!("node.crt: the certificate {when} (at 2001-09-09T01:46:40Z); replace it")
            });
            assert_eq!(reminders.due(&expiries, now), Vec::from_iter(expected), "{now}");
        }
    }
}
