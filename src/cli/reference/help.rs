//! The `a3 --help` page. clap cannot group subcommands, so each group is rendered separately.

use clap::Command;

/// The groups of commands, in the order in which a new user is likely to need them.
const COMMAND_GROUPS: &[(&str, &[&str])] = &[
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

pub(super) const FOOTER: &str = "\
To begin, run `a3 dev`, and in another terminal `a3 put color blue`.
`a3 help COMMAND` shows the options of a command.

Exit codes: 0 done, 1 failed, 2 usage, 3 not found, 4 condition false,
69 unavailable, 78 configuration.";

/// Replaces the default help page with one that lists the commands in groups.
pub(in crate::cli) fn with_command_groups(cli: Command) -> Command {
    let style = *cli.get_styles().get_header();
    let mut page = "{about}\n\n{usage-heading} {usage}\n\n".to_owned();

    for (heading, names) in COMMAND_GROUPS {
        let commands = names.iter().filter_map(|name| cli.find_subcommand(name)).zip(0..);
        let list = Command::new("group")
            .subcommands(
                commands.map(|(command, position)| command.clone().display_order(position)),
            )
            .disable_help_subcommand(true)
            .help_template("{subcommands}")
            .render_help();
        page.push_str(&format!("{style}{heading}:{style:#}\n{}\n", list.ansi()));
    }

    page.push_str(&format!("{style}Options:{style:#}\n{{options}}{{after-help}}"));
    cli.help_template(page).after_help(FOOTER)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Cli;
    use clap::CommandFactory as _;

    #[test]
    fn each_command_is_in_one_group() {
        let cli = Cli::command();
        let mut known: Vec<_> = cli.get_subcommands().map(Command::get_name).collect();
        let mut listed: Vec<_> =
            COMMAND_GROUPS.iter().flat_map(|(_, names)| *names).copied().collect();
        known.sort_unstable();
        listed.sort_unstable();

        assert_eq!(listed, known);
    }
}
