//! End-to-end tests of the REST API, which call real in-process nodes over HTTP.
//!
//! Reading order:
//! - `values`, `responses`: keys and values, then statuses, versions and receipts
//! - `conditions`, `expiry`, `errors`: conditional writes, values that expire, errors
//! - `updates`: counters, merges, and writes that keep the expiry time
//! - `tools`, `tfstate`: compatibility with other HTTP tools, and the Terraform backend
//! - `outage`: a home replica fails and returns
//! - `missing_quorum`: two of five nodes are down
//! - `batch`, `listing`, `watch`: requests that involve many keys
//! - `export_import`, `import_formats`, `interrupted_export_import`: export and import
//! - `change`, `repair`, `tombstones`, `views`: topology changes, repair and the state of a cluster
//! - `clocks`: timestamps in the future
//! - `traces`: the steps of a request
//! - `revocations`: revoking a token, and the effect on its client
//! - `tokens`: the permissions of clients in a cluster with a CA
//! - `browser`, `console`, `proxies`: cross-origin requests, the console, and reverse proxies

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod batch;
mod browser;
mod change;
mod clocks;
mod conditions;
mod console;
mod errors;
mod expiry;
mod export_import;
mod generated_clients;
mod harness;
mod import_formats;
mod interrupted_export_import;
mod listing;
mod missing_quorum;
mod outage;
mod proxies;
mod repair;
mod responses;
mod revocations;
#[path = "../support/mod.rs"]
mod support;
mod tfstate;
mod tokens;
mod tombstones;
mod tools;
mod traces;
mod updates;
mod values;
mod views;
mod waiting;
mod watch;
