//! Wall-clock time, in milliseconds since the Unix epoch.

use std::time::SystemTime;

use time::UtcDateTime;

/// Returns the current time.
pub(super) fn unix_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}

/// Formats a timestamp as a UTC date and time.
pub(super) fn utc(unix_ms: u64) -> String {
    let Ok(time) = UtcDateTime::from_unix_timestamp((unix_ms / 1000).cast_signed()) else {
        // A machine may set a timer for any time.
        return format!("after {}", UtcDateTime::MAX.date());
    };
    let (hour, minute, second) = time.as_hms();
    format!("{} {hour:02}:{minute:02}:{second:02}", time.date())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_those_of_the_calendar() {
        for (unix_s, text) in [
            (0, "1970-01-01 00:00:00"),
            (951_782_399, "2000-02-28 23:59:59"),
            (951_782_400, "2000-02-29 00:00:00"),
            (951_868_800, "2000-03-01 00:00:00"),
            (4_102_444_800, "2100-01-01 00:00:00"),
            (4_107_542_400, "2100-03-01 00:00:00"),
        ] {
            assert_eq!(utc(unix_s * 1000 + 999), text);
        }
        assert_eq!(utc(u64::MAX), "after 9999-12-31");
    }
}
