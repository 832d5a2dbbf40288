//! `a3 watch`: prints changes to keys as they happen, one per line.
//!
//! If the stream closes or goes silent, the watch resumes on the next node. The candidates are the
//! addresses in `--host`, plus the members that each node reports when the watch connects to it.

use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde::Serialize;
use tokio::time::{sleep, timeout};

use crate::rest::cluster::ClusterBody;
use crate::rest::key_bytes;
use crate::rest::records::KeyChangeBody;
use crate::toolkit::CliError;
use crate::toolkit::arguments::{PrefixArgs, display_key};
use crate::toolkit::client::{Client, Host, HostArgs, block_on, download, fetch, with_timeout};
use crate::toolkit::output::{self, Output};

/// A stream that is silent for this long is considered dead. Nodes send a cursor every 3 seconds.
const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(7);
/// How long a node may take to open the stream before the next one is tried.
const STREAM_OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for refreshing the member list when a failover node is already known. It is short
/// because no changes are printed during the refresh.
const MEMBER_REFRESH_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause before the next node is tried.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The watch gives up after this many consecutive connection attempts that deliver no event.
const CONNECT_ATTEMPTS_MAX: usize = 60;
/// The maximum size of one Server-Sent Event, in bytes. Events carry no values, so this is
/// generous.
const EVENT_BYTES_MAX: usize = 1024 * 1024;

const EXAMPLES: &str = "Examples:
  a3 watch

Wait for one change below a prefix:
  a3 watch session/ --limit 1";

/// Print changes to keys as they happen.
///
/// Each line shows the operation, version and key.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(in crate::cli) struct Watch {
    #[command(flatten)]
    prefix: PrefixArgs,
    /// Resume after this cursor, taken from the `-o json` output of an earlier watch.
    #[arg(long)]
    cursor: Option<String>,
    /// Exit after this many changes.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    #[command(flatten)]
    target: HostArgs,
    #[command(flatten)]
    output: Output,
}

/// A change in the JSON output.
#[derive(Debug, Serialize)]
struct WatchLine<'a> {
    event: &'a str,
    #[serde(flatten)]
    change: KeyChangeBody<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cursor: Option<&'a str>,
}

/// The state that a watch keeps when it fails over to another node.
struct WatchProgress {
    /// The cluster that is being watched, once a node has named it.
    cluster_id: Option<String>,
    cursor: Option<String>,
    /// How many more changes to print before `--limit` is reached.
    remaining_changes: u64,
    /// Whether the current connection has delivered at least one event.
    has_received_event: bool,
}

impl Watch {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        block_on(self.watch())
    }

    async fn watch(&self) -> Result<(), CliError> {
        let client = Client::new();
        let mut hosts = vec![self.target.host.clone()];
        if let several @ [_, _, ..] = self.target.host.addresses() {
            hosts.extend(several.iter().cloned().map(Host::from_address));
        }
        let mut progress = WatchProgress {
            cluster_id: None,
            cursor: self.cursor.clone(),
            remaining_changes: self.limit.unwrap_or(u64::MAX),
            has_received_event: false,
        };

        let mut index = 0;
        let mut attempts = 0;
        loop {
            let host = hosts[index % hosts.len()].clone();
            let error = match self.stream_from_node(&client, &host, &mut hosts, &mut progress).await
            {
                Ok(()) => return Ok(()),
                Err(error) if error.is_unavailable() => error,
                Err(error) => return Err(error),
            };

            attempts =
                if std::mem::take(&mut progress.has_received_event) { 1 } else { attempts + 1 };
            // `hosts[0]` contains every address from `--host`, so if it is unreachable, all of
            // those addresses have been tried.
            let has_tried_all = attempts >= hosts.len()
                || (index == 0 && matches!(error, CliError::Unreachable(_)));
            // If the watch has no cursor to resume from yet, try each node only once.
            if attempts >= CONNECT_ATTEMPTS_MAX || (progress.cursor.is_none() && has_tried_all) {
                return Err(error);
            }

            let failed_address = host.current_address();
            host.set_current_address(None);
            index += 1;
            // Skip the next host if it is just another name for the node that failed.
            if failed_address.is_some()
                && client.choose_address(&hosts[index % hosts.len()]).await.ok() == failed_address
            {
                index += 1;
            }

            output::print_note(&format!("{error}; reconnecting to {}", hosts[index % hosts.len()]));
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Prints the changes from one node until the limit is reached.
    async fn stream_from_node(
        &self,
        client: &Client,
        host: &Host,
        hosts: &mut Vec<Host>,
        progress: &mut WatchProgress,
    ) -> Result<(), CliError> {
        if let Some(cluster_id) = &progress.cluster_id
            && *host != self.target.host
        {
            with_timeout(STREAM_OPEN_TIMEOUT, host, client.check_membership(host, cluster_id))
                .await?;
        }

        let headers = cursor_header(progress.cursor.as_deref())?;
        let mut body =
            with_timeout(STREAM_OPEN_TIMEOUT, host, download(host, &self.request_path(), headers))
                .await?;
        if let Some(cluster_id) = discover_members(client, host, hosts).await {
            progress.cluster_id = Some(cluster_id);
        }

        let mut events = SseReader::default();
        loop {
            let data = next_data(host, &mut body).await?;
            for event in events.feed(&data)? {
                progress.has_received_event = true;
                progress.cursor = event.id.clone().or(progress.cursor.take());
                if event.name == "gone" {
                    return Err(CliError::from_response(410, event.data.as_bytes()));
                }
                if !event.is_change() {
                    continue;
                }

                progress.remaining_changes -= 1;
                if !self.print(&event)? || progress.remaining_changes == 0 {
                    return Ok(());
                }
            }
        }
    }

    fn request_path(&self) -> String {
        format!("/watch?prefix={}", percent_encode(self.prefix.bytes(), NON_ALPHANUMERIC))
    }

    /// Prints a change. Returns false if the reader has closed the pipe.
    fn print(&self, event: &SseEvent) -> Result<bool, CliError> {
        let invalid_event = |_| {
            CliError::Failed("the response is not a stream of changes: is this an a3 node?".into())
        };
        let change: KeyChangeBody<'_> = serde_json::from_str(&event.data).map_err(invalid_event)?;

        if !self.output.is_json() {
            let name = display_key(&key_bytes(&change.key, change.key_base64.as_deref()));
            return output::write_unless_closed(
                format!("{:<6}  {:<20}  {name}\n", event.name, change.version).as_bytes(),
            );
        }

        let line = WatchLine { event: &event.name, change, cursor: event.id.as_deref() };
        let line = serde_json::to_string(&line)
            .map_err(|e| CliError::Failed(format!("cannot serialize to JSON: {e}")))?;
        output::write_unless_closed(format!("{line}\n").as_bytes())
    }
}

/// Adds the cluster's members to the hosts that the watch can fail over to. Returns the cluster's
/// ID, or `None` if the request fails.
async fn discover_members(client: &Client, host: &Host, hosts: &mut Vec<Host>) -> Option<String> {
    let limit = if hosts.len() > 1 { MEMBER_REFRESH_TIMEOUT } else { STREAM_OPEN_TIMEOUT };
    let request = fetch::<ClusterBody>(client, host, "/cluster");
    let cluster = timeout(limit, request).await.ok()?.ok()?;

    for member in &cluster.members {
        if let Ok(member_host) = host.for_member(&member.http_address)
            && !hosts.contains(&member_host)
        {
            hosts.push(member_host);
        }
    }
    Some(cluster.cluster_id)
}

/// Puts the cursor in a header. In a large cluster, the cursor and a long prefix together might not
/// fit in the URL.
fn cursor_header(cursor: Option<&str>) -> Result<HeaderMap, CliError> {
    let Some(cursor) = cursor else { return Ok(HeaderMap::new()) };

    let value = HeaderValue::from_str(cursor)
        .map_err(|_| CliError::Usage("--cursor must be a cursor from a3 watch -o json".into()))?;
    Ok(HeaderMap::from_iter([(HeaderName::from_static("last-event-id"), value)]))
}

/// Returns the next data frame. A watch has no natural end, so a closed stream is an error.
async fn next_data(host: &Host, body: &mut Incoming) -> Result<Bytes, CliError> {
    let unavailable = |reason: &str| CliError::Unavailable(format!("{host}: {reason}"));

    loop {
        let frame = timeout(STREAM_IDLE_TIMEOUT, body.frame())
            .await
            .map_err(|_| unavailable("the stream timed out"))?
            .ok_or_else(|| unavailable("the stream ended"))?
            .map_err(|_| unavailable("the stream was interrupted"))?;
        if let Ok(data) = frame.into_data() {
            return Ok(data);
        }
    }
}

/// A Server-Sent Event.
#[derive(Debug, Default, PartialEq, Eq)]
struct SseEvent {
    name: String,
    data: String,
    id: Option<String>,
}

impl SseEvent {
    fn parse(text: &str) -> Self {
        let mut event = Self::default();
        for line in text.lines() {
            let (field, value) = line.split_once(':').unwrap_or((line, ""));
            let value = value.strip_prefix(' ').unwrap_or(value);

            match field {
                "event" => value.clone_into(&mut event.name),
                "data" => event.data.push_str(value),
                "id" => event.id = Some(value.to_owned()),
                _ => {}
            }
        }
        event
    }

    /// Whether the event reports a change to a key, rather than just advancing the cursor.
    fn is_change(&self) -> bool {
        !self.data.is_empty() && self.name != "cursor"
    }
}

/// Splits a stream into events (WHATWG HTML, section 9.2.6). Only LF line endings are supported,
/// because nodes never send any other kind.
#[derive(Debug, Default)]
struct SseReader {
    buffer: Vec<u8>,
}

impl SseReader {
    /// Buffers more of the stream, and returns the events that are now complete.
    fn feed(&mut self, data: &[u8]) -> Result<Vec<SseEvent>, CliError> {
        self.buffer.extend_from_slice(data);

        let mut events = Vec::new();
        while let Some(end) = self.buffer.windows(2).position(|pair| pair == b"\n\n") {
            events.push(SseEvent::parse(&String::from_utf8_lossy(&self.buffer[..end])));
            self.buffer.drain(..end + 2);
        }

        if self.buffer.len() > EVENT_BYTES_MAX {
            return Err(CliError::Failed(
                "an event is longer than 1 MiB: is this an a3 node?".into(),
            ));
        }
        Ok(events)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Command {
        #[command(flatten)]
        watch: Watch,
    }

    fn event(name: &str, data: &str, id: Option<&str>) -> SseEvent {
        SseEvent { name: name.into(), data: data.into(), id: id.map(str::to_owned) }
    }

    #[test]
    fn events_are_parsed_from_pieces_of_any_size() {
        let stream = "id: a\nretry: 1000\n\n\
                      event: put\ndata: {\"key\":\"k: 1\"}\n\n\
                      :\n\n\
                      event: delete\ndata:x\nid: b\n\n";
        let expected = [
            event("", "", Some("a")),
            event("put", "{\"key\":\"k: 1\"}", None),
            event("", "", None),
            event("delete", "x", Some("b")),
        ];

        for size in [1, 2, 7, 1_000] {
            let mut events = SseReader::default();
            let parsed: Vec<SseEvent> = stream
                .as_bytes()
                .chunks(size)
                .flat_map(|data| events.feed(data).unwrap())
                .collect();
            assert_eq!(parsed, expected, "{size}");
        }

        assert!(SseReader::default().feed(&vec![b'x'; EVENT_BYTES_MAX + 1]).is_err());
    }

    #[test]
    fn event_with_only_a_cursor_is_not_a_change() {
        let is_change = |name, data| event(name, data, Some("a")).is_change();

        assert!(is_change("put", "{\"key\":\"k\"}"));
        assert!(!is_change("cursor", "{\"key\":\"\"}"));
        assert!(!is_change("", ""));
    }

    #[test]
    fn watch_request_has_the_given_prefix_and_cursor() {
        let path = |arguments: &[&str]| {
            Command::parse_from(["watch"].iter().chain(arguments)).watch.request_path()
        };
        assert_eq!([path(&[]), path(&["a/b"])], ["/watch?prefix=", "/watch?prefix=a%2Fb"]);

        assert_eq!(cursor_header(Some("x_y-z")).unwrap()["last-event-id"], "x_y-z");
        assert!(cursor_header(None).unwrap().is_empty());
        assert!(cursor_header(Some("a\nb")).is_err());

        assert!(Command::try_parse_from(["watch", "--limit", "0"]).is_err());
    }
}
