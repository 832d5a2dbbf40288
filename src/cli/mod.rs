//! The command-line interface, with one file per command. Commands use the REST API like any other
//! client. Only `serve` runs a node in this process, while `lab` starts nodes as child processes.
//!
//! Invariants:
//! - Only the result of a command goes to stdout. Errors and progress go to stderr.
//! - The exit code classifies the result: see `toolkit/error.rs`.

mod bench;
mod ca;
mod cluster;
mod data;
mod reference;
mod serve;
mod token;

use std::process::ExitCode;

use clap::{ArgMatches, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

use crate::lab;
use crate::toolkit::CliError;
use crate::toolkit::output::{self, OutputFormat};
use reference::{habits, help};

/// Runs the command given on the command line, and reports any error.
pub fn run() -> ExitCode {
    match parse_arguments() {
        Ok((cli, as_json)) => cli.run().unwrap_or_else(|error| error.report(as_json)),
        Err(error) if error.use_stderr() && output::is_json_requested() => {
            let text = error.render().to_string();
            CliError::Usage(text.trim().trim_start_matches("error: ").to_owned()).report(true)
        }
        Err(error) => error.exit(),
    }
}

/// Parses the command line. Also returns whether it selects JSON output.
fn parse_arguments() -> Result<(Cli, bool), clap::Error> {
    let mut command = Cli::command();
    let arguments = habits::normalize_arguments(&command, std::env::args_os().collect());

    // Rendering the grouped help page takes time, so skip it when a subcommand was given.
    if arguments.get(1).and_then(|name| command.find_subcommand(name)).is_none() {
        command = help::with_command_groups(command);
    }

    let matches = command.try_get_matches_from(arguments).map_err(habits::with_advice)?;
    let cli = Cli::from_arg_matches(&matches).map_err(|e| e.format(&mut Cli::command()))?;
    Ok((cli, is_json(&matches)))
}

/// Whether the parsed command line includes `-o json`.
fn is_json(matches: &ArgMatches) -> bool {
    let mut command = matches;
    while let Some((_, subcommand)) = command.subcommand() {
        command = subcommand;
    }

    // "format" is the field name in `Output`. Not every command has that option.
    let format = command.try_get_one::<OutputFormat>("format");
    format.is_ok_and(|format| format == Some(&OutputFormat::Json))
        || matches!(command.try_get_one("format"), Ok(Some(lab::TimelineFormat::Json)))
}

/// Run and query nodes of a3.store, a distributed key-value store.
#[derive(Debug, Parser)]
#[command(name = "a3", version)]
pub(crate) struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Dev(lab::Dev),
    Learn(lab::learn::Learn),
    Explain(reference::explain::Explain),
    Serve(serve::Serve),
    Ca(ca::Ca),
    Token(token::Token),
    #[command(aliases = ["set"])]
    Put(data::put::Put),
    Get(data::get::Get),
    #[command(aliases = ["incr", "incrby"])]
    Add(data::update::Add),
    Merge(data::update::Merge),
    #[command(aliases = ["expire"])]
    Touch(data::touch::Touch),
    #[command(aliases = ["del", "rm"])]
    Delete(data::delete::Delete),
    #[command(aliases = ["list", "keys"])]
    Ls(data::ls::Ls),
    Du(data::du::Du),
    Watch(data::watch::Watch),
    Export(data::export::Export),
    Import(data::import::Import),
    Status(cluster::status::Status),
    Where(cluster::placement::Where),
    Hints(cluster::hints::Hints),
    Events(cluster::events::Events),
    Ring(cluster::ring::Ring),
    Plan(cluster::topology::Plan),
    Join(serve::join::Join),
    Leave(cluster::topology::Leave),
    Replace(serve::join::Replace),
    Weight(cluster::topology::Weight),
    Zone(cluster::topology::Zone),
    ReplicationFactor(cluster::topology::ReplicationFactor),
    Change(cluster::topology::Change),
    Recover(cluster::topology::Recover),
    Convergence(cluster::convergence::Convergence),
    Repair(cluster::repair::Repair),
    Tombstones(cluster::tombstones::Tombstones),
    Backup(cluster::backup::Backup),
    Restore(serve::restore::Restore),
    #[command(aliases = ["ping"])]
    Health(cluster::health::Health),
    Smoke(cluster::smoke::Smoke),
    Bench(bench::Bench),
    Config(serve::config::Config),
    Openapi(reference::openapi::Openapi),
    Completions(reference::completions::Completions),
    Manual(reference::manual::Manual),
}

impl Cli {
    /// Runs the command.
    ///
    /// # Errors
    /// Returns the [`CliError`] to report. For a write, its message says whether anything was
    /// written.
    fn run(self) -> Result<ExitCode, CliError> {
        // Raise the open file limit, except for `a3 dev -- COMMAND`, whose child must inherit the
        // shell's limit.
        if !matches!(&self.command, Command::Dev(dev) if dev.wraps_command()) {
            crate::system::raise_open_file_limit();
        }

        let result = match self.command {
            // These commands return their own exit code.
            Command::Serve(command) => return command.run(),
            Command::Join(command) => return command.run(),
            Command::Replace(command) => return command.run(),
            Command::Dev(command) => return command.run(),
            Command::Learn(command) => command.run(),
            Command::Explain(command) => command.run(),
            Command::Ca(command) => command.run(),
            Command::Token(command) => command.run(),
            Command::Put(command) => command.run(),
            Command::Get(command) => command.run(),
            Command::Add(command) => command.run(),
            Command::Merge(command) => command.run(),
            Command::Touch(command) => command.run(),
            Command::Delete(command) => command.run(),
            Command::Ls(command) => command.run(),
            Command::Du(command) => command.run(),
            Command::Watch(command) => command.run(),
            Command::Export(command) => command.run(),
            Command::Import(command) => command.run(),
            Command::Status(command) => command.run(),
            Command::Where(command) => command.run(),
            Command::Hints(command) => command.run(),
            Command::Events(command) => command.run(),
            Command::Ring(command) => command.run(),
            Command::Plan(command) => command.run(),
            Command::Leave(command) => command.run(),
            Command::Weight(command) => command.run(),
            Command::Zone(command) => command.run(),
            Command::ReplicationFactor(command) => command.run(),
            Command::Change(command) => command.run(),
            Command::Recover(command) => command.run(),
            Command::Convergence(command) => command.run(),
            Command::Repair(command) => command.run(),
            Command::Tombstones(command) => command.run(),
            Command::Backup(command) => command.run(),
            Command::Restore(command) => command.run(),
            Command::Health(command) => command.run(),
            Command::Smoke(command) => command.run(),
            Command::Bench(command) => command.run(),
            Command::Config(command) => command.run(),
            Command::Openapi(command) => command.run(),
            Command::Completions(command) => command.run(),
            Command::Manual(command) => command.run(),
        };

        result.map(|()| ExitCode::SUCCESS)
    }
}
