//! Exports traces over OTLP (gRPC). This requires the `otlp` feature and either
//! `OTEL_EXPORTER_OTLP_ENDPOINT` or `OTEL_EXPORTER_OTLP_TRACES_ENDPOINT`. The OpenTelemetry SDK
//! reads the remaining variables, and this module warns about the unsupported ones.
//!
//! Each trace is a client request, and its events are the lines that `DEBUG_LOG` would print.
//! Exporting traces is therefore about as expensive as enabling `DEBUG_LOG`.

use opentelemetry::KeyValue;
use opentelemetry::trace::TracerProvider as _;
use opentelemetry_otlp::SpanExporter;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::resource::{EnvResourceDetector, TelemetryResourceDetector};
use opentelemetry_sdk::trace::SdkTracerProvider;
use tracing::Subscriber;
use tracing_subscriber::Layer;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::registry::LookupSpan;

use super::ServeError;
use crate::config::Config;

const EXPORTED_TARGET: &str = "a3::events";

/// The trace exporter. Dropping it flushes the remaining spans.
#[derive(Debug)]
pub(super) struct TraceExporter {
    provider: SdkTracerProvider,
    /// A warning for each environment variable that is ignored.
    pub(super) warnings: Vec<String>,
}

impl TraceExporter {
    /// Starts exporting traces, or returns `None` if no endpoint is set. Must be called from within
    /// the tokio runtime that the exporter should use.
    ///
    /// # Errors
    /// Fails if the OpenTelemetry environment variables are invalid.
    pub(super) fn start(config: &Config) -> Result<Option<Self>, ServeError> {
        if !is_enabled(read_env_variable) {
            return Ok(None);
        }

        let exporter = SpanExporter::builder().with_tonic().build();
        let exporter = exporter
            .map_err(|e| ServeError::LogSetting(format!("OTEL_EXPORTER_OTLP_ENDPOINT: {e}")))?;
        let provider = SdkTracerProvider::builder()
            .with_batch_exporter(exporter)
            .with_resource(resource(config))
            .build();
        Ok(Some(Self { provider, warnings: variable_warnings(read_env_variable) }))
    }

    pub(super) fn layer<S>(&self) -> impl Layer<S> + use<S>
    where
        S: Subscriber + for<'span> LookupSpan<'span>,
    {
        let layer = tracing_opentelemetry::layer().with_tracer(self.provider.tracer("a3"));
        layer.with_filter(Targets::new().with_target(EXPORTED_TARGET, tracing::Level::DEBUG))
    }
}

impl Drop for TraceExporter {
    fn drop(&mut self) {
        if let Err(error) = self.provider.shutdown() {
            tracing::warn!(%error, "cannot flush the remaining traces");
        }
    }
}

/// Reads an environment variable. The OpenTelemetry specification treats an empty one as unset.
fn read_env_variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Returns the name and value of an exporter variable, preferring its trace-specific form.
fn exporter_variable(
    variable: impl Fn(&str) -> Option<String>,
    name: &str,
) -> Option<(String, String)> {
    [format!("OTEL_EXPORTER_OTLP_TRACES_{name}"), format!("OTEL_EXPORTER_OTLP_{name}")]
        .into_iter()
        .find_map(|name| variable(&name).map(|value| (name, value)))
}

fn is_enabled(variable: impl Fn(&str) -> Option<String>) -> bool {
    let is_set = |name, value: &str| variable(name).is_some_and(|v| v.eq_ignore_ascii_case(value));
    !is_set("OTEL_SDK_DISABLED", "true")
        && !is_set("OTEL_TRACES_EXPORTER", "none")
        && exporter_variable(&variable, "ENDPOINT").is_some()
}

/// Returns a warning for each unsupported exporter variable. Such a variable is not an error,
/// because it may be meant for another program.
fn variable_warnings(variable: impl Fn(&str) -> Option<String>) -> Vec<String> {
    let protocol = exporter_variable(&variable, "PROTOCOL").filter(|(_, value)| value != "grpc");
    let tls_variables = ["CERTIFICATE", "CLIENT_KEY", "CLIENT_CERTIFICATE"]
        .into_iter()
        .filter_map(|name| exporter_variable(&variable, name));

    let ignored = protocol.into_iter().chain(tls_variables);
    ignored
        .map(|(name, value)| {
            format!("{name}={value} has no effect: traces are sent with gRPC and without TLS")
        })
        .collect()
}

/// Describes this node. `OTEL_RESOURCE_ATTRIBUTES` and `OTEL_SERVICE_NAME` override the defaults.
fn resource(config: &Config) -> Resource {
    let node = KeyValue::new("service.instance.id", config.node.to_string());
    let version = KeyValue::new("service.version", env!("CARGO_PKG_VERSION"));
    let resource = Resource::builder_empty()
        .with_service_name("a3")
        .with_attributes([node, version])
        .with_detector(Box::new(TelemetryResourceDetector))
        .with_detector(Box::new(EnvResourceDetector::new()));
    match read_env_variable("OTEL_SERVICE_NAME") {
        Some(name) => resource.with_service_name(name).build(),
        None => resource.build(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exporter_variables_are_honored_or_reported() {
        let with = |set: &'static [(&'static str, &'static str)]| {
            move |name: &str| {
                set.iter().find(|(n, _)| *n == name).map(|(_, value)| (*value).to_owned())
            }
        };
        const ENDPOINT: (&str, &str) = ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://a:4317");

        assert!(!is_enabled(with(&[])));
        assert!(is_enabled(with(&[ENDPOINT])));
        assert!(is_enabled(with(&[("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "http://a:4317")])));
        assert!(!is_enabled(with(&[ENDPOINT, ("OTEL_SDK_DISABLED", "TRUE")])));
        assert!(!is_enabled(with(&[ENDPOINT, ("OTEL_TRACES_EXPORTER", "none")])));

        assert_eq!(variable_warnings(with(&[("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc")])), [""; 0]);
        let ignored = variable_warnings(with(&[
            ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc"),
            ("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "http/protobuf"),
            ("OTEL_EXPORTER_OTLP_CERTIFICATE", "ca.pem"),
        ]));
        assert_eq!(ignored.len(), 2, "{ignored:?}");
        assert!(ignored[0].starts_with("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL=http/protobuf has"));
        assert!(ignored[1].starts_with("OTEL_EXPORTER_OTLP_CERTIFICATE=ca.pem has"));
    }
}
