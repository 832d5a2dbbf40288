//! Formats timestamps with millisecond precision. HTTP's own date format only has whole seconds.

use time::UtcDateTime;

/// The end of the year 9999, the last one with four digits.
const TIMESTAMP_MS_MAX: u64 = 253_402_300_799_999;

/// Formats a Unix timestamp as RFC 3339 in UTC, such as `2026-11-29T00:46:21.123Z`.
pub(in crate::http) fn rfc3339(ms: u64) -> String {
    let seconds = (ms.min(TIMESTAMP_MS_MAX) / 1000) as i64;
    let datetime = UtcDateTime::from_unix_timestamp(seconds).unwrap_or(UtcDateTime::MAX);
    let (hour, minute, second) = datetime.as_hms();
    format!(
        "{}T{hour:02}:{minute:02}:{second:02}.{:03}Z",
        datetime.date(),
        ms.min(TIMESTAMP_MS_MAX) % 1000
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_have_milliseconds() {
        assert_eq!(rfc3339(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(rfc3339(951_782_400_000 + 1), "2000-02-29T00:00:00.001Z");
        assert_eq!(rfc3339(u64::MAX), "9999-12-31T23:59:59.999Z");
    }
}
