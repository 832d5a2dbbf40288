//! Argument types shared by several commands: keys, prefixes, nodes and durations.
//!
//! Invariant: any key that a command prints can be passed back to a command, and refers to the same
//! key. Plain text is printed unchanged. Any other key is printed as `$'a\xff'`, a notation that
//! bash and zsh also understand.

use std::ffi::OsString;
use std::fmt;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::str::FromStr;
use std::time::Duration;

use a3_types::units::{format_duration, parse_duration};
use clap::Args;
use clap::builder::{OsStringValueParser, TypedValueParser};

use crate::toolkit::CliError;

// The quotes around a key that is printed with escapes.
const OPENING_QUOTE: &[u8] = b"$'";
const CLOSING_QUOTE: &[u8] = b"'";

/// The bytes of a key or a prefix on the command line.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct KeyArg(pub(crate) Vec<u8>);

impl KeyArg {
    fn parse(text: OsString) -> Self {
        Self(unescape(text.as_bytes()).unwrap_or_else(|| text.into_vec()))
    }
}

/// Returns the clap parser for a key or a prefix.
pub(crate) fn key_parser() -> impl TypedValueParser<Value = KeyArg> {
    OsStringValueParser::new().map(KeyArg::parse)
}

/// Formats a key or a prefix so that [`key_parser`] parses it back into the same bytes.
pub(crate) fn display_key(key: &[u8]) -> String {
    as_plain_text(key).map_or_else(|| escape(key), str::to_owned)
}

/// Returns the key as text if it can be printed without escapes.
fn as_plain_text(key: &[u8]) -> Option<&str> {
    let text = std::str::from_utf8(key).ok()?;
    let needs_escapes = text.chars().any(char::is_control) || unescape(key).is_some();
    (!needs_escapes).then_some(text)
}

fn escape(key: &[u8]) -> String {
    format!("$'{}'", key.escape_ascii())
}

/// Decodes a key that [`display_key`] printed with escapes. Returns `None` for any other text,
/// which must be taken literally.
fn unescape(text: &[u8]) -> Option<Vec<u8>> {
    let inner = text.strip_prefix(OPENING_QUOTE)?.strip_suffix(CLOSING_QUOTE)?;

    let mut key = Vec::new();
    let mut rest = inner.iter();
    while let Some(byte) = rest.next() {
        key.push(match byte {
            b'\\' => match rest.next()? {
                b'n' => b'\n',
                b'r' => b'\r',
                b't' => b'\t',
                b'x' => {
                    let digits = [*rest.next()?, *rest.next()?];
                    u8::from_str_radix(std::str::from_utf8(&digits).ok()?, 16).ok()?
                }
                other => *other,
            },
            byte => *byte,
        });
    }

    let round_trips = escape(&key).as_bytes() == text && as_plain_text(&key).is_none();
    round_trips.then_some(key)
}

/// A key prefix, given either as a positional argument or with `--prefix`.
#[derive(Clone, Debug, Args)]
pub(crate) struct PrefixArgs {
    /// Include only keys with this prefix.
    #[arg(value_name = "PREFIX", value_parser = key_parser())]
    argument: Option<KeyArg>,
    /// Same as the PREFIX argument.
    #[arg(
        long = "prefix",
        value_name = "PREFIX",
        value_parser = key_parser(),
        conflicts_with = "argument"
    )]
    option: Option<KeyArg>,
}

impl PrefixArgs {
    /// Returns the prefix, or an empty slice if none was given.
    pub(crate) fn bytes(&self) -> &[u8] {
        self.argument.as_ref().or(self.option.as_ref()).map_or(&[][..], |key| key.0.as_slice())
    }
}

/// A node number on the command line, written as either `n2` or `2`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeArg(pub(crate) u16);

impl fmt::Display for NodeArg {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{}", self.0)
    }
}

impl FromStr for NodeArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let number = text.strip_prefix('n').unwrap_or(text);
        match number.parse() {
            Ok(number @ 1..) => Ok(Self(number)),
            _ => Err("must be a node number, such as n2".to_owned()),
        }
    }
}

pub(crate) fn parse_duration_arg(text: &str) -> Result<Duration, String> {
    parse_duration(text)
        .ok_or_else(|| "must be a duration with a unit, such as 500ms, 30s or 1h30m".into())
}

/// Waits for an operation in the cluster, up to the time limit of `--wait=TIME`. The operation
/// keeps running if the wait times out.
pub(crate) async fn with_wait_limit<T>(
    wait: Option<Option<Duration>>,
    description: &str,
    work: impl Future<Output = Result<T, CliError>>,
) -> Result<T, CliError> {
    let Some(limit) = wait.flatten() else { return work.await };

    tokio::time::timeout(limit, work).await.map_err(|_| {
        CliError::Unavailable(format!(
            "{description} did not finish within {} and is still running",
            format_duration(limit)
        ))
    })?
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn read(text: &str) -> Vec<u8> {
        KeyArg::parse(text.into()).0
    }

    #[test]
    fn different_keys_are_printed_differently() {
        assert_eq!(display_key(b"a\xff"), r"$'a\xff'");
        assert_eq!(display_key(br"a\xff"), r"a\xff");
        assert_eq!(display_key(b"a\nb"), r"$'a\nb'");
        assert_eq!(display_key("users/ada \u{1f980}".as_bytes()), "users/ada \u{1f980}");

        assert_eq!(read(r"$'a\xff'"), b"a\xff");
        assert_eq!(read(r"a\xff"), br"a\xff");
    }

    #[test]
    fn text_that_only_looks_escaped_is_taken_literally() {
        for text in
            ["$'a'b", "$'a\\q'", "$'", "$'\\xf'", "$'\\x4'", "'a'", "$'a'b'", "$'a\"b'", "$'abc'"]
        {
            assert_eq!(read(text), text.as_bytes(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn every_printed_key_round_trips(key in prop::collection::vec(any::<u8>(), 0..40)) {
            prop_assert_eq!(&read(&display_key(&key)), &key);
            // The printed text may itself be a key.
            let text = display_key(&key).into_bytes();
            prop_assert_eq!(read(&display_key(&text)), text);
        }
    }

    #[test]
    fn node_argument_is_a_number_with_or_without_n() {
        assert_eq!(("n2".parse(), "2".parse()), (Ok(NodeArg(2)), Ok(NodeArg(2))));
        for wrong in ["", "n", "n0", "0", "nn2", "65536", "-1", "node2"] {
            assert!(wrong.parse::<NodeArg>().is_err(), "{wrong}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn wait_times_out_at_its_limit() {
        let work = async || {
            tokio::time::sleep(Duration::from_secs(9)).await;
            Ok(7)
        };
        assert_eq!(with_wait_limit(Some(None), "the repair", work()).await, Ok(7));

        let limit = Some(Some(Duration::from_secs(5)));
        let result = with_wait_limit(limit, "the repair", work()).await;
        let text = "the repair did not finish within 5s and is still running";
        assert_eq!(result, Err(CliError::Unavailable(text.into())));
    }
}
