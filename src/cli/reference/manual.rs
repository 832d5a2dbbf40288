//! `a3 manual`: prints the man page that ships in distribution packages.

use std::io;

use clap::{Args, Command, CommandFactory as _};
use clap_mangen::Man;

use crate::cli::{Cli, CliError, output};

const CLOSING_SECTIONS: &str = r"
.SH FILES
.TP
.I /etc/a3/a3.env
Settings for a3.service.
.TP
.I /etc/a3/cluster.pem
The cluster CA, if CLUSTER_CA points to this file. It contains a private key.
.TP
.I /var/lib/a3
The node's data and identity. Never start a node from a copy while the original is running.
.SH SEE ALSO
/usr/share/doc/a3-store/docs/README.md
";

/// Print the manual page in man(7) format.
#[derive(Debug, Args)]
pub(in crate::cli) struct Manual;

impl Manual {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        output::write(&render_page().map_err(|error| CliError::Failed(error.to_string()))?)
    }
}

/// Renders a single page for all commands. By default, `clap_mangen` creates one page per command.
fn render_page() -> io::Result<Vec<u8>> {
    let mut cli = Cli::command().disable_help_subcommand(true);
    cli.build();
    let man = Man::new(cli.clone());

    let mut page = Vec::new();
    man.render_title(&mut page)?;
    man.render_name_section(&mut page)?;
    man.render_synopsis_section(&mut page)?;
    page.extend(format!(".SH DESCRIPTION\n{}\n", super::help::FOOTER).bytes());

    render_subcommands(&cli, &mut page)?;
    page.extend(CLOSING_SECTIONS.trim_start().bytes());
    Ok(page)
}

fn render_subcommands(parent: &Command, page: &mut Vec<u8>) -> io::Result<()> {
    for command in parent.get_subcommands().filter(|command| !command.is_hide_set()) {
        let man = Man::new(command.clone());
        let mut sections = Vec::new();
        man.render_synopsis_section(&mut sections)?;
        man.render_description_section(&mut sections)?;
        man.render_options_section(&mut sections)?;

        // Demote the sections to subsections under the command's own heading.
        let name = command.get_bin_name().unwrap_or_default().to_uppercase();
        let sections = String::from_utf8_lossy(&sections).replace("\n.SH ", "\n.SS ");
        page.extend(format!(".SH \"{name}\"\n{sections}").bytes());

        render_subcommands(command, page)?;
    }
    Ok(())
}

#[test]
fn manual_has_a_section_for_each_command() {
    let page = String::from_utf8(render_page().unwrap()).unwrap();
    for part in [".SH \"A3 PUT\"", ".SH \"A3 DEV KILL\"", r"\-\-ttl", "69 unavailable", ".SH FILES"]
    {
        assert!(page.contains(part), "{part}");
    }
}
