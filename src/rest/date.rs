//! Formats timestamps with millisecond precision. HTTP's own date format only has whole seconds.

use std::time::{Duration, UNIX_EPOCH};

/// The end of the year 9999, the last one with four digits.
const TIMESTAMP_MS_MAX: u64 = 253_402_300_799_999;

/// Formats a Unix timestamp as RFC 3339 in UTC, such as `2026-11-29T00:46:21.123Z`.
pub(crate) fn rfc3339(ms: u64) -> String {
    let time = UNIX_EPOCH + Duration::from_millis(ms.min(TIMESTAMP_MS_MAX));
    humantime::format_rfc3339_millis(time).to_string()
}

/// Formats a Unix timestamp for the name of a backup, such as `20261129T004621123Z`.
pub(crate) fn for_file_name(ms: u64) -> String {
    rfc3339(ms).replace(['-', ':', '.'], "")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_have_milliseconds() {
        assert_eq!(rfc3339(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(rfc3339(951_782_400_000 + 1), "2000-02-29T00:00:00.001Z");
        assert_eq!(rfc3339(u64::MAX), "9999-12-31T23:59:59.999Z");
        assert_eq!(for_file_name(1), "19700101T000000001Z");
    }
}
