//! `/kv`: lists keys in order, either one page at a time or as a stream of lines.

use std::sync::Arc;
use std::time::Duration;

use a3_node::listing::{KeyPage, ListRequest};
use a3_protocol::peers::patience::Timeout;
use a3_types::limits::{DELIMITER_BYTES_MAX, KEY_BYTES_MAX, LISTING_ITEMS_MAX};
use a3_types::{Direction, FeatureLevel, Key, KeyRange, Level};
use axum::extract::State;
use axum::http::header::{CONTENT_TYPE, LINK, VARY};
use axum::http::{HeaderMap, HeaderValue, Uri};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use utoipa::openapi::{KnownFormat, ObjectBuilder, SchemaFormat, Type};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::list_documents::{write_line, write_page_lines};
use super::list_pages::PageReader;
use super::list_stream::{PageTimeouts, PageWriter, stream_pages};
use super::timeout::{Scope, default_timeout};
use crate::http::problem::{Code, Problem};
use crate::http::request::accept::prefers;
use crate::http::request::cursor::{self, CursorKind};
use crate::http::request::parameter::{
    FLAG, LISTING_LEVEL, PREFIX, ParameterKind, TIMEOUT, custom_format, string_schema,
};
use crate::http::request::query::parameters;
use crate::http::request::shares::Requester;
use crate::http::response::budget::serialize_json;
use crate::http::{Api, ApiState};
use crate::rest::records::{ListingEndBody, ListingEndLine, ListingLineBody, PageBody};

const DEFAULT_PAGE_SIZE: usize = 100;
const NDJSON: &str = "application/x-ndjson";
const CURSOR_RULE: &str = "the `next` value from a previous page";
const CURSOR_PATTERN: &str = "^[A-Za-z0-9_-]{6,1500}$";

pub(in crate::http) const LISTING_LEVEL_HELP: &str = "Which nodes are read for each slot. `quorum` \
    (default): a majority of the slot's group, so the result reflects every write that was \
    acknowledged at `quorum` or above. `one`: a single home replica, so the result may be stale.";

pub(in crate::http) fn routes() -> OpenApiRouter<Arc<ApiState>> {
    OpenApiRouter::new().routes(routes!(list))
}

parameters! {
    ListParameters {
        prefix: Bytes = PREFIX, "Lists only keys with this percent-encoded prefix.";
        after: Key = BOUND,
            "Lists only keys that sort after this percent-encoded key, which does not have to \
             exist.";
        before: Key = BOUND,
            "Lists only keys that sort before this percent-encoded key, which does not have to \
             exist.";
        reverse: bool = FLAG, "Lists the keys in descending order.";
        cursor: (Direction, Bytes) = DIRECTED_CURSOR,
            "The previous page's `next` value, valid on any node. Repeat the other parameters.";
        limit: usize = LIMIT,
            "The maximum number of keys and common prefixes on the page, from 1 to 1000. The \
             default is 100. Not supported when streaming.";
        delimiter: Bytes = DELIMITER,
            "A separator of 1 to 64 bytes that groups keys, like `/` in a file system. Keys that \
             contain the delimiter after the prefix are rolled up into a common prefix, which \
             extends through the first such delimiter and is listed once.";
        values: bool = FLAG, "Includes each key's value in the listing.";
        consistency: Level = LISTING_LEVEL, LISTING_LEVEL_HELP;
        partial: bool = FLAG,
            "Skips slots that lack a quorum and lists them in `unreachable_slots` instead of \
             returning 503.";
        timeout: Duration = TIMEOUT,
            "The timeout for each page, from 50ms to 60s. The default is the node's \
             REQUEST_TIMEOUT. When it expires, the keys found so far are returned.";
    }
}

const BOUND: ParameterKind<Key> = ParameterKind::new(
    "a key of 1 to 1024 bytes",
    |bytes| Key::new(bytes.to_vec()).ok(),
    || string_schema().min_length(Some(1)).max_length(Some(KEY_BYTES_MAX)),
);

pub(in crate::http) const CURSOR: ParameterKind<Bytes> = ParameterKind::new(
    CURSOR_RULE,
    |text| decode_cursor(Direction::Forward, text),
    || custom_format("cursor", CURSOR_PATTERN),
);

const DIRECTED_CURSOR: ParameterKind<(Direction, Bytes)> = ParameterKind::new(
    CURSOR_RULE,
    |text| {
        let decode = |direction| Some((direction, decode_cursor(direction, text)?));
        decode(Direction::Forward).or_else(|| decode(Direction::Reverse))
    },
    || custom_format("cursor", CURSOR_PATTERN),
);

const LIMIT: ParameterKind<usize> = ParameterKind::new(
    "a number from 1 to 1000",
    |text| {
        let limit = std::str::from_utf8(text).ok()?.parse().ok()?;
        (matches!(text[0], b'1'..=b'9') && limit <= LISTING_ITEMS_MAX).then_some(limit)
    },
    || {
        let int32 = SchemaFormat::KnownFormat(KnownFormat::Int32);
        let number = ObjectBuilder::new().schema_type(Type::Integer).format(Some(int32));
        number.minimum(Some(1)).maximum(Some(LISTING_ITEMS_MAX))
    },
);

const DELIMITER: ParameterKind<Bytes> = ParameterKind::new(
    "1 to 64 bytes long",
    |bytes| (1..=DELIMITER_BYTES_MAX).contains(&bytes.len()).then(|| Bytes::copy_from_slice(bytes)),
    || string_schema().min_length(Some(1)).max_length(Some(DELIMITER_BYTES_MAX)),
);

/// List keys
///
/// Lists keys across the whole cluster, sorted bytewise. Each slot needs a quorum, or just one home
/// replica with `consistency=one`.
///
/// A page ends when it reaches `limit` entries or about 1 MiB, or after 10,000 keys have been
/// examined. It may therefore be short or even empty while more keys remain, so keep paging until
/// `next` is null. Each page is a separate read. Keys that exist throughout the listing appear
/// exactly once, while keys written or deleted during the listing may or may not appear.
///
/// With `Accept: application/x-ndjson`, the entire listing is streamed as JSON Lines. The last line
/// contains `end` on success or `error` on failure. A node serves up to 64 streams at a time.
#[utoipa::path(
    get, path = "/kv", operation_id = "listKeys", tag = "kv",
    params(ListParameters),
    responses(
        (
            status = 200,
            description = "One page, or all keys as a stream of lines.",
            content((PageBody = "application/json"), (ListingLineBody = "application/x-ndjson")),
            headers(
                (
                    "Link" = String,
                    description = "The URL of the next page, with `rel=\"next\"`. Absent on the \
                        last page and for a stream."
                ),
            ),
        ),
    ),
)]
async fn list(
    State(api): Api,
    client: Requester,
    headers: HeaderMap,
    uri: Uri,
) -> Result<Response, Problem> {
    let is_stream = prefers(&headers, NDJSON, "application/json");
    let (request, timeout) = parse_list_request(&uri, is_stream)?;
    let timeout = timeout.map_or_else(|| default_timeout(&api, Scope::Lookup), Timeout::from);
    let direction = request.range.direction;
    check_direction(&api, direction)?;

    if is_stream {
        let end = ListingEndBody { strict: true, ..ListingEndBody::default() };
        let writer = ListingWriter { direction, end };
        let timeouts = PageTimeouts { per_page: timeout, retry_window: Duration::ZERO };
        return stream_pages(&api, &client, request, timeouts, NDJSON, writer).await;
    }

    let reader = PageReader { api, client, request, timeout };
    let (page, memory) = reader.read(timeout.duration).await?;
    let response = page_response(&reader.request, &page, memory.bytes);
    Ok(memory.attach_to(response).await)
}

/// Refuses a reverse listing while a member might ignore the direction.
fn check_direction(api: &ApiState, direction: Direction) -> Result<(), Problem> {
    if direction == Direction::Reverse
        && let Some(ring) = api.node.ring()
        && ring.topology.features < FeatureLevel::REVERSE_SCANS
    {
        let detail = "a reverse listing needs a3.store 0.14.0 on every member, so upgrade the \
                      nodes first, and remove FEATURE_LEVEL_MAX";
        return Err(Problem::new(Code::UpgradeUnfinished, detail));
    }
    Ok(())
}

fn page_response(request: &ListRequest, page: &KeyPage, bytes: usize) -> Response {
    let cursor =
        page.next.as_ref().map(|position| encode_cursor(request.range.direction, position));
    let link = cursor.as_ref().and_then(|cursor| next_page_link(request, cursor));

    let headers = [(CONTENT_TYPE, "application/json"), (VARY, "accept")];
    let body = PageBody::from_page(page, request.level, cursor);
    let mut response = (headers, serialize_json(&body, bytes)).into_response();
    if let Some(link) = link {
        response.headers_mut().insert(LINK, link);
    }
    response
}

/// Parses the query into a request and a per-page timeout.
fn parse_list_request(
    uri: &Uri,
    is_stream: bool,
) -> Result<(ListRequest, Option<Duration>), Problem> {
    let (params, mut query) = ListParameters::read(uri.query());
    let direction = Direction::from_reverse(params.reverse.unwrap_or_default());
    let mut range = KeyRange {
        from: params.after.map(|key| Direction::Forward.past_key(&key)).unwrap_or_default(),
        before: params.before.map(|key| key.bytes().clone()),
        direction,
    };
    match params.cursor {
        Some((of, position)) if of == direction => range = range.rest_at(position),
        Some(_) => query.add_error("cursor", "must be from a listing in the same direction"),
        None => {}
    }
    if is_stream && params.limit.is_some() {
        query.add_error("limit", "must not be set for a stream, which lists all keys");
    }
    query.finish()?;

    let request = ListRequest {
        prefix: params.prefix.unwrap_or_default(),
        delimiter: params.delimiter.unwrap_or_default(),
        range,
        limit: if is_stream {
            LISTING_ITEMS_MAX
        } else {
            params.limit.unwrap_or(DEFAULT_PAGE_SIZE)
        },
        values: params.values.unwrap_or_default(),
        partial: params.partial.unwrap_or_default(),
        level: params.consistency.unwrap_or(Level::Quorum),
    };
    Ok((request, params.timeout))
}

fn cursor_kind(direction: Direction) -> CursorKind {
    match direction {
        Direction::Forward => CursorKind::Listing,
        Direction::Reverse => CursorKind::ReverseListing,
    }
}

pub(in crate::http) fn encode_cursor(direction: Direction, position: &[u8]) -> String {
    cursor::encode(cursor_kind(direction), position)
}

fn decode_cursor(direction: Direction, text: &[u8]) -> Option<Bytes> {
    cursor::decode(cursor_kind(direction), text)
        .filter(|position| position.len() <= KEY_BYTES_MAX + 1)
}

/// Returns a `Link` header that points to the next page.
fn next_page_link(request: &ListRequest, cursor: &str) -> Option<HeaderValue> {
    let ListRequest { prefix, delimiter, range, limit, values, partial, level } = request;

    // The cursor takes the place of the bound at which the listing has started.
    let is_reverse = range.direction == Direction::Reverse;
    let far_bound = if is_reverse {
        ("after", range.from.strip_suffix(&[0]).unwrap_or_default())
    } else {
        ("before", range.before.as_deref().unwrap_or_default())
    };

    let mut query = String::new();
    for (name, bytes) in [("prefix", &prefix[..]), ("delimiter", &delimiter[..]), far_bound] {
        if !bytes.is_empty() {
            query.push_str(&format!("{name}={}&", percent_encode(bytes, NON_ALPHANUMERIC)));
        }
    }
    for (name, is_set) in [("reverse", is_reverse), ("values", *values), ("partial", *partial)] {
        if is_set {
            query.push_str(&format!("{name}=true&"));
        }
    }
    if *level != Level::Quorum {
        query.push_str(&format!("consistency={level}&"));
    }

    format!("</kv?{query}limit={limit}&cursor={cursor}>; rel=\"next\"").parse().ok()
}

/// Writes a streamed listing, and counts the keys for the summary on the last line.
struct ListingWriter {
    direction: Direction,
    end: ListingEndBody,
}

impl PageWriter for ListingWriter {
    fn write_page(&mut self, page: &KeyPage, lines: &mut Vec<u8>) -> Result<(), Problem> {
        self.end.add(page);
        write_page_lines(page, self.direction, lines);
        Ok(())
    }

    fn write_end(&self, lines: &mut Vec<u8>) {
        write_line(&ListingEndLine { end: self.end.clone() }, lines);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(query: &str, is_stream: bool) -> Result<ListRequest, Vec<String>> {
        match parse_list_request(&format!("/kv?{query}").parse().unwrap(), is_stream) {
            Ok((request, _)) => Ok(request),
            Err(problem) => {
                let body: serde_json::Value = serde_json::from_slice(&problem.body("r")).unwrap();
                let listed = body["parameters"].as_array().unwrap();
                Err(listed.iter().map(|p| p["name"].as_str().unwrap().to_owned()).collect())
            }
        }
    }

    #[test]
    fn all_invalid_parameters_are_listed() {
        let bad = parse("prefix=%zz&after=&limit=1001&delimiter=&cursor=nope&values=1&more", false)
            .unwrap_err();
        assert_eq!(bad, ["prefix", "more", "after", "cursor", "limit", "delimiter", "values"]);

        for limit in ["0", "-1", "01", "1e2", "1001", ""] {
            assert_eq!(parse(&format!("limit={limit}"), false).unwrap_err(), ["limit"], "{limit}");
        }

        assert_eq!(parse("limit=5", true).unwrap_err(), ["limit"]);
        let turned = format!("reverse&cursor={}", encode_cursor(Direction::Forward, b"b"));
        assert_eq!(parse(&turned, false).unwrap_err(), ["cursor"]);

        let long = "x".repeat(KEY_BYTES_MAX + 1);
        let bad = parse(&format!("prefix={long}&after={long}&delimiter={}", "x".repeat(65)), false)
            .unwrap_err();
        assert_eq!(bad, ["prefix", "after", "delimiter"]);
    }

    #[test]
    fn link_keeps_the_bound_at_which_the_listing_ends() {
        for (direction, flag) in [(Direction::Forward, ""), (Direction::Reverse, "&reverse")] {
            let first = parse(&format!("after=a&before=z{flag}"), false).unwrap();

            let link = next_page_link(&first, &encode_cursor(direction, b"m")).unwrap();

            let query = link.to_str().unwrap().split(['?', '>']).nth(1).unwrap();
            assert_eq!(parse(query, false).unwrap().range, first.range.rest_at("m".into()));
        }
    }

    #[test]
    fn valid_query_is_decoded_to_bytes() {
        let request =
            parse("prefix=a%2F%ff&after=a%2Fb&limit=7&delimiter=%2F&values&partial=true", false)
                .unwrap();
        let expected = ListRequest {
            prefix: Bytes::from_static(b"a/\xff"),
            delimiter: Bytes::from_static(b"/"),
            range: KeyRange { from: Bytes::from_static(b"a/b\0"), ..KeyRange::default() },
            limit: 7,
            values: true,
            partial: true,
            level: Level::Quorum,
        };
        assert_eq!(request, expected);

        let link = next_page_link(&request, "abc").unwrap();
        assert_eq!(
            link,
            "</kv?prefix=a%2F%FF&delimiter=%2F&values=true&partial=true&limit=7&cursor=abc>; rel=\"next\""
        );

        let plain = parse("", false).unwrap();
        assert_eq!(plain.limit, 100);
        assert!(plain.range == KeyRange::default());
        assert_eq!(parse("", true).unwrap().limit, 1000);
    }
}
