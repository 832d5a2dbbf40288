//! The types that a parameter can have. Each [`ParameterKind`] pairs a parser with an OpenAPI
//! schema, and the two must accept the same input.

use std::time::Duration;

use a3_types::limits::KEY_BYTES_MAX;
use a3_types::units::parse_duration;
use a3_types::{ContentType, Hlc, Level, Ttl};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use utoipa::openapi::path::{Parameter, ParameterBuilder, ParameterIn};
use utoipa::openapi::{KnownFormat, ObjectBuilder, RefOr, Required, Schema, SchemaFormat, Type};

/// The valid range for `?timeout=`.
const TIMEOUT_MIN: Duration = Duration::from_millis(50);
pub(in crate::http) const TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// How to parse a parameter, and how to describe it in errors and in OpenAPI.
pub(in crate::http) struct ParameterKind<T> {
    /// Completes the sentence "must be ..." in an error message.
    expected_format: &'static str,
    parse: fn(&[u8]) -> Option<T>,
    pub(super) schema: fn() -> ObjectBuilder,
    pub(super) required: bool,
}

impl<T> ParameterKind<T> {
    pub(in crate::http) const fn new(
        expected_format: &'static str,
        parse: fn(&[u8]) -> Option<T>,
        schema: fn() -> ObjectBuilder,
    ) -> Self {
        Self { expected_format, parse, schema, required: false }
    }

    pub(super) const fn required(self) -> Self {
        Self { required: true, ..self }
    }

    /// Parses a parameter's text. On failure, returns a message that describes the valid values.
    pub(in crate::http) fn read(&self, text: &[u8]) -> Result<T, String> {
        (self.parse)(text).ok_or_else(|| format!("must be {}", self.expected_format))
    }

    /// Returns the schema for a JSON field of this kind.
    pub(in crate::http) fn field_schema(&self, help: &str) -> Schema {
        (self.schema)().description(Some(help)).into()
    }

    /// Returns the OpenAPI description of a query parameter of this kind.
    pub(in crate::http) fn describe(&self, name: &str, help: &str) -> Parameter {
        describe_parameter(ParameterIn::Query, name, self.required, (self.schema)(), help)
    }
}

/// A boolean. Giving the name without a value means `true`.
pub(in crate::http) const FLAG: ParameterKind<bool> = ParameterKind::new(
    "true or false",
    |text| match text {
        b"" | b"true" => Some(true),
        b"false" => Some(false),
        _ => None,
    },
    || string_enum(["", "true", "false"]),
);

pub(in crate::http) const LEVEL: ParameterKind<Level> = ParameterKind::new(
    "one, quorum, all or linearizable",
    |text| std::str::from_utf8(text).ok()?.parse().ok(),
    || string_enum(Level::VARIANTS.map(Level::as_str)),
);

/// The consistency levels that are valid for a write that goes through Paxos.
pub(in crate::http) const PAXOS_WRITE_LEVEL: ParameterKind<Level> = ParameterKind::new(
    "quorum or linearizable; a conditional write, a write with an Idempotency-Key or ttl=keep, and \
     a PATCH are always linearizable",
    |text| (LEVEL.parse)(text).filter(|level| level.supports_conditional_writes()),
    || string_enum(["quorum", "linearizable"]),
);

/// The consistency levels that are valid for a listing or an export.
pub(in crate::http) const LISTING_LEVEL: ParameterKind<Level> = ParameterKind::new(
    "one or quorum; listings and exports support no other level",
    |text| (LEVEL.parse)(text).filter(|level| matches!(level, Level::One | Level::Quorum)),
    || string_enum(["one", "quorum"]),
);

pub(in crate::http) const PREFIX: ParameterKind<Bytes> = ParameterKind::new(
    "at most 1024 bytes long, like a key",
    |bytes| (bytes.len() <= KEY_BYTES_MAX).then(|| Bytes::copy_from_slice(bytes)),
    || string_schema().max_length(Some(KEY_BYTES_MAX)),
);

pub(in crate::http) const TIMEOUT: ParameterKind<Duration> = ParameterKind::new(
    "a duration from 50ms to 60s, such as 500ms or 2s",
    |text| {
        parse_duration_with_units(text, &[("ms", 5), ("s", 2), ("m", 1)])
            .filter(|timeout| (TIMEOUT_MIN..=TIMEOUT_MAX).contains(timeout))
    },
    || {
        pattern_schema(
            "^(([5-9][0-9]|[1-9][0-9]{2,3}|[1-5][0-9]{4}|60000)ms|([1-9]|[1-5][0-9]|60)s|1m)$",
        )
    },
);

pub(in crate::http) const TICKET: ParameterKind<Hlc> = ParameterKind::new(
    "the A3-Ticket header of an earlier response",
    |text| {
        if text.len() != 16 || !text.iter().all(u8::is_ascii_hexdigit) {
            return None;
        }
        u64::from_str_radix(str::from_utf8(text).ok()?, 16).ok().map(Hlc)
    },
    || pattern_schema("^[0-9a-fA-F]{16}$"),
);

pub(in crate::http) const TTL: ParameterKind<Ttl> = ParameterKind::new(
    "a duration from 1ms to 9999d, such as 60s, 15m, 12h or 30d",
    |text| {
        let ttl =
            parse_duration_with_units(text, &[("ms", 12), ("s", 9), ("m", 7), ("h", 5), ("d", 4)])?;
        Ttl::from_ms(ttl.as_millis() as u64)
    },
    || pattern_schema("^[1-9]([0-9]{0,11}ms|[0-9]{0,8}s|[0-9]{0,6}m|[0-9]{0,4}h|[0-9]{0,3}d)$"),
);

/// A new time to live, or `none`.
pub(in crate::http) const TTL_OR_NONE: ParameterKind<Option<Ttl>> = ParameterKind::new(
    "a duration from 1ms to 9999d, such as 60s, 15m, 12h or 30d, or none",
    |text| if text == b"none" { Some(None) } else { (TTL.parse)(text).map(Some) },
    || {
        let ttl = "^([1-9]([0-9]{0,11}ms|[0-9]{0,8}s|[0-9]{0,6}m|[0-9]{0,4}h|[0-9]{0,3}d)|none)$";
        pattern_schema(ttl)
    },
);

/// The `ttl` parameter of a PUT.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::http) enum PutTtl {
    /// Replaces the key's TTL. `None` means that the value never expires.
    New(Option<Ttl>),
    /// Keeps the key's current expiration time.
    Keep,
}

pub(in crate::http) const PUT_TTL: ParameterKind<PutTtl> = ParameterKind::new(
    "a duration from 1ms to 9999d, such as 60s, 15m, 12h or 30d, or the word `none` or `keep`",
    |text| {
        if text == b"keep" {
            Some(PutTtl::Keep)
        } else {
            (TTL_OR_NONE.parse)(text).map(PutTtl::New)
        }
    },
    || {
        pattern_schema(
            "^([1-9]([0-9]{0,11}ms|[0-9]{0,8}s|[0-9]{0,6}m|[0-9]{0,4}h|[0-9]{0,3}d)|none|keep)$",
        )
    },
);

pub(in crate::http) const INTEGER: ParameterKind<i64> = ParameterKind::new(
    "a whole number from -9223372036854775808 to 9223372036854775807",
    |text| std::str::from_utf8(text).ok()?.parse().ok(),
    || {
        let int64 = SchemaFormat::KnownFormat(KnownFormat::Int64);
        ObjectBuilder::new().schema_type(Type::Integer).format(Some(int64))
    },
);

/// A value's content type. The generic types that clients send by default are parsed as `None`.
pub(in crate::http) const VALUE_TYPE: ParameterKind<Option<ContentType>> = ParameterKind::new(
    "a content type of 1 to 255 visible ASCII characters",
    |text| {
        let media_type = text.split(|b| *b == b';').next().unwrap_or_default().trim_ascii();
        let generic_types: [&[u8]; 3] =
            [b"", b"application/octet-stream", b"application/x-www-form-urlencoded"];
        if generic_types.iter().any(|generic| media_type.eq_ignore_ascii_case(generic)) {
            return Some(None);
        }
        ContentType::new(Bytes::copy_from_slice(text)).ok().map(Some)
    },
    string_schema,
);

pub(in crate::http) const BASE64: ParameterKind<Bytes> = ParameterKind::new(
    "base64 with padding",
    |text| BASE64_STANDARD.decode(text).ok().map(Bytes::from),
    string_schema,
);

/// Parses a duration that has no spaces or leading zeros. `units` lists each allowed unit with the
/// maximum number of digits before it. Limiting the digits lets a regular expression in the OpenAPI
/// schema describe the same input.
fn parse_duration_with_units(text: &[u8], units: &[(&str, usize)]) -> Option<Duration> {
    let text = std::str::from_utf8(text).ok()?;
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit())?);
    let (_, digits_max) = units.iter().find(|(name, _)| *name == unit)?;
    if number.len() > *digits_max || number.starts_with('0') {
        return None;
    }

    parse_duration(text)
}

/// Returns the schema for an arbitrary string.
pub(in crate::http) fn string_schema() -> ObjectBuilder {
    ObjectBuilder::new().schema_type(Type::String)
}

/// Adds an example. Use this only for required parameters, because Swagger UI fills in and sends
/// every example.
#[expect(deprecated, reason = "Swagger UI reads `example` but ignores `examples`")]
pub(super) fn with_example(schema: ObjectBuilder, example: &str) -> ObjectBuilder {
    schema.example(Some(example.into()))
}

pub(in crate::http) fn pattern_schema(pattern: &str) -> ObjectBuilder {
    string_schema().pattern(Some(pattern))
}

/// Returns the schema for a string in a custom format. The API tests (`tests/system/run api`) have
/// an input generator for each custom format.
pub(in crate::http) fn custom_format(format: &str, pattern: &str) -> ObjectBuilder {
    string_schema().pattern(Some(pattern)).format(Some(SchemaFormat::Custom(format.into())))
}

pub(in crate::http) fn string_enum<const N: usize>(words: [&str; N]) -> ObjectBuilder {
    string_schema().enum_values(Some(words))
}

pub(super) fn describe_parameter(
    location: ParameterIn,
    name: &str,
    required: bool,
    schema: impl Into<RefOr<Schema>>,
    help: &str,
) -> Parameter {
    let required = if required { Required::True } else { Required::False };
    let parameter = ParameterBuilder::new().parameter_in(location).name(name).required(required);
    parameter.schema(Some(schema)).description(Some(help)).build()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_have_units_and_limits() {
        let ms = |text: &str| (TIMEOUT.parse)(text.as_bytes()).map(|timeout| timeout.as_millis());
        for (text, expected) in [
            ("50ms", 50),
            ("500ms", 500),
            ("60000ms", 60_000),
            ("2s", 2000),
            ("60s", 60_000),
            ("1m", 60_000),
        ] {
            assert_eq!(ms(text), Some(expected), "{text}");
        }

        let invalid =
            "|5|s|49ms|61s|2m|1min|-2s|+2s|2 s| 2s|1.5s|02s|2S|99999999999999999999s|0ms|²s";
        for text in invalid.split('|') {
            assert_eq!(ms(text), None, "{text}");
        }
    }

    #[test]
    fn ttls_have_units_and_limits() {
        let ms = |text: &str| (TTL.parse)(text.as_bytes()).map(Ttl::ms);
        assert_eq!(
            ["1ms", "2s", "15m", "12h", "30d"].map(ms).map(Option::unwrap),
            [1, 2_000, 900_000, 43_200_000, 2_592_000_000]
        );
        for text in ["999999999999ms", "999999999s", "9999999m", "99999h", "9999d"] {
            assert!(ms(text).is_some(), "{text}");
        }

        let invalid =
            "|0s|01s|1|s|1w|1.5s|-1s|1000000000000ms|1000000000s|10000000m|100000h|10000d|none";
        for text in invalid.split('|') {
            assert_eq!(ms(text), None, "{text}");
        }
    }

    #[test]
    fn flag_is_true_or_false() {
        assert_eq!(
            [&b""[..], b"true", b"false", b"1"].map(FLAG.parse),
            [Some(true), Some(true), Some(false), None]
        );
    }
}
