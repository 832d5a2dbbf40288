//! `a3 recover --accept-loss`: lets nodes continue with databases that may lack acknowledged writes.
//!
//! The command works on files instead of calling a node, because there may be no member left that
//! can serve a request.

use std::path::{Path, PathBuf};

use serde_json::json;

use crate::toolkit::CliError;
use crate::toolkit::output::{self, Output};

/// Records the consent in each data directory that needs it. Changes nothing unless all of them
/// have a database to continue with.
pub(super) fn run(dirs: &[PathBuf], output: Output) -> Result<(), CliError> {
    let mut incomplete = Vec::new();
    for dir in dirs {
        if needs_consent(dir)? {
            incomplete.push(dir);
        }
    }
    if incomplete.is_empty() {
        return Err(CliError::Failed(
            "nothing was changed: none of these directories is known to have lost writes".into(),
        ));
    }

    let mut accepted = Vec::new();
    for dir in incomplete {
        a3_storage::accept_loss(dir).map_err(|e| CliError::for_path(dir, e))?;
        accepted.push(dir.display().to_string());
    }

    if output.is_json() {
        return output::print_json(&json!({ "accepted": accepted }));
    }
    for dir in accepted {
        output::print_line(&format!("{dir}: will continue with what its database contains"))?;
    }
    output::print_line(
        "Acknowledged writes may be missing, including conditional writes and locks.\n\
         Make sure that all nodes of the cluster are stopped, and then start them again.",
    )
}

fn needs_consent(dir: &Path) -> Result<bool, CliError> {
    let refusal = |reason| CliError::Failed(format!("nothing was changed: {reason}"));

    match a3_storage::find_problem(dir).map_err(|error| refusal(error.to_string()))? {
        None => Ok(false),
        Some(problem) if problem.can_accept_loss() => Ok(true),
        Some(problem) => {
            Err(refusal(format!("{} has no database to continue with: {problem}", dir.display())))
        }
    }
}
