//! Handles commands that users of Redis, etcdctl, Docker and similar tools may type out of habit.
//!
//! Another tool's command becomes an alias only if its arguments mean the same thing here. For the
//! rest, the error message points to the equivalent `a3` command.

use std::ffi::OsString;

use clap::Command;
use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, Error};

/// The options that may come before the subcommand. All of them take a value.
const LEADING_OPTIONS: [&str; 5] = ["--host", "--timeout", "--consistency", "--output", "-o"];

/// Commands that `a3` does not have, and what to use instead.
const UNKNOWN_COMMAND_ADVICE: &[(&[&str], &str)] = &[
    (&["setex"], "to store a value that expires: a3 put KEY VALUE --ttl 60s"),
    (
        &["setnx", "create", "lock"],
        "to store a value only if the key is new: a3 put KEY VALUE --if-absent",
    ),
    (&["decr", "decrby"], "to subtract from a counter: a3 add KEY -1"),
    (&["insert", "update", "write"], "to store a value: a3 put KEY VALUE"),
    (&["cat", "read", "mget"], "to read a value: a3 get KEY"),
    (&["exists"], "a3 get KEY exits with code 3 if the key has no value"),
    (&["ttl"], "to see when a value expires: a3 ls KEY --long"),
    (&["persist"], "to keep a value forever: a3 touch KEY none"),
    (&["remove", "unlink"], "to delete a key: a3 delete KEY; to remove a member: a3 leave NODE"),
    (&["flushall", "flushdb"], "to delete all keys: a3 delete --all"),
    (&["scan", "find"], "to list keys: a3 ls PREFIX"),
    (&["dbsize", "count", "df"], "to count keys and bytes: a3 du PREFIX"),
    (&["subscribe", "monitor"], "to follow changes: a3 watch PREFIX"),
    (
        &["dump", "save", "snapshot"],
        "to save all keys: a3 backup --cluster FOLDER, or a3 export FILE",
    ),
    (&["load", "mset"], "to load records from a file: a3 import FILE"),
    (&["info", "cluster", "member", "members", "nodes"], "to show the cluster's status: a3 status"),
    (&["start", "run", "up", "server"], "to run a test cluster: a3 dev; to run one node: a3 serve"),
    (&["stop", "down"], "Ctrl-C stops a3 dev; to stop one of its nodes: a3 dev stop NODE"),
    (&["restart"], "to restart an a3 dev node: a3 dev stop NODE, then a3 dev start NODE"),
    (&["logs"], "to follow the logs of a test cluster: a3 dev logs"),
    (&["timeline", "history"], "to see what happened to a key: a3 dev timeline KEY"),
    (
        &["partition", "isolate", "disconnect", "split"],
        "to cut a node off from the others: a3 dev cut NODE",
    ),
    (&["reconnect", "unfreeze"], "to clear all faults: a3 dev heal"),
    (
        &["kill", "crash", "pause", "cut", "slow", "delay", "clock", "fill", "freeze", "heal"],
        "to inject or clear faults, see a3 dev --help",
    ),
];

/// Rewrites the arguments into the form that clap expects. Leading options move after the command,
/// `a3 GET` becomes `a3 get`, and `a3 version` becomes `a3 --version`.
pub(in crate::cli) fn normalize_arguments(
    cli: &Command,
    mut arguments: Vec<OsString>,
) -> Vec<OsString> {
    let mut name_index = 1;
    while let Some(length) = arguments.get(name_index).and_then(leading_option_length) {
        name_index += length;
    }

    let name = arguments.get(name_index).filter(|name| !name.as_encoded_bytes().starts_with(b"-"));
    let Some(name) = name.map(|name| name.to_ascii_lowercase()) else { return arguments };
    let Some(mut command) = cli.find_subcommand(&name) else {
        // Drop the leading options, so that clap reports the unknown command rather than an
        // unexpected option.
        arguments[name_index] = if name == "version" { "--version".into() } else { name };
        arguments.drain(1..name_index);
        return arguments;
    };
    arguments[name_index] = name;

    // Move the options past any nested subcommands too, as in `a3 -o json dev ls`.
    let mut end = name_index + 1;
    while let Some(subcommand) = arguments.get(end).and_then(|name| command.find_subcommand(name)) {
        command = subcommand;
        end += 1;
    }
    arguments[1..end].rotate_left(name_index - 1);
    arguments
}

/// Returns how many arguments a leading option occupies: two for `--host n2`, one for `--host=n2`.
fn leading_option_length(argument: &OsString) -> Option<usize> {
    let text = argument.to_str()?;
    match LEADING_OPTIONS.iter().find_map(|option| text.strip_prefix(option))? {
        "" => Some(2),
        value => (value.starts_with('=') || text.starts_with("-o")).then_some(1),
    }
}

/// Replaces clap's spelling-based suggestion for an unknown command with more useful advice.
pub(in crate::cli) fn with_advice(mut error: Error) -> Error {
    // Because `a3 dev` accepts `-- COMMAND`, clap reports its unknown subcommands as arguments.
    let is_dev = error
        .get(ContextKind::Usage)
        .is_some_and(|usage| usage.to_string().contains("[-- <COMMAND>"));
    let unknown_dev_command = error
        .get(ContextKind::InvalidArg)
        .filter(|word| is_dev && !word.to_string().starts_with('-'));
    let Some(ContextValue::String(name)) =
        error.get(ContextKind::InvalidSubcommand).or(unknown_dev_command)
    else {
        return error;
    };

    let habit = UNKNOWN_COMMAND_ADVICE.iter().find(|(names, _)| names.contains(&name.as_str()));
    let dev_advice = unknown_dev_command
        .map(|word| format!("to run a command with a cluster: a3 dev -- {word}"));
    if let Some(advice) = habit.map(|(_, advice)| (*advice).to_owned()).or(dev_advice) {
        error.remove(ContextKind::SuggestedSubcommand);
        let advice = ContextValue::StyledStrs(vec![StyledStr::from(advice)]);
        error.insert(ContextKind::Suggested, advice);
    }
    error
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Cli;
    use clap::CommandFactory as _;

    #[test]
    fn leading_options_move_after_the_command() {
        for (typed, expected) in [
            ("a3 --host n2 get a", "a3 get --host n2 a"),
            ("a3 -ojson --host=get SET GET --host", "a3 set -ojson --host=get GET --host"),
            ("a3 -o json dev ls --dir d", "a3 dev ls -o json --dir d"),
            ("a3 --host n2 version", "a3 --version"),
            ("a3 --host n2 INFO", "a3 info"),
            ("a3 get version", "a3 get version"),
            ("a3 --host", "a3 --host"),
            ("a3 -V", "a3 -V"),
            ("a3", "a3"),
        ] {
            let arguments = |line: &str| line.split(' ').map(OsString::from).collect::<Vec<_>>();
            assert_eq!(normalize_arguments(&Cli::command(), arguments(typed)), arguments(expected));
        }
    }

    #[test]
    fn commands_from_other_tools_get_advice_instead_of_a_spelling_suggestion() {
        let mut cli = Cli::command();
        for (names, advice) in UNKNOWN_COMMAND_ADVICE {
            for name in *names {
                let error = cli.try_get_matches_from_mut(["a3", name, "k"]).unwrap_err();
                let text = with_advice(error).to_string();
                assert!(text.contains(advice), "{text}");
                assert!(!text.contains("similar"), "{text}");
            }
        }
    }
}
