//! The options and the receipt of all commands that write one key.

use std::ffi::OsString;
use std::io::Read as _;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};

use a3_ports::Entropy as _;
use bytes::Bytes;
use clap::Args;
use hyper::Method;
use hyper::header::{HeaderMap, HeaderValue, IF_MATCH, IF_NONE_MATCH};

use super::trace::TraceArgs;
use crate::cli::CliError;
use crate::cli::arguments::{KeyArg, duration};
use crate::cli::client::{Client, IDEMPOTENCY_KEY, KeyRequestArgs, block_on};
use crate::cli::output::{self, Output};
use crate::rest::records::ReceiptBody;
use crate::system::SystemEntropy;

/// The options of a write.
#[derive(Debug, Args)]
pub(super) struct WriteArgs {
    #[command(flatten)]
    pub(super) request: KeyRequestArgs,
    /// Unique ID that makes the write safe to retry. A retry with the same ID returns the original
    /// result instead of writing again. Updates and conditional writes get a random ID by default.
    #[arg(long, value_name = "KEY")]
    idempotency_key: Option<HeaderValue>,
    #[command(flatten)]
    trace: TraceArgs,
    #[command(flatten)]
    pub(super) output: Output,
}

impl WriteArgs {
    /// Sends a write and prints its receipt: all of it as JSON, else its value or a summary.
    pub(super) fn send(
        self,
        method: Method,
        key: &KeyArg,
        parameter: Option<String>,
        mut headers: HeaderMap,
        value: Bytes,
    ) -> Result<(), CliError> {
        headers.extend(self.request.headers());
        // The key's register decides these writes anyway, so a name costs them no availability.
        let is_conditional = method == Method::PATCH
            || parameter.as_deref() == Some("ttl=keep")
            || [IF_MATCH, IF_NONE_MATCH].iter().any(|name| headers.contains_key(name));
        let name = self.idempotency_key.or_else(|| is_conditional.then(random_name).flatten());
        headers.extend(name.clone().map(|name| (IDEMPOTENCY_KEY, name)));
        let is_strict = self.request.is_strict() || name.is_some();
        let of_write = |error: CliError| match name.as_ref().and_then(|name| name.to_str().ok()) {
            Some(name) => error.of_write().with_idempotency_key(name),
            None => error.of_write(),
        };
        let path = self.request.path(key, self.trace.parameters(parameter));
        let host = &self.request.asked.host;
        let response = block_on(Client::new().send(method, host, &path, headers, value));
        let response = response.map_err(of_write)?;
        let trace = self.trace.of(host, &response);
        // From the text, so that its numbers are exact.
        let value = serde_json::from_slice(&response.body).ok().and_then(|r: ReceiptBody| r.value);
        if let (Some(value), None) = (&value, &trace) {
            let body = String::from_utf8_lossy(&response.body);
            return output::line(if self.output.is_json() { &body } else { value.0.get() });
        }
        let receipt = response
            .success()
            .map_err(|e| if is_strict { e.of_strict_request() } else { e })
            .map_err(of_write)
            .and_then(|response| response.json());
        if let Some(trace) = trace.as_ref().filter(|_| self.output.is_json()) {
            return trace.print_json(receipt);
        }
        let result = receipt.and_then(|receipt| {
            self.output.show(&receipt, |receipt| {
                value.map_or_else(|| summary(receipt), |value| value.0.get().to_owned())
            })
        });
        if let Some(trace) = trace {
            let diagram = trace.diagram();
            // An error follows the diagram.
            output::line(&if result.is_ok() {
                format!("\n{diagram}")
            } else {
                format!("{diagram}\n")
            })?;
        }
        result
    }
}

fn random_name() -> Option<HeaderValue> {
    let entropy = SystemEntropy::default();
    format!("{:016x}{:016x}", entropy.u64(), entropy.u64()).parse().ok()
}

/// Parses a duration or one of these words, and returns it as the parameter `ttl`.
pub(super) fn ttl_parameter(
    words: &'static [&str],
) -> impl Fn(&str) -> Result<String, String> + Clone + Send + Sync + 'static {
    move |text| match words.contains(&text) {
        true => Ok(format!("ttl={text}")),
        false => duration(text).map(|ttl| format!("ttl={}ms", ttl.as_millis())),
    }
}

/// Returns the bytes of an argument: itself, a file for `@FILE`, or stdin for `-`.
pub(super) fn read_value(value: OsString) -> Result<Bytes, CliError> {
    let bytes = value.as_bytes();
    if bytes == b"-" {
        let mut all = Vec::new();
        std::io::stdin()
            .lock()
            .read_to_end(&mut all)
            .map_err(|e| CliError::Failed(format!("cannot read stdin: {e}")))?;
        return Ok(all.into());
    }
    if let Some(path) = bytes.strip_prefix(b"@") {
        let path = std::path::Path::new(std::ffi::OsStr::from_bytes(path));
        let content =
            std::fs::read(path).map_err(|e| CliError::Usage(format!("{}: {e}", path.display())))?;
        return Ok(content.into());
    }
    Ok(value.into_vec().into())
}

fn summary(ReceiptBody { message, version, acked, hinted, .. }: &ReceiptBody) -> String {
    let hinted: Vec<String> = hinted.iter().map(|(home, by)| format!("{by} for {home}")).collect();
    let kept = if hinted.is_empty() {
        String::new()
    } else {
        format!(", hint stored on {}", hinted.join(", "))
    };
    format!("{message} version {version} on {}{kept}", acked.join(", "))
}
