//! Parses preconditions (RFC 9110, section 13) and `Idempotency-Key` from headers.
//!
//! For writes, the key's register evaluates a [`Condition`]. For reads,
//! [`ReadConditions::evaluate`] does. An invalid condition is rejected and never ignored, because
//! ignoring it could lose another client's write. The RFC requires two exceptions: an invalid date
//! has no effect, and `If-Modified-Since` applies only to reads.
//!
//! Conditions matter only if the response would be a success without them (section 13.2.1). A read
//! of a missing value is therefore 404, whatever its conditions. A write would succeed, so its
//! conditions are evaluated against "no value".

use std::time::UNIX_EPOCH;

use a3_node::kv::request::{Edit, NewContent, ReadResult, Ttl};
use a3_types::limits::IDEMPOTENCY_KEY_BYTES_MAX;
use a3_types::{Addition, Condition, EntityTags, Hlc, IdempotencyId, Record, Update};
use axum::http::header::{IF_MATCH, IF_MODIFIED_SINCE, IF_NONE_MATCH, IF_UNMODIFIED_SINCE};
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method};
use utoipa::IntoParams;
use utoipa::openapi::ObjectBuilder;
use utoipa::openapi::path::{Parameter, ParameterIn};

use super::etag::{parse_tags, tags_schema};
use super::parameter::{describe_parameter, pattern_schema, string_schema};
use crate::http::problem::{Code, Problem};

static IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
static PREFER: HeaderName = HeaderName::from_static("prefer");

/// Implements `IntoParams` for a type, so that the OpenAPI document lists the request headers from
/// which the type is parsed.
macro_rules! headers {
    ($Conditions:ty { $($name:literal: $schema:expr, $help:expr;)* }) => {
        impl IntoParams for $Conditions {
            fn into_params(_: impl Fn() -> Option<ParameterIn>) -> Vec<Parameter> {
                vec![$(describe_parameter(ParameterIn::Header, $name, false, $schema, $help)),*]
            }
        }
    };
}

/// The conditions of a write, and its idempotency key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::http) struct WriteConditions<'a> {
    pub(in crate::http) condition: Condition,
    key: Option<&'a [u8]>,
}

/// Returns the OpenAPI schema of an idempotency key.
pub(in crate::http) fn idempotency_schema() -> ObjectBuilder {
    pattern_schema("^[!-~]{1,255}$")
}

const IF_UNMODIFIED_SINCE_HELP: &str = "Returns 412 if the value has been written since this \
    HTTP date. Dates have one-second resolution, so ETags are more precise. Ignored if If-Match \
    is present or the date is invalid.";

headers! {
    WriteConditions<'_> {
        "If-Match": tags_schema(),
            "Applies the write only if the current value matches one of these ETags, and returns \
             412 otherwise. `*` matches any value. Weak ETags (`W/`) are treated as strong.";
        "If-None-Match": tags_schema(),
            "Applies the write only if the current value matches none of these ETags, and returns \
             412 otherwise. Use `*` to create a key only if it does not exist. A PATCH that sets \
             only `ttl` always fails with `*`.";
        "If-Unmodified-Since": string_schema(), IF_UNMODIFIED_SINCE_HELP;
        "Idempotency-Key": idempotency_schema(),
            "A unique ID that makes this request safe to retry on any node. The write is applied \
             only once, and retries return the original result, which is kept for ten minutes. \
             Reusing the ID for a different request returns 422.";
        "Prefer": string_schema(),
            "With `return=representation`, a 412 response contains the current value instead of \
             problem details and includes the `Preference-Applied` header. A 412 that is replayed \
             for an Idempotency-Key always contains problem details.";
    }
}

impl<'a> WriteConditions<'a> {
    /// Parses a write's conditional headers. Fails with `bad-request` if any is malformed.
    pub(in crate::http) fn from_headers(headers: &'a HeaderMap) -> Result<Self, Problem> {
        // As an ETag, the quoted star would match nothing, and so let a create overwrite the key.
        let is_quoted_star = |line: &HeaderValue| line.as_bytes().trim_ascii() == b"\"*\"";
        let mut if_none_match = parse_tags(headers, &IF_NONE_MATCH)?;
        if headers.get_all(IF_NONE_MATCH).iter().any(is_quoted_star) {
            if_none_match = Some(EntityTags::Any);
        }

        let condition = Condition { if_none_match, ..parse_match_condition(headers)? };
        Ok(Self { condition, key: idempotency_key(headers)? })
    }

    /// Whether the request has neither a condition nor an idempotency key.
    pub(in crate::http) fn is_empty(&self) -> bool {
        self.key.is_none() && self.condition.is_empty()
    }

    /// Returns the ID by which retries of this request are recognized, or `None` if it has no
    /// `Idempotency-Key`. The ID includes a fingerprint of everything that affects what the request
    /// does. The timeout is left out, so a retry with a longer timeout still counts as the same
    /// request.
    pub(in crate::http) fn idempotency_id(
        &self,
        method: &Method,
        edit: &Edit,
    ) -> Option<IdempotencyId> {
        let key = self.key?;

        let Condition { if_match, if_none_match, if_unmodified_since, .. } = &self.condition;
        let if_match = tags_text(if_match.as_ref());
        let if_none_match = tags_text(if_none_match.as_ref());
        let since = if_unmodified_since.map_or_else(String::new, |seconds| seconds.to_string());

        let numbers;
        let (kind, content_type, body, ttl) = match edit {
            Edit::Write(NewContent::Value { bytes, content_type, ttl }) => {
                (method.as_str(), content_type, &bytes[..], *ttl)
            }
            Edit::Write(NewContent::Tombstone) => (method.as_str(), &None, &[][..], None),
            Edit::Touch { ttl } => (method.as_str(), &None, &[][..], *ttl),
            Edit::Update { update, ttl } => match update {
                Update::Replace { bytes, content_type } => ("keep", content_type, &bytes[..], *ttl),
                Update::Merge { patch, .. } => ("merge", &None, &patch.bytes()[..], *ttl),
                Update::Add(Addition { amount, min, max }) => {
                    numbers = [amount, min, max].map(|number| number.to_le_bytes());
                    ("add", &None, numbers.as_flattened(), *ttl)
                }
            },
        };
        let content_type = content_type.as_ref().map_or("", |c| c.as_str());
        let ttl = ttl.map(Ttl::ms).unwrap_or_default().to_le_bytes();

        let fingerprint_parts: [&[u8]; 7] = [
            kind.as_bytes(),
            if_match.as_bytes(),
            if_none_match.as_bytes(),
            since.as_bytes(),
            content_type.as_bytes(),
            body,
            &ttl,
        ];
        Some(IdempotencyId::from_request(key, &fingerprint_parts))
    }
}

/// Parses `If-Match` or, in its absence, `If-Unmodified-Since`. Both reads and writes evaluate this
/// condition first.
fn parse_match_condition(headers: &HeaderMap) -> Result<Condition, Problem> {
    let if_match = parse_tags(headers, &IF_MATCH)?;
    let if_unmodified_since =
        if if_match.is_none() { parse_date_header(headers, &IF_UNMODIFIED_SINCE) } else { None };
    Ok(Condition { if_match, if_unmodified_since, ..Condition::default() })
}

/// Parses a header as a single HTTP date, in seconds since 1970. The RFC requires anything else to
/// be ignored.
fn parse_date_header(headers: &HeaderMap, name: &HeaderName) -> Option<u64> {
    let mut lines = headers.get_all(name).iter();
    let line = lines.next()?;
    if lines.next().is_some() {
        return None;
    }

    let time = httpdate::parse_http_date(line.to_str().ok()?).ok()?;
    time.duration_since(UNIX_EPOCH).ok().map(|since| since.as_secs())
}

fn idempotency_key(headers: &HeaderMap) -> Result<Option<&[u8]>, Problem> {
    let mut lines = headers.get_all(&IDEMPOTENCY_KEY).iter().map(HeaderValue::as_bytes);
    let Some(key) = lines.next() else { return Ok(None) };
    if lines.next().is_some() {
        return Err(Problem::new(
            Code::BadRequest,
            "the Idempotency-Key header appears more than once",
        ));
    }

    if !(1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&key.len())
        || !key.iter().all(u8::is_ascii_graphic)
    {
        let detail = format!(
            "an Idempotency-Key must consist of 1 to {IDEMPOTENCY_KEY_BYTES_MAX} visible ASCII \
             characters"
        );
        return Err(Problem::new(Code::BadRequest, detail));
    }
    Ok(Some(key))
}

/// Encodes a list of ETags as text for a request's idempotency fingerprint. The encoding is
/// unambiguous, because versions contain neither spaces nor asterisks.
fn tags_text(tags: Option<&EntityTags>) -> String {
    match tags {
        None => "-".to_owned(),
        Some(EntityTags::Any) => "*".to_owned(),
        Some(EntityTags::Of(versions)) => {
            versions.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
        }
    }
}

/// The result of evaluating a read's preconditions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::http) enum ReadDecision {
    SendValue,
    /// The client already has the value.
    NotModified,
    /// The value is not the one that the client expects.
    PreconditionFailed,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::http) struct ReadConditions {
    /// `If-Match` or `If-Unmodified-Since`. If it fails, the response is 412.
    precondition: Condition,
    /// `If-None-Match`. If it fails, the response is 304.
    if_none_match: Condition,
    /// `If-Modified-Since`, stored as the opposite condition. If the value has not been modified
    /// since that date, the response is 304.
    unmodified_since: Condition,
}

headers! {
    ReadConditions {
        "If-Match": tags_schema(),
            "Returns 412 unless the value matches one of these ETags. `*` matches any value. Weak \
             ETags (`W/`) are treated as strong.";
        "If-None-Match": tags_schema(), "Returns 304 if the value matches one of these ETags.";
        "Range": string_schema(),
            "One range of bytes: `bytes=0-99`, `bytes=100-` or `bytes=-100`. The response is 206 \
             with that part of the value. Ignored by HEAD.";
        "If-Range": string_schema(), "Range is ignored unless the value matches this ETag.";
        "If-Modified-Since": string_schema(),
            "Returns 304 if the value has not been written since this HTTP date. Ignored if \
             If-None-Match is present or the date is invalid.";
        "If-Unmodified-Since": string_schema(), IF_UNMODIFIED_SINCE_HELP;
    }
}

impl ReadConditions {
    /// Parses a read's conditional headers. Fails with `bad-request` if any is malformed.
    pub(in crate::http) fn from_headers(headers: &HeaderMap) -> Result<Self, Problem> {
        let precondition = parse_match_condition(headers)?;
        let if_none_match = parse_tags(headers, &IF_NONE_MATCH)?;
        let modified_since = if if_none_match.is_none() {
            parse_date_header(headers, &IF_MODIFIED_SINCE)
        } else {
            None
        };

        Ok(Self {
            precondition,
            if_none_match: Condition { if_none_match, ..Condition::default() },
            unmodified_since: Condition {
                if_unmodified_since: modified_since,
                ..Condition::default()
            },
        })
    }

    /// Converts the conditions' HTTP dates to cluster timestamps. See
    /// [`Condition::resolve_date_to_timestamp`].
    pub(in crate::http) fn resolve_dates_to_timestamps(
        &mut self,
        timestamp_at: impl Fn(u64) -> Hlc,
    ) {
        self.precondition.resolve_date_to_timestamp(&timestamp_at);
        self.unmodified_since.resolve_date_to_timestamp(&timestamp_at);
    }

    /// Evaluates the conditions in the order that RFC 9110, section 13.2.2, prescribes.
    pub(in crate::http) fn evaluate(&self, record: &Record) -> ReadDecision {
        if !self.precondition.is_met_by(Some(record)) {
            return ReadDecision::PreconditionFailed;
        }

        let unmodified =
            !self.unmodified_since.is_empty() && self.unmodified_since.is_met_by(Some(record));
        if unmodified || !self.if_none_match.is_met_by(Some(record)) {
            ReadDecision::NotModified
        } else {
            ReadDecision::SendValue
        }
    }

    /// Whether this result ends a long poll:
    /// - If the key has a value, the poll ends unless the client already has that value.
    /// - If the key has no value, the poll ends only if the request has an `If-None-Match` header
    ///   that does not list the tombstone's version. This lets a client that already knows about
    ///   the deletion wait for the next change.
    pub(in crate::http) fn ends_long_poll(&self, found: &ReadResult) -> bool {
        match (&found.record, &self.if_none_match.if_none_match) {
            (Some(record), _) if found.live => self.evaluate(record) != ReadDecision::NotModified,
            (_, None) => false,
            (Some(tombstone), Some(EntityTags::Of(known))) => !known.contains(&tombstone.version),
            (_, Some(_)) => true,
        }
    }
}

/// Whether the client sent `Prefer: return=representation` (RFC 7240) to receive the current value
/// if its write fails. If `return` appears several times, only the first one counts.
pub(in crate::http) fn prefers_representation(headers: &HeaderMap) -> bool {
    let preferences = headers
        .get_all(&PREFER)
        .iter()
        .filter_map(|line| line.to_str().ok())
        .flat_map(split_on_unquoted_commas);

    let mut return_values = preferences.filter_map(|preference| {
        let (name, value) = preference.split(';').next()?.split_once('=')?;
        name.trim().eq_ignore_ascii_case("return").then(|| value.trim().trim_matches('"'))
    });
    return_values.next() == Some("representation")
}

/// Splits a list at its commas, except for those in quotes.
fn split_on_unquoted_commas(list: &str) -> impl Iterator<Item = &str> {
    let mut quoted = false;
    list.split(move |c| {
        quoted ^= c == '"';
        c == ',' && !quoted
    })
}

#[cfg(test)]
mod tests {
    use a3_types::{Content, ContentType, Key, Version, WriterId};

    use super::*;

    const TAG: &str = "\"000000000000018f-2-0\"";
    const DATE: &str = "Thu, 01 Jan 1970 00:00:05 GMT";

    fn version() -> Version {
        Version::plain(Hlc(0x18f), WriterId(2))
    }

    fn headers(fields: &[(&'static str, &str)]) -> HeaderMap {
        let line = |(name, value): &(&'static str, &str)| {
            (HeaderName::from_static(name), HeaderValue::from_bytes(value.as_bytes()).unwrap())
        };
        let mut headers = HeaderMap::new();
        for (name, value) in fields.iter().map(line) {
            headers.append(name, value);
        }
        headers
    }

    fn write(fields: &[(&'static str, &str)]) -> Result<Condition, Code> {
        WriteConditions::from_headers(&headers(fields))
            .map(|c| c.condition)
            .map_err(|problem| problem.code())
    }

    #[test]
    fn write_conditions_are_read_from_headers() {
        let of = || Some(EntityTags::Of(vec![version()]));
        let none = Condition::default;

        assert_eq!(write(&[]), Ok(none()));
        assert_eq!(write(&[("if-match", TAG)]), Ok(Condition { if_match: of(), ..none() }));
        assert_eq!(
            write(&[("if-none-match", "*")]),
            Ok(Condition { if_none_match: Some(EntityTags::Any), ..none() })
        );
        assert_eq!(
            write(&[("if-unmodified-since", DATE)]),
            Ok(Condition { if_unmodified_since: Some(5), ..none() })
        );

        let both =
            write(&[("if-match", "*"), ("if-none-match", TAG), ("if-unmodified-since", DATE)]);
        assert_eq!(
            both,
            Ok(Condition { if_match: Some(EntityTags::Any), if_none_match: of(), ..none() })
        );
        assert_eq!(write(&[("if-modified-since", DATE)]), Ok(none()), "this header is for reads");
    }

    #[test]
    fn unknown_tags_match_nothing_and_malformed_tags_are_rejected() {
        assert_eq!(
            write(&[("if-match", "\"nonsense\"")]).unwrap().if_match,
            Some(EntityTags::Of(Vec::new()))
        );

        let weak = format!("W/{TAG}");
        assert_eq!(
            write(&[("if-match", &weak)]).unwrap().if_match,
            Some(EntityTags::Of(vec![version()]))
        );
        assert_eq!(
            write(&[("if-none-match", &weak)]).unwrap().if_none_match,
            Some(EntityTags::Of(vec![version()]))
        );

        for name in ["if-match", "if-none-match"] {
            assert_eq!(write(&[(name, "nonsense")]), Err(Code::BadRequest));
        }
    }

    #[test]
    fn three_date_formats_are_valid_and_others_are_ignored() {
        let since = |fields: &[&str]| {
            let fields: Vec<_> = fields.iter().map(|text| ("if-unmodified-since", *text)).collect();
            write(&fields).unwrap().if_unmodified_since
        };

        for text in [
            "Sunday, 06-Nov-94 08:49:37 GMT",
            "Sun Nov  6 08:49:37 1994",
            "Sun, 06 Nov 1994 08:49:37 GMT",
        ] {
            assert_eq!(since(&[text]), Some(784_111_777), "{text}");
        }

        for text in [
            "",
            "5",
            "yesterday",
            "Sun, 06 Nov 1994 08:49:37 CET",
            "Sun, 06 Nov 1994 25:49:37 GMT",
            "\u{e9}",
        ] {
            assert_eq!(since(&[text]), None, "{text}");
        }
        assert_eq!(since(&[DATE, DATE]), None, "a list of dates is no date");
    }

    #[test]
    fn idempotency_key_is_visible_ascii_and_sent_once() {
        let long = "k".repeat(IDEMPOTENCY_KEY_BYTES_MAX);
        for key in ["a", "\"8e03978e-40d5-43dd-bc93-6894a57f9324\"", &long] {
            assert!(
                !WriteConditions::from_headers(&headers(&[("idempotency-key", key)]))
                    .unwrap()
                    .is_empty()
            );
        }

        for key in ["", "a b", "\u{e9}", &format!("{long}k")] {
            assert_eq!(write(&[("idempotency-key", key)]), Err(Code::BadRequest), "{key}");
        }
        assert_eq!(
            write(&[("idempotency-key", "a"), ("idempotency-key", "a")]),
            Err(Code::BadRequest)
        );
    }

    fn value(bytes: &'static str, content_type: Option<&'static str>) -> Edit {
        let content_type = content_type.map(|c| ContentType::new(c).unwrap());
        Edit::Write(NewContent::Value { bytes: bytes.into(), content_type, ttl: None })
    }

    #[test]
    fn request_fingerprint_covers_everything_that_has_an_effect() {
        let fingerprint = |method: Method, fields: &[(&'static str, &str)], edit: &Edit| {
            let fields = [&[("idempotency-key", "a")], fields].concat();
            WriteConditions::from_headers(&headers(&fields))
                .unwrap()
                .idempotency_id(&method, edit)
                .unwrap()
                .request
        };

        let first = fingerprint(Method::PUT, &[("if-match", TAG)], &value("v", None));
        let equivalent_tags = format!(" ,W/{TAG}, \"x\"");
        assert_eq!(
            first,
            fingerprint(Method::PUT, &[("if-match", &equivalent_tags)], &value("v", None)),
            "equal conditions have one fingerprint"
        );

        let with_ttl = Edit::Write(NewContent::Value {
            bytes: "v".into(),
            content_type: None,
            ttl: Ttl::from_ms(1),
        });
        let others = [
            fingerprint(Method::PUT, &[], &value("v", None)),
            fingerprint(Method::PUT, &[("if-match", "*")], &value("v", None)),
            fingerprint(Method::PUT, &[("if-match", "\"x\"")], &value("v", None)),
            fingerprint(Method::PUT, &[("if-none-match", TAG)], &value("v", None)),
            fingerprint(Method::PUT, &[("if-unmodified-since", DATE)], &value("v", None)),
            fingerprint(Method::PUT, &[("if-match", TAG)], &value("w", None)),
            fingerprint(Method::PUT, &[("if-match", TAG)], &value("v", Some("text/plain"))),
            fingerprint(Method::PUT, &[("if-match", TAG)], &value("", None)),
            fingerprint(Method::PUT, &[("if-match", TAG)], &with_ttl),
            fingerprint(Method::DELETE, &[("if-match", TAG)], &Edit::Write(NewContent::Tombstone)),
            fingerprint(Method::PATCH, &[("if-match", TAG)], &Edit::Touch { ttl: Ttl::from_ms(1) }),
            fingerprint(Method::PATCH, &[("if-match", TAG)], &Edit::Touch { ttl: None }),
        ];
        for (i, other) in others.iter().enumerate() {
            assert_ne!(*other, first, "{i}");
            assert!(!others[..i].contains(other), "{i}");
        }

        let without_key = WriteConditions { condition: Condition::default(), key: None };
        assert_eq!(without_key.idempotency_id(&Method::PUT, &value("v", None)), None);
    }

    /// Evaluates the conditions against a record that was written at 00:00:05.999.
    fn evaluate_read(fields: &[(&'static str, &str)]) -> ReadDecision {
        let content = Content::value("v");
        let record = Record::new(&Key::new("k").unwrap(), version(), Hlc::from_ms(5_999), content);
        ReadConditions::from_headers(&headers(fields)).unwrap().evaluate(&record)
    }

    #[test]
    fn read_conditions_are_evaluated_in_rfc_order() {
        use ReadDecision::{NotModified, PreconditionFailed, SendValue};
        let early = "Thu, 01 Jan 1970 00:00:04 GMT";
        let weak = format!("W/{TAG}");
        let table: [(&[(&'static str, &str)], ReadDecision); 17] = [
            (&[], SendValue),
            (&[("if-match", TAG)], SendValue),
            (&[("if-match", "*")], SendValue),
            (&[("if-match", &weak)], SendValue),
            (&[("if-match", "\"x\"")], PreconditionFailed),
            (&[("if-unmodified-since", DATE)], SendValue),
            (&[("if-unmodified-since", early)], PreconditionFailed),
            (&[("if-match", TAG), ("if-unmodified-since", early)], SendValue),
            (&[("if-none-match", TAG)], NotModified),
            (&[("if-none-match", &weak)], NotModified),
            (&[("if-none-match", "\"x\"")], SendValue),
            (&[("if-match", TAG), ("if-none-match", TAG)], NotModified),
            (&[("if-match", "\"x\""), ("if-none-match", TAG)], PreconditionFailed),
            (&[("if-modified-since", DATE)], NotModified),
            (&[("if-modified-since", early)], SendValue),
            (&[("if-none-match", "\"x\""), ("if-modified-since", DATE)], SendValue),
            (&[("if-unmodified-since", early), ("if-modified-since", DATE)], PreconditionFailed),
        ];

        for (fields, expected) in table {
            assert_eq!(evaluate_read(fields), expected, "{fields:?}");
        }
    }

    #[test]
    fn first_preference_of_a_name_wins() {
        let prefers = |lines: &[&str]| {
            let fields: Vec<_> = lines.iter().map(|line| ("prefer", *line)).collect();
            prefers_representation(&headers(&fields))
        };

        assert!(prefers(&["return=representation"]));
        assert!(prefers(&["respond-async, Return = \"representation\"; x=1"]));
        assert!(prefers(&["wait=10", "return=representation"]));
        for lines in [
            &[][..],
            &[""],
            &["return"],
            &["return=minimal, return=representation"],
            &["x=\"a, return=representation\""],
            &["returns=representation"],
            &["x; return=representation"],
        ] {
            assert!(!prefers(lines), "{lines:?}");
        }
    }
}
