//! Sets up the destination and the format of log lines.
//!
//! Invariant: if a line cannot be written (a full disk, a pipe that is closed or not read), only
//! this line is lost.

use std::io::IsTerminal as _;
use std::sync::Arc;

use tracing_subscriber::{EnvFilter, fmt};
#[cfg(feature = "otlp")]
use tracing_subscriber::{Layer as _, layer::SubscriberExt as _, util::SubscriberInitExt as _};

use super::ServeError;
use super::log_queue::LogQueue;
use super::metrics::LOG_LINES_DROPPED;
use crate::config::{Config, LogFormat};

/// Users name this target in `LOG_FILTER`, so it does not follow the path of the module.
const LOG_TARGET: &str = "a3::cli::serve::logging";
/// The log target of the events that `DEBUG_LOG` shows.
const EVENTS: &str = "a3::events=debug";

/// Must live for as long as lines are logged.
#[derive(Debug)]
pub(crate) struct Logging {
    queue: Arc<LogQueue>,
    #[cfg(feature = "otlp")]
    _traces: Option<super::traces::Traces>,
}

impl Drop for Logging {
    fn drop(&mut self) {
        self.queue.wait_until_written();
    }
}

/// Sends log lines to stderr: text on a terminal, and one JSON object for each line elsewhere,
/// unless the settings differ. Call it within the node's runtime.
///
/// # Errors
/// If logging was already set up in this process.
pub(crate) fn init(config: &Config) -> Result<Logging, ServeError> {
    let directives = match config.debug_log {
        true => format!("{},{EVENTS}", config.log_filter),
        false => config.log_filter.clone(),
    };
    let filter = EnvFilter::builder()
        .parse(directives)
        .map_err(|e| ServeError::LogSetting(format!("LOG_FILTER: {e}")))?;
    let terminal = std::io::stderr().is_terminal();
    let json = match config.log_format {
        LogFormat::Auto => !terminal,
        LogFormat::Text => false,
        LogFormat::Json => true,
    };
    let queue = LogQueue::start(std::io::stderr(), &LOG_LINES_DROPPED)
        .map_err(|e| ServeError::Logging(e.to_string()))?;
    #[cfg(feature = "otlp")]
    if let Some(traces) = super::traces::Traces::begin(config)? {
        let lines = fmt::layer()
            .with_writer(Arc::clone(&queue))
            .with_ansi(terminal)
            .log_internal_errors(false);
        let lines = if json { lines.json().flatten_event(true).boxed() } else { lines.boxed() };
        let both =
            tracing_subscriber::registry().with(lines.with_filter(filter)).with(traces.layer());
        both.try_init().map_err(|e| ServeError::Logging(e.to_string()))?;
        traces.warnings.iter().for_each(|line| tracing::warn!(target: LOG_TARGET, "{line}"));
        return Ok(Logging { queue, _traces: Some(traces) });
    }
    let lines = fmt()
        .with_env_filter(filter)
        .with_writer(Arc::clone(&queue))
        .with_ansi(terminal)
        .log_internal_errors(false);
    let set = if json { lines.json().flatten_event(true).try_init() } else { lines.try_init() };
    set.map_err(|e| ServeError::Logging(e.to_string()))?;
    #[cfg(not(feature = "otlp"))]
    for name in ["OTEL_EXPORTER_OTLP_ENDPOINT", "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT"] {
        if std::env::var_os(name).is_some() {
            tracing::warn!(
                target: LOG_TARGET,
                "{name} has no effect: this program was built without the feature `otlp`"
            );
        }
    }
    Ok(Logging {
        queue,
        #[cfg(feature = "otlp")]
        _traces: None,
    })
}
