//! Parses `Range` and `If-Range` (RFC 9110, sections 14 and 13.1.5).

use std::ops::Range;

use axum::http::header::{IF_RANGE, RANGE};
use axum::http::{HeaderMap, HeaderValue};

use crate::http::problem::{Code, Problem};

/// Maximum number of ranges in a `Range` header. A request with more is rejected. A request with
/// several ranges within this limit receives the whole value, as the RFC allows.
const RANGES_MAX: usize = 100;

/// Returns the requested part of a value with this ETag and length, or `None` for all of it.
///
/// # Errors
/// Fails with `bad-range` if the range cannot be satisfied.
pub(in crate::http) fn requested_range(
    headers: &HeaderMap,
    etag: &HeaderValue,
    length: usize,
) -> Result<Option<Range<usize>>, Problem> {
    let text = headers.get(RANGE).and_then(|range| range.to_str().ok()?.split_once('='));
    let Some((_, list)) = text.filter(|(unit, _)| unit.eq_ignore_ascii_case("bytes")) else {
        return Ok(None);
    };
    // A date in `If-Range` never matches, because a key can change several times within a second.
    if headers.get(IF_RANGE).is_some_and(|validator| validator != etag) {
        return Ok(None);
    }

    let bad_range = |detail: String| Err(Problem::new(Code::BadRange, detail));
    let ranges: Vec<&str> = list.split(',').map(str::trim).filter(|r| !r.is_empty()).collect();
    let part = match ranges[..] {
        [] => None,
        [range] => parse_range(range, length),
        _ if ranges.len() <= RANGES_MAX => return Ok(None),
        _ => {
            return bad_range(format!(
                "the request has more than {RANGES_MAX} ranges; request a single range"
            ));
        }
    };

    match part {
        None => {
            bad_range("invalid range; use the form bytes=0-99, bytes=100- or bytes=-100".into())
        }
        // The client asked for the last bytes of an empty value. Content-Range cannot describe an
        // empty range, so ignore the `Range` header.
        Some(_) if length == 0 && list.trim().starts_with('-') => Ok(None),
        Some(part) if part.is_empty() => {
            bad_range(format!("the range is not satisfiable; the value is {length} bytes long"))
        }
        part => Ok(part),
    }
}

/// Parses a range such as `0-99`, and clamps its end to `length`.
fn parse_range(range: &str, length: usize) -> Option<Range<usize>> {
    match range.split_once('-')? {
        ("", count) => Some(length.saturating_sub(parse_offset(count)?)..length),
        (first, "") => Some(parse_offset(first)?..length),
        (first, last) => {
            Some(parse_offset(first)?..parse_offset(last)?.saturating_add(1).min(length))
        }
    }
}

/// Parses a byte offset. It saturates on overflow, as such an offset is past the end of any value.
fn parse_offset(digits: &str) -> Option<usize> {
    let is_number = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
    is_number.then(|| digits.parse().unwrap_or(usize::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_is_cut_to_the_value_or_rejected() {
        let part = |range: &str, length| {
            let headers = HeaderMap::from_iter([(RANGE, range.parse().unwrap())]);
            requested_range(&headers, &HeaderValue::from_static("\"v\""), length).map_err(drop)
        };
        let huge = "9".repeat(30);

        for (range, expected) in
            [("0-0", 0..1), ("2-99", 2..10), ("9-", 9..10), ("-3", 7..10), ("-99", 0..10)]
        {
            assert_eq!(part(&format!("Bytes={range}"), 10), Ok(Some(expected)), "{range}");
        }
        assert_eq!(part(&format!("bytes=1-{huge}"), 10), Ok(Some(1..10)));

        let many = "0-0,".repeat(RANGES_MAX + 1);
        for range in ["10-", "5-4", "-0", "", "-", "1", "a-", "+1-2", &format!("{huge}-"), &many] {
            assert_eq!(part(&format!("bytes={range}"), 10), Err(()), "{range}");
        }

        for (range, length) in [("lines=0-1", 10), ("bytes=0-1,4-5", 10), ("bytes=-1", 0)] {
            assert_eq!(part(range, length), Ok(None), "{range}");
        }
    }
}
