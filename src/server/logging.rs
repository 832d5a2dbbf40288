//! Sets up the destination and the format of log lines.
//!
//! Logging never blocks or stops the node. If a line cannot be written, because the disk is full
//! or the pipe is closed or stalled, only that line is lost.

use std::io::IsTerminal as _;
use std::sync::Arc;

use tracing_subscriber::{EnvFilter, fmt};
#[cfg(feature = "otlp")]
use tracing_subscriber::{Layer as _, layer::SubscriberExt as _, util::SubscriberInitExt as _};

use super::ServeError;
use super::log_queue::LogQueue;
use super::metrics::LOG_LINES_DROPPED;
use crate::config::{Config, LogFormat};

/// The filter directive that `DEBUG_LOG` adds.
const DEBUG_LOG_DIRECTIVE: &str = "a3::events=debug";

/// A guard that flushes the log when dropped. Keep it alive for as long as the node logs.
#[derive(Debug)]
pub(crate) struct Logging {
    queue: Arc<LogQueue>,
    #[cfg(feature = "otlp")]
    _trace_exporter: Option<super::traces::TraceExporter>,
}

impl Drop for Logging {
    fn drop(&mut self) {
        self.queue.wait_until_written();
    }
}

/// Sends the log to stderr. By default, the format is text on a terminal and JSON lines otherwise.
/// Must be called from within the node's runtime.
///
/// # Errors
/// Fails if logging was already set up in this process.
pub(crate) fn init(config: &Config) -> Result<Logging, ServeError> {
    let filter = log_filter(config)?;
    let is_terminal = std::io::stderr().is_terminal();
    let json = match config.log_format {
        LogFormat::Auto => !is_terminal,
        LogFormat::Text => false,
        LogFormat::Json => true,
    };
    let queue = LogQueue::start(std::io::stderr(), &LOG_LINES_DROPPED)
        .map_err(|e| ServeError::Logging(e.to_string()))?;

    #[cfg(feature = "otlp")]
    if let Some(traces) = super::traces::TraceExporter::start(config)? {
        let lines = fmt::layer()
            .with_writer(Arc::clone(&queue))
            .with_ansi(is_terminal)
            .log_internal_errors(false);
        let lines = if json { lines.json().flatten_event(true).boxed() } else { lines.boxed() };
        let subscriber =
            tracing_subscriber::registry().with(lines.with_filter(filter)).with(traces.layer());
        subscriber.try_init().map_err(|e| ServeError::Logging(e.to_string()))?;

        for warning in &traces.warnings {
            tracing::warn!("{warning}");
        }
        return Ok(Logging { queue, _trace_exporter: Some(traces) });
    }

    let lines = fmt()
        .with_env_filter(filter)
        .with_writer(Arc::clone(&queue))
        .with_ansi(is_terminal)
        .log_internal_errors(false);
    let result = if json { lines.json().flatten_event(true).try_init() } else { lines.try_init() };
    result.map_err(|e| ServeError::Logging(e.to_string()))?;

    #[cfg(not(feature = "otlp"))]
    warn_if_tracing_requested();
    Ok(Logging {
        queue,
        #[cfg(feature = "otlp")]
        _trace_exporter: None,
    })
}

fn log_filter(config: &Config) -> Result<EnvFilter, ServeError> {
    let directives = if config.debug_log {
        format!("{},{DEBUG_LOG_DIRECTIVE}", config.log_filter)
    } else {
        config.log_filter.clone()
    };

    EnvFilter::builder()
        .parse(directives)
        .map_err(|e| ServeError::LogSetting(format!("LOG_FILTER: {e}")))
}

#[cfg(not(feature = "otlp"))]
fn warn_if_tracing_requested() {
    for name in ["OTEL_EXPORTER_OTLP_ENDPOINT", "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT"] {
        if std::env::var_os(name).is_some() {
            tracing::warn!(
                "{name} has no effect: this binary was built without the `otlp` feature"
            );
        }
    }
}
