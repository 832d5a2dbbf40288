//! Reads, follows and rotates the nodes' log files.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fmt;
use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::json;
use tokio::time::sleep;

use crate::http::DEV_LOG_TARGET;
use crate::toolkit::CliError;
use crate::toolkit::dev_control::request::ControlRequest;
use crate::toolkit::dev_control::socket::request_state;
use crate::toolkit::dev_control::state::DevNodeRow;
use crate::toolkit::output::{self, Output};

/// The maximum number of bytes to read from a log at a time. Older unread output is skipped.
const READ_BYTES_MAX: u64 = 16 << 20;
/// A log is rotated once it exceeds this size.
const LOG_BYTES_MAX: u64 = 16 << 20;
/// How often `a3 dev logs` looks for new lines.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct LogLine {
    node: u16,
    text: String,
}

impl LogLine {
    /// Formats the line for the `a3 dev` terminal, which shows only advice for the user and
    /// `DEBUG_LOG` events. Returns `None` for all other lines.
    pub(super) fn format_for_terminal(&self) -> Option<String> {
        let is_event = self.text.contains("DEBUG") && self.text.contains("a3::events");
        let is_shown = is_event || self.text.contains(DEV_LOG_TARGET);
        is_shown.then(|| self.format_compact_event().unwrap_or_else(|| self.to_string()))
    }

    /// Formats an event as `[TOPIC] node: message`, omitting the timestamp and most fields.
    fn format_compact_event(&self) -> Option<String> {
        let node = self.node;
        let (_, event) = self.text.split_once(" a3::events: ")?;
        let topic = event_topic(event);
        let Some((message, fields)) = event.split_once(" key=") else {
            let message = event.trim_start_matches("anti-entropy ");
            return Some(format!("[{topic}] n{node}: {message}"));
        };

        // The key itself may contain " version=", so split at the last occurrence.
        let (key, rest) = fields.rsplit_once(" version=")?;
        let message = message.split(" node=").next()?.trim_start_matches("replicate ");
        let Some(replicas) = message.strip_prefix("write to ") else {
            return Some(format!("[{topic}] n{node}: key={key} {message}"));
        };

        let verb = if rest.ends_with("delete=true") { "delete" } else { "put" };
        let version = rest.split(' ').next()?;
        Some(format!(
            "[{topic}] n{node}: {verb} key={key} version={version}\n\
             [REPLICAS] n{node}: key={key} goes to {replicas}"
        ))
    }
}

fn event_topic(event: &str) -> &'static str {
    match event.split(' ').next().unwrap_or_default() {
        "write" => "WRITE",
        "replicate" => "REPLICATE",
        "member" => "GOSSIP",
        "anti-entropy" => "ANTI-ENTROPY",
        "tombstones" => "PURGE",
        _ if event.contains("hint") => "HINT",
        _ => "EVENT",
    }
}

impl fmt::Display for LogLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{} {}", self.node, self.text)
    }
}

#[derive(Default)]
pub(super) struct LogReader {
    /// How many bytes of each node's log have been read.
    offsets: BTreeMap<u16, u64>,
}

impl LogReader {
    /// Returns the last `count` unread lines from each node, merged in chronological order.
    pub(super) fn read(&mut self, nodes: &[DevNodeRow], count: usize) -> Vec<LogLine> {
        let mut lines = Vec::new();
        for DevNodeRow { node, log_path, .. } in nodes {
            let texts = match self.offsets.entry(*node) {
                Entry::Vacant(entry) => last_lines_of_both_copies(log_path, entry.insert(0), count),
                Entry::Occupied(entry) => last_lines(log_path, entry.into_mut(), count),
            };

            // A line without a timestamp, such as a startup error, inherits the previous line's
            // timestamp for sorting.
            let mut time = String::new();
            for text in texts {
                time = line_timestamp(&text).map_or(time, str::to_owned);
                lines.push((time.clone(), LogLine { node: *node, text }));
            }
        }

        lines.sort_by(|(a, _), (b, _)| a.cmp(b));
        lines.into_iter().map(|(_, line)| line).collect()
    }
}

fn line_timestamp(line: &str) -> Option<&str> {
    let (time, _) = line.trim_start_matches(r#"{"timestamp":""#).split_once('Z')?;
    time.starts_with(|c: char| c.is_ascii_digit()).then_some(time)
}

pub(super) fn tail(log: &Path, count: usize) -> Vec<String> {
    last_lines_of_both_copies(log, &mut 0, count)
}

/// Like [`last_lines`], for a first read. Just after a rotation, most recent lines are in the older
/// copy.
fn last_lines_of_both_copies(log: &Path, offset: &mut u64, count: usize) -> Vec<String> {
    let newer = last_lines(log, offset, count);
    if newer.len() == count {
        return newer;
    }

    let mut lines = last_lines(&older_copy(log), &mut 0, count - newer.len());
    lines.extend(newer);
    lines
}

/// Returns the last `count` complete lines after `offset`, and advances `offset` past them.
fn last_lines(log: &Path, offset: &mut u64, count: usize) -> Vec<String> {
    let mut bytes = Vec::new();
    if log_bytes(log) < *offset {
        // After a rotation, the unread lines are in the older copy. A log that was far from its
        // limit has been emptied by hand instead.
        if *offset > LOG_BYTES_MAX / 2 {
            bytes = read_complete_lines(&older_copy(log), offset).unwrap_or_default();
        }
        *offset = 0;
    }

    // A node that has never run has no log.
    bytes.extend(read_complete_lines(log, offset).unwrap_or_default());
    let text = String::from_utf8_lossy(&bytes);
    let mut lines: Vec<String> = text.lines().rev().take(count).map(str::to_owned).collect();
    lines.reverse();
    lines
}

fn read_complete_lines(log: &Path, offset: &mut u64) -> io::Result<Vec<u8>> {
    let mut file = File::open(log)?;
    let length = file.metadata()?.len();
    let start = (*offset).clamp(length.saturating_sub(READ_BYTES_MAX), length);

    file.seek(SeekFrom::Start(start))?;
    let mut bytes = Vec::new();
    file.take(READ_BYTES_MAX).read_to_end(&mut bytes)?;

    // Leave an incomplete last line for the next call.
    bytes.truncate(bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1));
    *offset = start + bytes.len() as u64;
    Ok(bytes)
}

/// Moves the contents of a log that has grown too large to its older copy. The file cannot be
/// renamed, because it is the standard error of a running node.
pub(super) fn rotate_if_large(log: &Path) -> io::Result<()> {
    if log_bytes(log) <= LOG_BYTES_MAX {
        return Ok(());
    }

    let mut file = File::options().read(true).write(true).open(log)?;
    // An earlier release may have left a much larger log.
    file.seek(SeekFrom::Start(log_bytes(log).saturating_sub(2 * LOG_BYTES_MAX)))?;
    let copied = File::create(older_copy(log)).and_then(|mut copy| io::copy(&mut file, &mut copy));

    // Truncate even without a copy, because a full disk is the likely cause.
    file.set_len(0)?;
    copied.map(drop)
}

fn older_copy(log: &Path) -> PathBuf {
    log.with_extension("log.1")
}

fn log_bytes(log: &Path) -> u64 {
    log.metadata().map_or(0, |metadata| metadata.len())
}

/// The options of `a3 dev logs`.
#[derive(Debug, clap::Args)]
pub(super) struct LogsArgs {
    /// Number of recent lines to show from each node.
    #[arg(short = 'n', long, default_value_t = 20, value_name = "N")]
    lines: usize,
    /// Print the recent lines and exit instead of following the logs.
    #[arg(long)]
    no_follow: bool,
    /// Has no effect, because logs are followed by default. Accepted for those used to `tail -f`.
    #[arg(short, long, hide = true, conflicts_with = "no_follow")]
    follow: bool,
}

impl LogsArgs {
    /// Follows the log of one node, or of all nodes, until the cluster stops.
    pub(super) async fn run(
        &self,
        dir: &Path,
        node: Option<u16>,
        format: Output,
    ) -> Result<(), CliError> {
        let mut reader = LogReader::default();
        let mut count = self.lines;
        let mut state = request_state(dir, &ControlRequest::Ls).await?;
        let render = |line: &LogLine| {
            if format.is_json() {
                format!("{}\n", json!({"node": line.node, "line": line.text}))
            } else {
                format!("{line}\n")
            }
        };

        loop {
            let nodes = match node {
                Some(node) => std::slice::from_ref(state.node(node)?),
                None => &state.nodes,
            };
            let text: String = reader.read(nodes, count).iter().map(render).collect();
            if !output::write_unless_closed(text.as_bytes())? || self.no_follow {
                return Ok(());
            }

            sleep(FOLLOW_INTERVAL).await;
            let Ok(next) = request_state(dir, &ControlRequest::Ls).await else { return Ok(()) };
            state = next;
            count = usize::MAX;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_are_short_and_begin_with_their_topic() {
        for (event, short) in [
            (
                "write to n2, n1 node=n1 key=a version=b version=7 delete=true",
                "[WRITE] n1: delete key=a version=b version=7\n\
                 [REPLICAS] n1: key=a version=b goes to n2, n1",
            ),
            ("replicate sent to n2 key=hint version=7", "[REPLICATE] n1: key=hint sent to n2"),
            ("member down node=n3", "[GOSSIP] n1: member down node=n3"),
            ("anti-entropy with n2: in sync", "[ANTI-ENTROPY] n1: with n2: in sync"),
            ("2 hints delivered to n3", "[HINT] n1: 2 hints delivered to n3"),
        ] {
            let text = format!("2026-01-01T00:00:00Z DEBUG request{{id=1}}: a3::events: {event}");
            assert_eq!(LogLine { node: 1, text }.format_for_terminal().unwrap(), short);
        }
    }

    #[test]
    fn line_is_returned_once_and_only_when_it_is_whole() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let mut offset = 0;
        let mut write_and_read = |content: &str| {
            std::fs::write(&log, content).unwrap();
            last_lines(log.path(), &mut offset, 2)
        };

        assert_eq!(write_and_read("a\nb\nc\nd"), ["b", "c"]);
        assert_eq!(write_and_read("a\nb\nc\nde\n"), ["de"]);
        assert!(write_and_read("").is_empty());
        assert_eq!(write_and_read("f\n"), ["f"], "the log was emptied by hand");
    }

    #[test]
    fn first_read_reaches_back_into_the_older_copy() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("node1.log");
        std::fs::write(older_copy(&log), "a\nb\n").unwrap();
        std::fs::write(&log, "c\n").unwrap();

        assert_eq!(tail(&log, 2), ["b", "c"]);
    }

    #[test]
    fn follower_misses_no_line_when_the_log_is_rotated() {
        use std::io::Write as _;

        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("node1.log");
        let mut stderr = File::options().create(true).append(true).open(&log).unwrap();
        stderr.set_len(LOG_BYTES_MAX).unwrap();
        let mut offset = LOG_BYTES_MAX;

        writeln!(stderr, "before").unwrap();
        rotate_if_large(&log).unwrap();
        writeln!(stderr, "after").unwrap();

        assert_eq!(last_lines(&log, &mut offset, 9), ["before", "after"]);
        assert_eq!(std::fs::read_to_string(&log).unwrap(), "after\n");
    }
}
