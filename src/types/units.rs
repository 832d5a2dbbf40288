//! Durations and sizes as people write them: `500ms`, `30s`, `5min`, `1 GiB`.

use std::time::Duration;

/// Milliseconds in each unit of time, greatest first. If a unit has two names, the first is
/// printed.
const TIME_UNITS: &[(&str, u64)] =
    &[("d", 86_400_000), ("h", 3_600_000), ("min", 60_000), ("m", 60_000), ("s", 1000), ("ms", 1)];

/// Bytes in each unit of size, greatest first. `K`, `M` and `G` alone are not accepted, because
/// they are ambiguous.
const SIZE_UNITS: &[(&str, u64)] = &[
    ("TiB", 1 << 40),
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
    ("TB", 1_000_000_000_000),
    ("GB", 1_000_000_000),
    ("MB", 1_000_000),
    ("kB", 1000),
    ("B", 1),
];

/// Parses integers with units in descending order, such as `500ms`, `30 s` or `1h30m`. Returns
/// `None` for anything else, including a bare number.
pub fn parse_duration(text: &str) -> Option<Duration> {
    let mut rest = text;
    let mut total_ms = 0u64;
    let mut previous_unit_ms = u64::MAX;

    loop {
        let (number, suffix) = split_number(rest)?;
        let unit = suffix.split(|c: char| !c.is_ascii_alphabetic()).next()?;
        let (_, unit_ms) =
            TIME_UNITS.iter().find(|(name, ms)| *name == unit && *ms < previous_unit_ms)?;
        total_ms = total_ms.checked_add(number.checked_mul(*unit_ms)?)?;

        rest = &suffix[unit.len()..];
        previous_unit_ms = *unit_ms;
        if rest.is_empty() {
            return Some(Duration::from_millis(total_ms));
        }
    }
}

/// Parses a number of bytes, or an integer with a unit, such as `1MiB` or `1 GiB`. Returns `None`
/// for anything else.
pub fn parse_bytes(text: &str) -> Option<u64> {
    let (number, unit) = split_number(text)?;
    if unit.is_empty() {
        return Some(number);
    }
    let (_, bytes) = SIZE_UNITS.iter().find(|(name, _)| name.eq_ignore_ascii_case(unit))?;
    number.checked_mul(*bytes)
}

/// Formats a duration in the largest unit that divides it evenly. The result round-trips through
/// [`parse_duration`] with millisecond precision.
pub fn format_duration(duration: Duration) -> String {
    let ms = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    format_in_exact_unit(ms, TIME_UNITS, "ms")
}

/// Formats a size in the largest binary unit that divides it evenly. The result round-trips through
/// [`parse_bytes`].
pub fn format_bytes(bytes: u64) -> String {
    format_in_exact_unit(bytes, &SIZE_UNITS[..4], "B")
}

/// Formats a rounded, human-readable size, such as `1.5 MiB`.
pub fn human_bytes(bytes: u64) -> String {
    match SIZE_UNITS[..4].iter().find(|(_, size)| bytes >= *size) {
        Some((unit, size)) => format!("{:.1} {unit}", bytes as f64 / *size as f64),
        None => format!("{bytes} B"),
    }
}

fn format_in_exact_unit(number: u64, units: &[(&str, u64)], smallest: &str) -> String {
    let exact = units.iter().find(|(_, size)| number >= *size && number.is_multiple_of(*size));
    match exact {
        Some((unit, size)) => format!("{}{unit}", number / size),
        None => format!("{number}{smallest}"),
    }
}

fn split_number(text: &str) -> Option<(u64, &str)> {
    let text = text.trim();
    let digits = text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let (number, unit) = text.split_at(digits);
    Some((number.parse().ok()?, unit.trim_start()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn durations_parse_with_their_units() {
        let ms = |text| parse_duration(text).map(|d| d.as_millis());
        assert_eq!(ms("500ms"), Some(500));
        assert_eq!(ms(" 30 s "), Some(30_000));
        assert_eq!(ms("5min"), ms("5m"));
        assert_eq!(ms("3h"), Some(10_800_000));
        assert_eq!([ms("1h30m"), ms("1h 30min")], [ms("90m"); 2]);
        assert_eq!(ms("1d1s1ms"), Some(86_401_001));

        for wrong in [
            "",
            "30",
            "s",
            "1.5s",
            "-1s",
            "30 seconds",
            "1h30",
            "30m1h",
            "1m1min",
            "99999999999999999999s",
            "9999999999999999d",
        ] {
            assert_eq!(ms(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn sizes_parse_with_their_units() {
        assert_eq!(parse_bytes("1 GiB"), Some(1 << 30));
        assert_eq!(parse_bytes("1mib"), Some(1 << 20));
        assert_eq!(parse_bytes("2MB"), Some(2_000_000));
        assert_eq!(parse_bytes("1048576"), Some(1 << 20));
        for wrong in ["", "1G", "MiB", "1.5MiB", "-1", "99999999TiB"] {
            assert_eq!(parse_bytes(wrong), None, "{wrong}");
        }

        assert_eq!(human_bytes(1_572_864), "1.5 MiB");
        assert_eq!(human_bytes(1023), "1023 B");
    }

    proptest! {
        #[test]
        fn durations_and_sizes_round_trip(n in 0u64..1 << 50) {
            let duration = Duration::from_millis(n);
            prop_assert_eq!(parse_duration(&format_duration(duration)), Some(duration));
            prop_assert_eq!(parse_bytes(&format_bytes(n)), Some(n));
        }
    }
}
