//! Runs the lines of a lesson, each in a new `sh`. Variables pass from one line to the next.
//!
//! Invariant: no process of a line outlives the line, even if its future is dropped. Each line has
//! its own process group, which is killed at its end.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::Command;
use tokio::time::timeout;

use crate::cli::CliError;

/// How long a line of a lesson may take. A topology change takes minutes on an overloaded machine.
const LINE_TIMEOUT: Duration = Duration::from_secs(600);
/// The maximum size of the output that is kept of a line, in bytes.
const OUTPUT_BYTES_MAX: usize = 16 << 10;
/// The maximum size of the output that the program itself reads, in bytes.
const DOCUMENT_BYTES_MAX: usize = 1 << 20;
/// The maximum size of all variables, in bytes. Linux starts no program with a variable of 128 KiB.
const VARIABLES_BYTES_MAX: usize = 120 << 10;

/// Reads the variables from stdin, runs the line in `$1`, and writes the variables to stderr. All
/// output of the line goes to stdout, so that results and errors stay in their order.
const SCRIPT: &str = r#"exec 3>&2 2>&1
a3() { "$A3_PROGRAM" "$@"; }
eval "$(cat)"
set -a
eval "$1" 3>&-
set -- "$?"
export -p >&3
exit "$1""#;
/// The variables before the first line. The path is for programs that start `a3`, such as `xargs`.
const FIRST_VARIABLES: &str = r#"PATH="${A3_PROGRAM%/*}:$PATH""#;

#[derive(Debug)]
pub(in crate::cli) struct ShellResult {
    /// Both stdout and stderr.
    pub(in crate::cli) output: String,
    /// `None` if the line was killed.
    pub(in crate::cli) exit_code: Option<i32>,
}

/// A shell in which `a3` is this program, and uses one cluster of `a3 dev`.
#[derive(Debug)]
pub(in crate::cli) struct LessonShell {
    program: PathBuf,
    dir: OsString,
    /// The commands that restore the variables of the last line.
    variables: Vec<u8>,
    /// When the current lesson began, in Unix milliseconds. `a3 dev timeline` begins there.
    pub(in crate::cli) since_ms: u64,
}

/// Kills a process group when it is dropped.
struct ProcessGroup(Option<Pid>);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        // The group is usually empty by now.
        let _ = self.0.map(|group| kill_process_group(group, Signal::KILL));
    }
}

impl LessonShell {
    pub(in crate::cli) fn new(program: PathBuf, dir: &Path) -> Self {
        Self { program, dir: dir.into(), variables: FIRST_VARIABLES.into(), since_ms: 0 }
    }

    pub(in crate::cli) fn forget_variables(&mut self) {
        self.variables = FIRST_VARIABLES.into();
    }

    /// Runs a line, and returns the beginning of its output.
    pub(in crate::cli) async fn capture(&mut self, line: &str) -> Result<ShellResult, CliError> {
        self.run_limited(line, OUTPUT_BYTES_MAX).await
    }

    /// Runs a line whose output is a document for this program.
    pub(in crate::cli) async fn query(&mut self, line: &str) -> Result<ShellResult, CliError> {
        self.run_limited(line, DOCUMENT_BYTES_MAX).await
    }

    /// Runs a line that writes to stdout by itself, for as long as it takes.
    pub(in crate::cli) async fn pass_through(
        &mut self,
        line: &str,
    ) -> Result<ShellResult, CliError> {
        self.run(line, Stdio::inherit(), 0).await.map_err(cannot_run)
    }

    async fn run_limited(&mut self, line: &str, bytes_max: usize) -> Result<ShellResult, CliError> {
        let result = timeout(LINE_TIMEOUT, self.run(line, Stdio::piped(), bytes_max)).await;
        let killed = |_| {
            let output = format!("(the line was killed after {} s)", LINE_TIMEOUT.as_secs());
            Ok(ShellResult { output, exit_code: None })
        };
        result.unwrap_or_else(killed).map_err(cannot_run)
    }

    async fn run(
        &mut self,
        line: &str,
        stdout: Stdio,
        bytes_max: usize,
    ) -> io::Result<ShellResult> {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", SCRIPT, "sh", line]);
        command.env("A3_PROGRAM", &self.program).env("A3_DEV_DIR", &self.dir).env("A3_HOST", "n1");
        command.env("A3_TIMELINE_SINCE", self.since_ms.to_string());
        command.stdin(Stdio::piped()).stdout(stdout).stderr(Stdio::piped());
        let mut child = command.process_group(0).spawn()?;
        let group = ProcessGroup(child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)));
        let (stdin, stdout, stderr) =
            (child.stdin.take(), child.stdout.take(), child.stderr.take());
        let ended = async {
            if let Some(mut stdin) = stdin {
                // If the shell has ended early, its exit code reports that.
                let _ = stdin.write_all(&self.variables).await;
            }
            let status = child.wait().await;
            // A job in the background would keep the pipes open.
            drop(group);
            status
        };
        let (status, (output, is_whole), (variables, are_whole)) =
            tokio::try_join!(ended, read(stdout, bytes_max), read(stderr, VARIABLES_BYTES_MAX))?;
        let mut output = String::from_utf8_lossy(&output).trim_end().to_owned();
        if !is_whole {
            output.push_str(&format!("\n(the output is cut off after {} KiB)", bytes_max >> 10));
        }
        if !are_whole {
            let limit = VARIABLES_BYTES_MAX >> 10;
            output.push_str(&format!("\n(the variables exceed {limit} KiB, and are not kept)"));
        } else if !variables.is_empty() {
            // They are empty after `exit`, or after a syntax error.
            self.variables = variables;
        }
        Ok(ShellResult { output, exit_code: status.code() })
    }
}

fn cannot_run(error: io::Error) -> CliError {
    CliError::Failed(format!("cannot run /bin/sh: {error}"))
}

/// Reads a pipe to its end. Returns its first bytes, and whether they are all.
async fn read(
    pipe: Option<impl AsyncRead + Unpin>,
    bytes_max: usize,
) -> io::Result<(Vec<u8>, bool)> {
    let (Some(mut pipe), mut bytes) = (pipe, Vec::new()) else { return Ok((Vec::new(), true)) };
    (&mut pipe).take(bytes_max as u64).read_to_end(&mut bytes).await?;
    let rest = tokio::io::copy(&mut pipe, &mut tokio::io::sink()).await?;
    Ok((bytes, rest == 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell() -> LessonShell {
        LessonShell::new("/bin/echo".into(), Path::new("/a dir"))
    }

    #[tokio::test]
    async fn variables_pass_to_later_lines_until_they_are_forgotten() {
        let mut shell = shell();
        for line in [r#"V="it's \$HOME"; W=$(a3 two)"#, "exit 3", "if"] {
            shell.capture(line).await.unwrap();
        }
        let show = r#"a3 "$V" "$W" "$A3_DEV_DIR" >&2; (exit 69)"#;
        let result = shell.capture(show).await.unwrap();
        assert_eq!((result.output.as_str(), result.exit_code), ("it's $HOME two /a dir", Some(69)));
        shell.forget_variables();
        assert_eq!(shell.capture(show).await.unwrap().output, "  /a dir");
    }

    #[tokio::test]
    async fn long_output_and_large_variables_are_reported() {
        let mut shell = shell();
        let long = shell.capture("printf '%200000s' x").await.unwrap();
        assert_eq!(long.output, "\n(the output is cut off after 16 KiB)");
        let large = shell.capture("V=$(printf '%200000s' x)").await.unwrap();
        assert!(large.output.ends_with("are not kept)"), "{large:?}");
        assert_eq!(shell.capture("a3 still $V").await.unwrap().output, "still");
    }

    #[tokio::test]
    async fn background_job_ends_with_its_line() {
        assert_eq!(shell().capture("sleep 600 & a3 done").await.unwrap().output, "done");
    }
}
