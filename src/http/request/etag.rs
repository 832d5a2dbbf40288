//! Formats and parses ETags. An ETag is simply a version in quotes.
//!
//! A compressing proxy turns `"V"` into `W/"V"` (nginx, `HAProxy`, Varnish, Cloudflare),
//! `"V-gzip"`, `"V-br"` or `"V-zstd"` (Apache, Caddy), or `"V--gzip"` (Jetty). Envoy removes the
//! ETag, or weakens it with `weaken_etag_on_compress`.

use std::fmt::Write;

use a3_types::limits::CONDITION_TAGS_MAX;
use a3_types::{EntityTags, Version};
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use bytes::Bytes;
use utoipa::openapi::ObjectBuilder;

use super::parameter::custom_format;
use crate::http::problem::{Code, Problem};

/// A version as two header values that share one buffer: quoted for `ETag`, and bare for
/// `A3-Version`.
#[derive(Clone, Debug)]
pub(in crate::http) struct VersionHeaders {
    pub(in crate::http) etag: HeaderValue,
    pub(in crate::http) version: HeaderValue,
}

impl VersionHeaders {
    pub(in crate::http) fn from_version(version: &Version) -> Self {
        let mut quoted = String::with_capacity(40);
        // Writing to a string cannot fail.
        let _ = write!(quoted, "\"{version}\"");
        let quoted = Bytes::from(quoted);
        let unquoted = quoted.slice(1..quoted.len() - 1);

        // Hexadecimal digits, dashes and quotes are always a valid header value.
        let value =
            |bytes| HeaderValue::from_maybe_shared(bytes).unwrap_or(HeaderValue::from_static(""));
        Self { etag: value(quoted), version: value(unquoted) }
    }
}

/// The suffixes that proxies append to a strong ETag when they compress a response. The suffix
/// follows one or two dashes: Apache and Caddy append `-gzip`, whereas Jetty appends `--gzip`.
const COMPRESSION_SUFFIXES: &[&str] = &["gzip", "br", "zstd", "deflate"];

/// Parses the tags from all lines of a header such as `If-Match`. Returns `None` if it is absent.
///
/// Tags that are not versions cannot match anything, so they are dropped. Weak tags are treated as
/// strong: a compressing proxy weakens them, but a version still identifies exactly one value (see
/// docs/internals/around-the-core.md).
///
/// # Errors
/// Fails with `bad-request` if the header
/// - is not `*`, a version or a list of tags,
/// - is empty, which suggests that the client has lost its ETag,
/// - or lists more than [`CONDITION_TAGS_MAX`] tags.
pub(super) fn parse_tags(
    headers: &HeaderMap,
    name: &HeaderName,
) -> Result<Option<EntityTags>, Problem> {
    let mut lines = headers.get_all(name).iter().map(HeaderValue::as_bytes);
    let Some(first) = lines.next() else { return Ok(None) };
    let second = lines.next();
    if second.is_none()
        && let Some(tags) = parse_unquoted(first)
    {
        return Ok(Some(tags));
    }

    let mut versions = Vec::new();
    let mut count = 0;
    for line in [first].into_iter().chain(second).chain(lines) {
        let mut rest = line;
        while let Some((tag, tail)) =
            next_tag(rest).map_err(|MalformedTag| malformed_header(name))?
        {
            rest = tail;
            count += 1;
            if count > CONDITION_TAGS_MAX {
                let detail = format!("{name} has more than {CONDITION_TAGS_MAX} ETags");
                return Err(Problem::new(Code::BadRequest, detail));
            }
            versions.extend(std::str::from_utf8(tag).ok().and_then(parse_version));
        }
    }

    if count == 0 { Err(malformed_header(name)) } else { Ok(Some(EntityTags::Of(versions))) }
}

/// Parses a header that is just `*`, or one version as a receipt shows it.
fn parse_unquoted(line: &[u8]) -> Option<EntityTags> {
    match std::str::from_utf8(line.trim_ascii()).ok()? {
        "*" => Some(EntityTags::Any),
        version => Some(EntityTags::Of(vec![version.parse().ok()?])),
    }
}

/// Returns the OpenAPI schema for the headers that [`parse_tags`] accepts. The schema does not
/// limit the number of tags. Generated clients compile the pattern, and no way of writing a
/// character above ASCII works in both PHP and Ruby.
pub(super) fn tags_schema() -> ObjectBuilder {
    let tags = "^(\\*|[0-9a-f]{16}(-(0|[1-9a-f][0-9a-f]{0,7})){2}|\
        [ \\t,]*(W/)?\"[^\\x00-\\x20\"\\x7f]*\"\
        ([ \\t]*,[ \\t,]*(W/)?\"[^\\x00-\\x20\"\\x7f]*\")*[ \\t,]*)$";
    custom_format("entity-tags", tags)
}

fn malformed_header(name: &HeaderName) -> Problem {
    Problem::new(
        Code::BadRequest,
        format!("{name} must be *, a version, or a list of ETags, each in double quotes"),
    )
}

/// Parses the version in a tag, ignoring any compression suffix that a proxy has appended.
fn parse_version(tag: &str) -> Option<Version> {
    let without_suffix =
        COMPRESSION_SUFFIXES.iter().find_map(|name| tag.strip_suffix(name)?.strip_suffix('-'));
    let version = match without_suffix {
        Some(rest) => rest.strip_suffix('-').unwrap_or(rest),
        None => tag,
    };
    version.parse().ok()
}

/// An entity tag without its quotes, and the rest of the list.
type TagAndRest<'a> = (&'a [u8], &'a [u8]);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct MalformedTag;

/// Splits the first tag off a list, skipping empty elements. Splitting at commas would not work,
/// because a tag may contain them.
fn next_tag(list: &[u8]) -> Result<Option<TagAndRest<'_>>, MalformedTag> {
    let start = list.iter().position(|b| !matches!(b, b' ' | b'\t' | b','));
    let Some(start) = start else { return Ok(None) };
    let rest = &list[start..];
    let rest = rest.strip_prefix(b"W/").unwrap_or(rest);
    let rest = rest.strip_prefix(b"\"").ok_or(MalformedTag)?;

    let end = rest
        .iter()
        .position(|b| !is_tag_byte(*b))
        .filter(|at| rest[*at] == b'"')
        .ok_or(MalformedTag)?;
    let tag = &rest[..end];
    let tail = rest[end + 1..].trim_ascii_start();

    // Only a comma or the end of the list may follow.
    if tail.first().is_some_and(|b| *b != b',') { Err(MalformedTag) } else { Ok(Some((tag, tail))) }
}

/// Whether a tag may contain this byte: any visible ASCII character except a double quote, and all
/// bytes beyond ASCII.
fn is_tag_byte(byte: u8) -> bool {
    matches!(byte, 0x21 | 0x23..=0x7e | 0x80..)
}

#[cfg(test)]
mod tests {
    use a3_types::{Hlc, WriterId};
    use axum::http::header::IF_MATCH;

    use super::*;

    const VERSION_TEXT: &str = "000000000000018f-2-0";

    fn version() -> Version {
        Version::plain(Hlc(0x18f), WriterId(2))
    }

    fn parse(lines: &[&[u8]]) -> Result<Option<EntityTags>, Code> {
        let mut headers = HeaderMap::new();
        for line in lines {
            headers.append(IF_MATCH, HeaderValue::from_bytes(line).unwrap());
        }
        parse_tags(&headers, &IF_MATCH).map_err(|problem| problem.code())
    }

    fn of(versions: &[Version]) -> Result<Option<EntityTags>, Code> {
        Ok(Some(EntityTags::Of(versions.to_vec())))
    }

    #[test]
    fn version_is_quoted_only_in_etag() {
        let headers = VersionHeaders::from_version(&version());
        assert_eq!(headers.etag, "\"000000000000018f-2-0\"");
        assert_eq!(headers.version, "000000000000018f-2-0");
    }

    #[test]
    fn tags_of_all_header_lines_form_one_list() {
        let tag = format!("\"{VERSION_TEXT}\"");
        let next = version().next_conditional().unwrap();

        assert_eq!(parse(&[]), Ok(None));
        assert_eq!(parse(&[b" * "]), Ok(Some(EntityTags::Any)));
        assert_eq!(parse(&[tag.as_bytes()]), of(&[version()]));
        assert_eq!(parse(&[VERSION_TEXT.as_bytes()]), of(&[version()]));

        let list = format!(",\t, {tag} ,,\"{next}\" , ");
        assert_eq!(parse(&[list.as_bytes()]), of(&[version(), next]));

        let lines =
            [tag.as_bytes(), b"", b"\"x\"", format!("\"{next}\"").as_bytes()].map(<[u8]>::to_vec);
        assert_eq!(parse(&lines.each_ref().map(Vec::as_slice)), of(&[version(), next]));
    }

    #[test]
    fn tag_changed_by_proxy_names_the_same_version() {
        for changed in
            ["W/\"V\"", "\"V-gzip\"", "\"V--gzip\"", "W/\"V-br\"", "\"V-zstd\"", "\"V-deflate\""]
        {
            let tag = changed.replace('V', VERSION_TEXT);
            assert_eq!(parse(&[tag.as_bytes()]), of(&[version()]), "{tag}");
        }

        for other in [
            "\"Vgzip\"",
            "\"V---gzip\"",
            "\"V-\"",
            "\"V-gzip-\"",
            "\"V-1\"",
            "\"-gzip\"",
            "\"V-GZIP\"",
        ] {
            let tag = other.replace('V', VERSION_TEXT);
            assert_eq!(parse(&[tag.as_bytes()]), of(&[]), "{tag}");
        }
    }

    #[test]
    fn foreign_tags_name_no_version() {
        for tag in [
            &b"\"\""[..],
            b"\"x,y\"",
            b"\"18f-2-0\"",
            b"\"000000000000018F-2-0\"",
            b"\"\xe9\xff\"",
            b"\"*\"",
        ] {
            assert_eq!(parse(&[tag]), of(&[]), "{}", tag.escape_ascii());
        }

        let hidden = format!("\"x,{VERSION_TEXT},y\", \"{VERSION_TEXT}\"");
        assert_eq!(parse(&[hidden.as_bytes()]), of(&[version()]));
    }

    #[test]
    fn malformed_tag_lists_are_rejected() {
        let bad: [&[&[u8]]; 15] = [
            &[b""],
            &[b" , ,"],
            &[b"a"],
            &[VERSION_TEXT.as_bytes(), b"\"a\""],
            &[b"\"a"],
            &[b"a\""],
            &[b"\"a\"\"b\""],
            &[b"\"a\" \"b\""],
            &[b"\"a b\""],
            &[b"w/\"a\""],
            &[b"W/ \"a\""],
            &[b"**"],
            &[b"*, \"a\""],
            &[b"\"a\", *"],
            &[b"*", b"*"],
        ];

        for lines in bad {
            let shown: Vec<_> = lines.iter().map(|line| line.escape_ascii().to_string()).collect();
            assert_eq!(parse(lines), Err(Code::BadRequest), "{shown:?}");
        }
    }

    #[test]
    fn tag_list_length_is_limited() {
        let many = |n: usize| vec!["\"x\""; n].join(",").into_bytes();
        assert_eq!(parse(&[&many(CONDITION_TAGS_MAX)]), of(&[]));
        assert_eq!(parse(&[&many(CONDITION_TAGS_MAX), b"\"x\""]), Err(Code::BadRequest));
    }
}
