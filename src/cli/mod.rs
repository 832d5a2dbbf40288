//! The command line, with one file for each command. Commands use REST like any other client. Only
//! `serve` contains a node, and `dev` starts nodes as separate processes.
//!
//! Invariants:
//! - Only the result of a command goes to stdout. Errors and progress go to stderr.
//! - The exit code classifies the result: see [`CliError`].

mod arguments;
mod bench;
mod ca;
mod client;
mod cluster;
mod data;
mod dev;
mod dev_control;
mod error;
mod output;
mod reference;
mod serve;
mod token;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::{ArgMatches, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

pub use error::CliError;
use output::OutputFormat;
use reference::{habits, help};

/// Runs the command of this process, and prints its error.
pub fn run() -> ExitCode {
    let mut command = Cli::command();
    let arguments = habits::usual_form(&command, std::env::args_os().collect());
    // Rendering the groups takes time, and a command such as `a3 get` never shows them.
    if arguments.get(1).and_then(|name| command.find_subcommand(name)).is_none() {
        command = help::with_groups(command);
    }
    let matches = command.try_get_matches_from(arguments).map_err(habits::with_advice);
    let parsed = matches.and_then(|matches| {
        let cli = Cli::from_arg_matches(&matches).map_err(|e| e.format(&mut Cli::command()))?;
        Ok((cli, is_json(&matches)))
    });
    match parsed {
        Ok((cli, as_json)) => cli.run().unwrap_or_else(|error| error.report(as_json)),
        Err(error) if error.use_stderr() && asks_for_json(std::env::args_os().skip(1)) => {
            let text = error.render().to_string();
            CliError::Usage(text.trim().trim_start_matches("error: ").to_owned()).report(true)
        }
        Err(error) => error.exit(),
    }
}

/// Whether arguments that cannot be parsed have `-o json`.
fn asks_for_json(arguments: impl Iterator<Item = OsString>) -> bool {
    let arguments: Vec<OsString> = arguments.take_while(|argument| argument != "--").collect();
    let is = |argument: &OsString, names: &[&str]| names.iter().any(|name| argument == name);
    arguments.iter().any(|one| is(one, &["-ojson", "-o=json", "--output=json"]))
        || arguments.windows(2).any(|two| is(&two[0], &["-o", "--output"]) && two[1] == "json")
}

/// Whether the options of the command have `-o json`.
fn is_json(matches: &ArgMatches) -> bool {
    let mut command = matches;
    while let Some((_, subcommand)) = command.subcommand() {
        command = subcommand;
    }
    // The name of the field in `Output`. Some commands have no output to format.
    let format = command.try_get_one::<OutputFormat>("format");
    format.is_ok_and(|format| format == Some(&OutputFormat::Json))
        || matches!(command.try_get_one("format"), Ok(Some(dev::TimelineFormat::Json)))
}

/// Run and query nodes of a3.store, a distributed key-value store.
#[derive(Debug, Parser)]
#[command(name = "a3", version)]
pub struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Dev(dev::Dev),
    Learn(dev::learn::Learn),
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
    /// Returns the [`CliError`] to print and exit with. For a write, its text says whether anything
    /// was written.
    fn run(self) -> Result<ExitCode, CliError> {
        // The command of `a3 dev -- COMMAND` must inherit the limit of the user's shell.
        if !matches!(&self.command, Command::Dev(dev) if dev.wraps_command()) {
            crate::system::open_files_max();
        }
        let done = match self.command {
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
        done.map(|()| ExitCode::SUCCESS)
    }
}
