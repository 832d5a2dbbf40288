//! Exports traces over OTLP (gRPC). This requires the feature `otlp` and the variable
//! `OTEL_EXPORTER_OTLP_ENDPOINT` or `OTEL_EXPORTER_OTLP_TRACES_ENDPOINT`. OpenTelemetry's library
//! reads the other variables, and this file reports those that it does not support. The traces are
//! the requests of clients, and their events are the log lines of `DEBUG_LOG`. Exporting therefore
//! costs as much as these lines.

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

/// Users name this target in `LOG_FILTER`, so it does not follow the path of the module.
const LOG_TARGET: &str = "a3::cli::serve::traces";
/// The log target that is exported.
const EXPORTED: &str = "a3::events";

/// Exports traces. When it is dropped, it sends the last ones.
#[derive(Debug)]
pub(super) struct Traces {
    provider: SdkTracerProvider,
    /// One sentence for each variable that has no effect.
    pub(super) warnings: Vec<String>,
}

impl Traces {
    /// Starts the export. Returns `None` if no endpoint is set. Call it within the runtime that the
    /// exporter should use.
    ///
    /// # Errors
    /// If the variables are invalid.
    pub(super) fn begin(config: &Config) -> Result<Option<Self>, ServeError> {
        if !is_enabled(variable) {
            return Ok(None);
        }
        let exporter = SpanExporter::builder().with_tonic().build();
        let exporter = exporter
            .map_err(|e| ServeError::LogSetting(format!("OTEL_EXPORTER_OTLP_ENDPOINT: {e}")))?;
        let provider = SdkTracerProvider::builder()
            .with_batch_exporter(exporter)
            .with_resource(resource(config))
            .build();
        Ok(Some(Self { provider, warnings: without_effect(variable) }))
    }

    pub(super) fn layer<S>(&self) -> impl Layer<S> + use<S>
    where
        S: Subscriber + for<'span> LookupSpan<'span>,
    {
        let layer = tracing_opentelemetry::layer().with_tracer(self.provider.tracer("a3"));
        layer.with_filter(Targets::new().with_target(EXPORTED, tracing::Level::DEBUG))
    }
}

impl Drop for Traces {
    fn drop(&mut self) {
        if let Err(error) = self.provider.shutdown() {
            tracing::warn!(target: LOG_TARGET, %error, "cannot send the last traces");
        }
    }
}

/// Returns the value of a variable. An empty one counts as not set, as the specification says.
fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Returns the variable of the exporter for traces, or else the one for all signals.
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

/// Returns a sentence for each variable of the exporter that has no effect. They are no errors, as
/// they may be meant for other programs.
fn without_effect(variable: impl Fn(&str) -> Option<String>) -> Vec<String> {
    let of_protocol = exporter_variable(&variable, "PROTOCOL").filter(|(_, value)| value != "grpc");
    let of_tls = ["CERTIFICATE", "CLIENT_KEY", "CLIENT_CERTIFICATE"]
        .into_iter()
        .filter_map(|name| exporter_variable(&variable, name));
    let ignored = of_protocol.into_iter().chain(of_tls);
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
    match variable("OTEL_SERVICE_NAME") {
        Some(name) => resource.with_service_name(name).build(),
        None => resource.build(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_of_the_exporter_count_or_are_reported() {
        let with = |set: &'static [(&'static str, &'static str)]| {
            move |name: &str| {
                set.iter().find(|(n, _)| *n == name).map(|(_, value)| (*value).to_owned())
            }
        };
        const ENDPOINT: (&str, &str) = ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://a:4317");
        assert!(!is_enabled(with(&[])) && is_enabled(with(&[ENDPOINT])));
        assert!(is_enabled(with(&[("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "http://a:4317")])));
        assert!(!is_enabled(with(&[ENDPOINT, ("OTEL_SDK_DISABLED", "TRUE")])));
        assert!(!is_enabled(with(&[ENDPOINT, ("OTEL_TRACES_EXPORTER", "none")])));
        assert_eq!(without_effect(with(&[("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc")])), [""; 0]);
        let ignored = without_effect(with(&[
            ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc"),
            ("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "http/protobuf"),
            ("OTEL_EXPORTER_OTLP_CERTIFICATE", "ca.pem"),
        ]));
        assert!(
            ignored.len() == 2
                && ignored[0].starts_with("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL=http/protobuf has")
                && ignored[1].starts_with("OTEL_EXPORTER_OTLP_CERTIFICATE=ca.pem has"),
            "{ignored:?}"
        );
    }
}
