//! `a3 completions`: prints the completion script for a shell.

use clap::{Args, CommandFactory as _};
use clap_complete::{Shell, generate};

use crate::cli::{Cli, CliError, output};

/// Print the completion script for a shell.
///
/// For example: a3 completions bash > /etc/bash_completion.d/a3
#[derive(Debug, Args)]
pub(in crate::cli) struct Completions {
    shell: Shell,
}

impl Completions {
    pub(in crate::cli) fn run(self) -> Result<(), CliError> {
        let mut script = Vec::new();
        generate(self.shell, &mut Cli::command(), "a3", &mut script);
        output::write(&script)
    }
}
