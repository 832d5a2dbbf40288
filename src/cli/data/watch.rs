//! `a3 watch`: prints changes, each on its own line.
//!
//! If its stream ends or falls silent, a watch continues at the next node. It knows the given
//! addresses, and fetches those of the members when it begins.

use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use serde::Serialize;
use tokio::time::{sleep, timeout};

use crate::cli::CliError;
use crate::cli::arguments::{PrefixArgs, shown};
use crate::cli::client::{Client, Host, HostArgs, block_on, download, fetch, within};
use crate::cli::output::{self, Output};
use crate::rest::cluster::ClusterBody;
use crate::rest::key_bytes;
use crate::rest::records::KeyChangeBody;

/// A stream without any event for this long is lost. Nodes send a cursor every 3 s.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(7);
/// How long a node may take to begin, before the next one is tried.
const START_TIMEOUT: Duration = Duration::from_secs(5);
/// How long changes wait for the list of members, if other nodes are known already.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause before the next node is tried.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of attempts in a row without an event.
const TRIES: usize = 60;
/// Maximum size of an event, in bytes. Apart from the key, events are small.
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
    /// Resume after this cursor. With `-o json`, the last change of each group has a cursor.
    #[arg(long)]
    cursor: Option<String>,
    /// Exit after this many changes.
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    #[command(flatten)]
    asked: HostArgs,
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

struct WatchProgress {
    cursor: Option<String>,
    left: u64,
    /// Whether an event has arrived since the last attempt.
    received: bool,
}

impl Watch {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        block_on(self.watch())
    }

    async fn watch(&self) -> Result<(), CliError> {
        let client = Client::new();
        let mut hosts = vec![self.asked.host.clone()];
        if let several @ [_, _, ..] = self.asked.host.addresses() {
            hosts.extend(several.iter().cloned().map(Host::of));
        }
        let mut progress = WatchProgress {
            cursor: self.cursor.clone(),
            left: self.limit.unwrap_or(u64::MAX),
            received: false,
        };
        let (mut at, mut tries) = (0, 0);
        loop {
            let host = hosts[at % hosts.len()].clone();
            let lost = match self.follow(&client, &host, &mut hosts, &mut progress).await {
                Ok(()) => return Ok(()),
                Err(lost) if lost.is_unavailable() => lost,
                Err(error) => return Err(error),
            };
            tries = if std::mem::take(&mut progress.received) { 1 } else { tries + 1 };
            // Before the first cursor, each given node gets one attempt.
            let has_tried_all =
                tries >= hosts.len() || at == 0 && matches!(lost, CliError::Unreachable(_));
            if tries >= TRIES || progress.cursor.is_none() && has_tried_all {
                return Err(lost);
            }
            let failed = host.in_use();
            host.set_in_use(None);
            at += 1;
            // The next host may be another name of the same node, which may hang.
            if failed.is_some() && client.address(&hosts[at % hosts.len()]).await.ok() == failed {
                at += 1;
            }
            eprintln!("{lost}; continuing at {}", hosts[at % hosts.len()]);
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Prints the changes from one node until the limit is reached.
    async fn follow(
        &self,
        client: &Client,
        host: &Host,
        hosts: &mut Vec<Host>,
        progress: &mut WatchProgress,
    ) -> Result<(), CliError> {
        let mut body = within(
            START_TIMEOUT,
            host,
            download(host, &self.path(), headers(progress.cursor.as_deref())?),
        )
        .await?;
        let limit = if hosts.len() > 1 { MEMBERS_TIMEOUT } else { START_TIMEOUT };
        if let Ok(Ok(cluster)) =
            timeout(limit, fetch::<ClusterBody>(client, host, "/cluster")).await
        {
            let members = cluster.members.iter();
            let addresses = members.filter_map(|member| host.beside(&member.http_address).ok());
            addresses.for_each(|address| {
                if !hosts.contains(&address) {
                    hosts.push(address)
                }
            });
        }
        let mut events = SseReader::default();
        loop {
            let piece = next_piece(host, &mut body).await?;
            for event in events.of(&piece)? {
                progress.received = true;
                progress.cursor = event.id.clone().or(progress.cursor.take());
                if event.name == "gone" {
                    return Err(CliError::from_response(410, event.data.as_bytes()));
                }
                if !event.is_change() {
                    continue;
                }
                progress.left -= 1;
                if !self.print(&event)? || progress.left == 0 {
                    return Ok(());
                }
            }
        }
    }

    fn path(&self) -> String {
        format!("/watch?prefix={}", percent_encode(self.prefix.bytes(), NON_ALPHANUMERIC))
    }

    /// Prints a change. Returns false if the reader has closed the pipe.
    fn print(&self, event: &SseEvent) -> Result<bool, CliError> {
        let unknown = |_| {
            CliError::Failed("the response is not a stream of changes: is this an a3 node?".into())
        };
        let change: KeyChangeBody<'_> = serde_json::from_str(&event.data).map_err(unknown)?;
        if !self.output.is_json() {
            let name = shown(&key_bytes(&change.key, change.key_base64.as_deref()));
            return output::put(
                format!("{:<6}  {:<20}  {name}\n", event.name, change.version).as_bytes(),
            );
        }
        let line = WatchLine { event: &event.name, change, cursor: event.id.as_deref() };
        let line = serde_json::to_string(&line)
            .map_err(|e| CliError::Failed(format!("cannot format the JSON: {e}")))?;
        output::put(format!("{line}\n").as_bytes())
    }
}

/// Returns a header with the cursor. In the path it could be too long, next to a long prefix in a
/// large cluster.
fn headers(cursor: Option<&str>) -> Result<HeaderMap, CliError> {
    let bad = |_| CliError::Usage("--cursor must be a cursor from a3 watch -o json".into());
    let cursor = cursor.map(|cursor| HeaderValue::from_str(cursor).map_err(bad)).transpose()?;
    Ok(cursor
        .into_iter()
        .map(|cursor| (HeaderName::from_static("last-event-id"), cursor))
        .collect())
}

/// Returns the next piece of a stream.
async fn next_piece(host: &Host, body: &mut Incoming) -> Result<Bytes, CliError> {
    let lost = |why: &str| CliError::Unavailable(format!("{host}: {why}"));
    loop {
        let frame = timeout(SILENCE_TIMEOUT, body.frame())
            .await
            .map_err(|_| lost("the stream timed out"))?;
        let frame = frame.ok_or_else(|| lost("the stream ended"))?;
        if let Ok(piece) = frame.map_err(|_| lost("the stream was interrupted"))?.into_data() {
            return Ok(piece);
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
    /// Whether the event is a change of a key. Other events only contain a cursor.
    fn is_change(&self) -> bool {
        !self.data.is_empty() && self.name != "cursor"
    }
}

/// Splits a stream into events (WHATWG HTML, section 9.2.6). Nodes end lines with a line feed
/// alone.
#[derive(Debug, Default)]
struct SseReader {
    buffer: Vec<u8>,
}

impl SseReader {
    /// Returns the events that this piece completes.
    fn of(&mut self, piece: &[u8]) -> Result<Vec<SseEvent>, CliError> {
        self.buffer.extend_from_slice(piece);
        let mut events = Vec::new();
        while let Some(end) = self.buffer.windows(2).position(|two| two == b"\n\n") {
            let text = String::from_utf8_lossy(&self.buffer[..end]).into_owned();
            self.buffer.drain(..end + 2);
            let mut event = SseEvent::default();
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
            events.push(event);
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
        let stream = "id: a\nretry: 1000\n\nevent: put\ndata: {\"key\":\"k: 1\"}\n\n:\n\nevent: delete\ndata:x\nid: b\n\n";
        let wanted = [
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
                .flat_map(|piece| events.of(piece).unwrap())
                .collect();
            assert_eq!(parsed, wanted, "{size}");
        }
        assert!(SseReader::default().of(&vec![b'x'; EVENT_BYTES_MAX + 1]).is_err());
    }

    #[test]
    fn event_with_only_a_cursor_is_no_change() {
        let is_change = |name, data| event(name, data, Some("a")).is_change();
        assert!(
            is_change("put", "{\"key\":\"k\"}")
                && !is_change("cursor", "{\"key\":\"\"}")
                && !is_change("", "")
        );
    }

    #[test]
    fn watch_request_has_the_given_prefix_and_cursor() {
        let path = |arguments: &[&str]| {
            Command::parse_from(["watch"].iter().chain(arguments)).watch.path()
        };
        assert_eq!([path(&[]), path(&["a/b"])], ["/watch?prefix=", "/watch?prefix=a%2Fb"]);
        assert_eq!(headers(Some("x_y-z")).unwrap()["last-event-id"], "x_y-z");
        assert!(headers(None).unwrap().is_empty() && headers(Some("a\nb")).is_err());
        assert!(Command::try_parse_from(["watch", "--limit", "0"]).is_err());
    }
}
