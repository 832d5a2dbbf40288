//! The REST API from end to end: real nodes in this process, called over HTTP.
//!
//! Reading order:
//! - `values`, `responses`: keys and values, then statuses, versions and receipts
//! - `conditions`, `expiry`, `errors`: conditional writes, values that expire, errors
//! - `updates`: counters, merges, and writes that keep the expiry time
//! - `tools`, `tfstate`: the HTTP that other tools expect, and the state of Terraform
//! - `outage`: a home replica fails and returns
//! - `batch`, `listing`, `watch`: several operations, lists and changes
//! - `export_import`, `import_formats`, `interrupted_export_import`: export and import
//! - `change`, `repair`, `tombstones`, `views`: topology changes, repair and the state of a cluster
//! - `clocks`: timestamps that are ahead of the time
//! - `traces`: the steps of a request
//! - `revocations`: requests that revoke a token, and those of its client afterwards
//! - `tokens`: the permissions of clients in a cluster with a CA
//! - `browser`, `console`, `proxies`: pages of other origins, the console, and what proxies need

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod batch;
mod browser;
mod change;
#[path = "../client/mod.rs"]
mod client;
mod clocks;
mod conditions;
mod console;
mod errors;
mod expiry;
mod export_import;
mod harness;
mod import_formats;
mod interrupted_export_import;
mod listing;
mod outage;
mod proxies;
mod repair;
mod responses;
mod revocations;
#[path = "../seed/mod.rs"]
mod seed;
mod tfstate;
mod tokens;
mod tombstones;
mod tools;
mod traces;
mod updates;
mod values;
mod views;
#[path = "../waiting/mod.rs"]
mod waiting;
mod watch;
