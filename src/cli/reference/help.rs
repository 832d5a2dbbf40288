//! The page of `a3 --help`. clap has one list of commands, so this file renders one for each group.

use clap::Command;

/// The headings with their commands, in the order in which people need them.
const GROUPS: &[(&str, &[&str])] = &[
    (
        "Data",
        &["put", "get", "delete", "ls", "du", "add", "merge", "touch", "watch", "import", "export"],
    ),
    ("Try and learn", &["dev", "learn", "explain"]),
    (
        "Inspect a cluster",
        &["status", "health", "where", "ring", "events", "hints", "convergence", "tombstones"],
    ),
    ("Run and secure nodes", &["serve", "config", "ca", "token"]),
    (
        "Change the members",
        &["join", "leave", "replace", "weight", "zone", "replication-factor", "plan", "change"],
    ),
    ("Back up and repair", &["backup", "restore", "repair", "recover"]),
    ("Tools", &["smoke", "bench", "openapi", "completions", "manual"]),
];

pub(super) const END: &str = "\
To begin, run `a3 dev`, and in another terminal `a3 put color blue`.
`a3 help COMMAND` shows the options of a command.

Exit codes: 0 done, 1 failed, 2 usage, 3 not found, 4 condition false,
69 unavailable, 78 configuration.";

/// Returns the program with a help page that lists its commands in groups.
pub(in crate::cli) fn with_groups(program: Command) -> Command {
    let style = *program.get_styles().get_header();
    let mut page = "{about}\n\n{usage-heading} {usage}\n\n".to_owned();
    for (heading, names) in GROUPS {
        let commands = names.iter().filter_map(|name| program.find_subcommand(name)).zip(0..);
        let list = Command::new("group")
            .subcommands(commands.map(|(command, place)| command.clone().display_order(place)))
            .disable_help_subcommand(true)
            .help_template("{subcommands}")
            .render_help();
        page.push_str(&format!("{style}{heading}:{style:#}\n{}\n", list.ansi()));
    }
    page.push_str(&format!("{style}Options:{style:#}\n{{options}}{{after-help}}"));
    program.help_template(page).after_help(END)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Cli;
    use clap::CommandFactory as _;

    #[test]
    fn each_command_is_in_one_group() {
        let program = Cli::command();
        let mut known: Vec<_> = program.get_subcommands().map(Command::get_name).collect();
        let mut listed: Vec<_> = GROUPS.iter().flat_map(|(_, names)| *names).copied().collect();
        known.sort_unstable();
        listed.sort_unstable();
        assert_eq!(listed, known);
    }
}
