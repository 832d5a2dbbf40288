//! `a3 manual`: prints the manual page, for packages.

use std::io;

use clap::{Args, Command, CommandFactory as _};
use clap_mangen::Man;

use crate::cli::{Cli, CliError, output};

const END: &str = r"
.SH FILES
.TP
.I /etc/a3/a3.env
the settings of the service a3.service
.TP
.I /etc/a3/cluster.pem
the CA of the cluster, if CLUSTER_CA names this file. It has a private key.
.TP
.I /var/lib/a3
the data and the identity of the node. Never start a copy of it while the original runs.
.SH SEE ALSO
/usr/share/doc/a3-store/docs/README.md
";

/// Print the manual page in man(7) format.
#[derive(Debug, Args)]
pub(in crate::cli) struct Manual;

impl Manual {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        output::write(&page().map_err(|error| CliError::Failed(error.to_string()))?)
    }
}

/// Returns one page for all commands, where `clap_mangen` would make one for each.
fn page() -> io::Result<Vec<u8>> {
    let mut program = Cli::command().disable_help_subcommand(true);
    program.build();
    let (mut page, man) = (Vec::new(), Man::new(program.clone()));
    man.render_title(&mut page)?;
    man.render_name_section(&mut page)?;
    man.render_synopsis_section(&mut page)?;
    page.extend(format!(".SH DESCRIPTION\n{}\n", super::help::END).bytes());
    commands_of(&program, &mut page)?;
    page.extend(END.trim_start().bytes());
    Ok(page)
}

fn commands_of(parent: &Command, page: &mut Vec<u8>) -> io::Result<()> {
    for command in parent.get_subcommands().filter(|command| !command.is_hide_set()) {
        let (mut sections, man) = (Vec::new(), Man::new(command.clone()));
        man.render_synopsis_section(&mut sections)?;
        man.render_description_section(&mut sections)?;
        man.render_options_section(&mut sections)?;
        let name = command.get_bin_name().unwrap_or_default().to_uppercase();
        let sections = String::from_utf8_lossy(&sections).replace("\n.SH ", "\n.SS ");
        page.extend(format!(".SH \"{name}\"\n{sections}").bytes());
        commands_of(command, page)?;
    }
    Ok(())
}

#[test]
fn manual_has_a_section_for_each_command() {
    let page = String::from_utf8(page().unwrap()).unwrap();
    for part in [".SH \"A3 PUT\"", ".SH \"A3 DEV KILL\"", r"\-\-ttl", "69 unavailable", ".SH FILES"]
    {
        assert!(page.contains(part), "{part}");
    }
}
