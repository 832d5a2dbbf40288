//! `a3 dev timeline`: prints what a running `a3 dev` has recorded about a key.

pub(super) mod service;

use std::io::{self, IsTerminal as _};
use std::path::{Path, PathBuf};

use a3_ports::Clock as _;
use a3_timeline::{EventKind, Story, Timeline, draw, draw_story};
use a3_types::units::parse_duration;
use clap::{Args, ValueEnum};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};

use crate::system::SystemClock;
use crate::toolkit::arguments::{KeyArg, key_parser};
use crate::toolkit::dev_control::request::ControlRequest;
use crate::toolkit::dev_control::socket::{find_cluster_dir, send_request};
use crate::toolkit::{CliError, output};
use service::{RecentKeyRow, TimelineReply};

#[derive(Debug, Args)]
pub(super) struct TimelineArgs {
    /// Key to show [default: list the most recently used keys].
    #[arg(value_parser = key_parser(), required_if_eq("format", "svg"))]
    key: Option<KeyArg>,
    /// Start at this Unix time, in milliseconds, or this long ago, such as 10s.
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    since: Option<u64>,
    /// Show every event, instead of collapsing repetitions and leaving out older messages.
    #[arg(long)]
    all: bool,
    /// Cluster directory [default: A3_DEV_DIR, or the directory of the cluster that was started
    /// without --dir].
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Output format: one sentence per event, JSON, or an SVG diagram.
    #[arg(short = 'o', long = "output", value_enum, default_value_t, value_name = "FORMAT")]
    format: TimelineFormat,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum TimelineFormat {
    #[default]
    #[value(aliases = ["table", "wide"])]
    Text,
    Json,
    Svg,
}

/// Parses the argument of `--since` into a Unix time in milliseconds.
fn parse_since(text: &str) -> Result<u64, &'static str> {
    if let Ok(unix_ms) = text.parse() {
        return Ok(unix_ms);
    }

    let age = parse_duration(text)
        .ok_or("must be a duration such as 10s, or a Unix time in milliseconds")?;
    let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
    Ok(SystemClock.wall_ms().saturating_sub(age_ms))
}

impl TimelineArgs {
    pub(super) async fn run(&self) -> Result<(), CliError> {
        self.print().await.map_err(|error| match error {
            CliError::Unavailable(reason) => CliError::Unavailable(format!(
                "{reason}\n  Only a3 dev records timelines. On other clusters, a3 get --trace \
                 shows a single request"
            )),
            error => error,
        })
    }

    async fn print(&self) -> Result<(), CliError> {
        let dir = match &self.dir {
            Some(dir) => dir.clone(),
            None => find_cluster_dir().await?,
        };
        let Some(KeyArg(key)) = &self.key else { return self.print_keys(&dir).await };

        let timeline = fetch(&dir, key, self.since).await?;

        // Scripts and lessons count lines, so only a terminal gets collapsed text.
        let should_collapse = !self.all && io::stdout().is_terminal();
        let rendered = match self.format {
            TimelineFormat::Json => return output::print_json(&timeline),
            TimelineFormat::Text if !should_collapse => render_text(&Story::complete(&timeline)),
            TimelineFormat::Text => render_text(&Story::without_repetitions(&timeline)),
            TimelineFormat::Svg if self.all => draw_story(&Story::complete(&timeline)),
            TimelineFormat::Svg => draw(&timeline),
        };
        output::write(rendered.as_bytes())
    }

    async fn print_keys(&self, dir: &Path) -> Result<(), CliError> {
        let mut keys: Vec<RecentKeyRow> = send_request(dir, &ControlRequest::Keys).await?;
        keys.retain(|row| Some(row.at_ms) >= self.since);

        if self.format == TimelineFormat::Json {
            return output::print_json(&keys);
        }
        if keys.is_empty() {
            return output::print_line("no key has been used yet; try a3 put color blue");
        }

        let rows: Vec<_> =
            keys.into_iter().map(|row| vec![row.key, row.requests.to_string()]).collect();
        output::print_line(&output::render_rows(&["KEY", "REQUESTS"], &rows))
    }
}

/// Fetches a key's timeline from the cluster in `dir`.
///
/// # Errors
/// Fails with [`CliError::NotFound`] if nothing is recorded about the key.
pub(super) async fn fetch(
    dir: &Path,
    key: &[u8],
    since_ms: Option<u64>,
) -> Result<Timeline, CliError> {
    a3_types::Key::new(key.to_vec()).map_err(|error| CliError::Usage(error.to_string()))?;
    let key = percent_encode(key, NON_ALPHANUMERIC).to_string();
    let reply: TimelineReply =
        send_request(dir, &ControlRequest::Timeline { key, since_ms, all: None }).await?;
    Ok(reply.timeline)
}

/// Formats one line per event. Internal events are indented, so that client requests stand out.
fn render_text(story: &Story) -> String {
    let start_ms = story.events().next().map_or(0, |(event, _)| event.at_ms);
    let mut text = String::new();
    for (event, count) in story.events() {
        let indent = match event.kind {
            EventKind::Request | EventKind::Response => "",
            EventKind::Fault | EventKind::Healed | EventKind::Left | EventKind::Gap => "-- ",
            EventKind::Stored | EventKind::Hinted | EventKind::HintRemoved => "  * ",
            _ => "    ",
        };

        let seconds = event.at_ms.saturating_sub(start_ms) as f64 / 1000.0;
        text += &format!("{seconds:8.3}s  {indent}{}\n", event.text);
        if count > 1 {
            let repetition = match event.kind {
                EventKind::Request => "the first of these requests (--all shows the others)",
                _ => "the last of these responses",
            };
            text += &format!("{:11}×{count}: {repetition}\n", "");
        }
        if let Some(remark) = event.remark() {
            text += &format!("{:11}!! {remark}\n", "");
        }
    }
    text
}
