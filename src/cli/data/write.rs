//! Sends a write and prints its receipt, for all commands that write a single key.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};

use a3_ports::Entropy as _;
use a3_types::limits::VALUE_BYTES_CEILING;
use bytes::Bytes;
use clap::Args;
use hyper::Method;
use hyper::header::{HeaderMap, HeaderValue, IF_MATCH, IF_NONE_MATCH};

use super::trace::TraceArgs;
use crate::rest::records::ReceiptBody;
use crate::system::SystemEntropy;
use crate::toolkit::CliError;
use crate::toolkit::arguments::{KeyArg, parse_duration_arg};
use crate::toolkit::client::{Client, IDEMPOTENCY_KEY, KeyRequestArgs, RestResponse, block_on};
use crate::toolkit::output::{self, Output};

/// The options shared by all write commands.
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
    /// Sends a write and prints its result.
    pub(super) fn send(
        mut self,
        method: Method,
        key: &KeyArg,
        parameter: Option<String>,
        mut headers: HeaderMap,
        value: Bytes,
    ) -> Result<(), CliError> {
        headers.extend(self.request.headers());

        // Updates and conditional writes go through Paxos anyway, so adding an idempotency key
        // makes them safe to retry without reducing their availability.
        let is_conditional = method == Method::PATCH
            || parameter.as_deref() == Some("ttl=keep")
            || headers.contains_key(IF_MATCH)
            || headers.contains_key(IF_NONE_MATCH);
        if is_conditional && self.idempotency_key.is_none() {
            self.idempotency_key = random_idempotency_key();
        }
        if let Some(idempotency_key) = &self.idempotency_key {
            headers.insert(IDEMPOTENCY_KEY, idempotency_key.clone());
        }

        let path = self.request.path(key, self.trace.extend_query(parameter));
        let host = &self.request.target.host;
        let response = block_on(Client::new().send(method, host, &path, headers, value))
            .map_err(|error| self.add_retry_advice(error))?;

        self.print(response)
    }

    /// Prints the whole receipt with `-o json`. Otherwise, prints the new value after an update, or
    /// a summary after any other write.
    fn print(&self, response: RestResponse) -> Result<(), CliError> {
        let trace = self.trace.pending_trace(&self.request.target.host, &response);

        // Keep the new value as raw JSON text, because parsing it could round large numbers.
        let value = serde_json::from_slice::<ReceiptBody>(&response.body)
            .ok()
            .and_then(|receipt| receipt.value);
        if trace.is_none()
            && let Some(value) = &value
        {
            let body = String::from_utf8_lossy(&response.body);
            return output::print_line(if self.output.is_json() { &body } else { value.0.get() });
        }

        let is_strict = self.request.is_strict() || self.idempotency_key.is_some();
        let receipt = match response.error_for_status() {
            Ok(response) => response.json(),
            Err(error) if is_strict => Err(self.add_retry_advice(error.with_strict_advice())),
            Err(error) => Err(self.add_retry_advice(error)),
        };
        if self.output.is_json()
            && let Some(trace) = &trace
        {
            return trace.print_json(receipt);
        }

        let result = receipt.and_then(|receipt| {
            self.output.show(&receipt, |receipt| match value {
                Some(value) => value.0.get().to_owned(),
                None => summary(receipt),
            })
        });
        if let Some(trace) = trace {
            // Leave a blank line between the diagram and the other output. A receipt is printed
            // before the diagram, whereas an error is printed after it.
            let (before, after) = if result.is_ok() { ("\n", "") } else { ("", "\n") };
            output::print_line(&format!("{before}{}{after}", trace.diagram()))?;
        }
        result
    }

    /// If the write's outcome is unknown, says so and explains how to retry it safely.
    fn add_retry_advice(&self, error: CliError) -> CliError {
        let error = error.with_write_outcome();
        match self.idempotency_key.as_ref().and_then(|key| key.to_str().ok()) {
            Some(key) => error.with_idempotency_key(key),
            None => error,
        }
    }
}

fn random_idempotency_key() -> Option<HeaderValue> {
    let entropy = SystemEntropy::default();
    format!("{:016x}{:016x}", entropy.u64(), entropy.u64()).parse().ok()
}

/// Returns a clap parser that turns a duration, or one of `keywords`, into a `ttl` query parameter.
pub(super) fn ttl_parser(
    keywords: &'static [&str],
) -> impl Fn(&str) -> Result<String, String> + Clone + Send + Sync + 'static {
    move |text| {
        if keywords.contains(&text) {
            Ok(format!("ttl={text}"))
        } else {
            parse_duration_arg(text).map(|ttl| format!("ttl={}ms", ttl.as_millis()))
        }
    }
}

/// Resolves a value argument: `-` reads stdin, `@FILE` reads a file, and anything else is literal.
pub(super) fn read_value(value: OsString) -> Result<Bytes, CliError> {
    let bytes = value.as_bytes();
    let content = if bytes == b"-" {
        read_bounded(io::stdin())
            .map_err(|e| CliError::Failed(format!("cannot read stdin: {e}")))?
    } else if let Some(path) = bytes.strip_prefix(b"@") {
        let path = std::path::Path::new(std::ffi::OsStr::from_bytes(path));
        File::open(path)
            .and_then(read_bounded)
            .map_err(|e| CliError::Usage(format!("{}: {e}", path.display())))?
    } else {
        value.into_vec()
    };

    Ok(content.into())
}

/// Reads at most one byte more than the largest possible value. That is enough for any node to
/// refuse it, with an error that names the node's own limit.
fn read_bounded(source: impl Read) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    source.take(VALUE_BYTES_CEILING as u64 + 1).read_to_end(&mut content)?;
    Ok(content)
}

fn summary(ReceiptBody { message, version, acked, hinted, .. }: &ReceiptBody) -> String {
    let hinted: Vec<String> =
        hinted.iter().map(|(home, holder)| format!("{holder} for {home}")).collect();
    let hint_note = if hinted.is_empty() {
        String::new()
    } else {
        format!(", hint stored on {}", hinted.join(", "))
    };
    let replicas = if acked.is_empty() { "no home replica".to_owned() } else { acked.join(", ") };

    format!("{message} version {version} on {replicas}{hint_note}")
}
