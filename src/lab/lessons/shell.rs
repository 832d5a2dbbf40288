//! Runs a lesson's command lines, each in a new `sh`. Variables carry over from line to line.
//!
//! Invariant: no process outlives the command that started it, even if the future is dropped. Each
//! command runs in its own process group, which is killed afterward.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use super::ports::PortRedirects;
use crate::lab::process::pid_of;
use crate::toolkit::CliError;
use crate::toolkit::client::credentials::DEV_CA_FILE;
use crate::toolkit::client::host::LESSON_HOST_VARIABLE;
use crate::toolkit::dev_control::request::ControlRequest;
use crate::toolkit::dev_control::socket::request_state;

/// How long a command line may run. A topology change can take minutes on an overloaded machine.
const LINE_TIMEOUT: Duration = Duration::from_secs(600);
/// The limit for output that is shown to the learner.
const OUTPUT_BYTES_MAX: usize = 16 << 10;
/// The limit for output that the lesson runner parses.
const PARSED_OUTPUT_BYTES_MAX: usize = 1 << 20;
/// The maximum combined size of the shell variables. It stays below 128 KiB, because Linux cannot
/// start a program if an environment variable is that large.
const VARIABLES_BYTES_MAX: usize = 120 << 10;

/// A script that restores the shell variables from stdin, runs the command in `$1`, and writes the
/// updated variables to stderr. The command's own stderr is redirected to stdout, so that its
/// results and errors stay in order. The ports are not saved, because nodes may be added.
const LINE_RUNNER_SCRIPT: &str = r#"exec 3>&2 2>&1
a3() { "$A3_PROGRAM" "$@"; }
eval "$(cat)"
set -a
eval "$1" 3>&-
set -- "$?"
unset A3_LESSON_PORTS
export -p >&3
exit "$1""#;
/// The initial variables. `PATH` is extended so that programs such as `xargs` can find `a3`.
const INITIAL_VARIABLES: &str = r#"PATH="${A3_PROGRAM%/*}:$PATH""#;

#[derive(Debug)]
pub(crate) struct ShellResult {
    /// The command's stdout and stderr, interleaved.
    pub(crate) output: String,
    /// `None` if the command was killed.
    pub(crate) exit_code: Option<i32>,
}

/// A shell in which `a3` runs this binary against a specific `a3 dev` cluster.
#[derive(Debug)]
pub(crate) struct LessonShell {
    binary: PathBuf,
    dir: PathBuf,
    pub(super) ports: PortRedirects,
    /// The URL of n1, or its name until the address is known.
    host: String,
    /// A script that restores the shell variables as the previous command left them.
    variables: Vec<u8>,
    /// When the current lesson began, in Unix milliseconds. `a3 dev timeline` hides earlier events.
    pub(crate) since_ms: u64,
}

/// Kills a process group when it is dropped.
struct ProcessGroup(Option<Pid>);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            // Ignore errors: usually, every process in the group has already exited.
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

impl LessonShell {
    pub(crate) fn new(binary: PathBuf, dir: &Path) -> Self {
        Self {
            binary,
            dir: dir.into(),
            ports: PortRedirects::default(),
            host: "n1".to_owned(),
            variables: INITIAL_VARIABLES.into(),
            since_ms: 0,
        }
    }

    pub(crate) fn forget_variables(&mut self) {
        self.variables = INITIAL_VARIABLES.into();
    }

    /// Runs a command line and captures its output for display, truncating the output if necessary.
    pub(crate) async fn capture(&mut self, line: &str) -> Result<ShellResult, CliError> {
        self.run_limited(line, OUTPUT_BYTES_MAX).await
    }

    /// Like [`Self::capture`], but with a higher limit, for output that will be parsed.
    pub(crate) async fn capture_for_parsing(
        &mut self,
        line: &str,
    ) -> Result<ShellResult, CliError> {
        self.run_limited(line, PARSED_OUTPUT_BYTES_MAX).await
    }

    /// Runs a command line without a timeout, and lets it write directly to our stdout.
    pub(crate) async fn run_uncaptured(&mut self, line: &str) -> Result<ShellResult, CliError> {
        self.run(line, Stdio::inherit(), 0).await.map_err(shell_error)
    }

    async fn run_limited(&mut self, line: &str, bytes_max: usize) -> Result<ShellResult, CliError> {
        match timeout(LINE_TIMEOUT, self.run(line, Stdio::piped(), bytes_max)).await {
            Ok(result) => result.map_err(shell_error),
            Err(_) => {
                let output = format!("(the command was killed after {} s)", LINE_TIMEOUT.as_secs());
                Ok(ShellResult { output, exit_code: None })
            }
        }
    }

    fn spawn(&self, line: &str, stdout: Stdio) -> io::Result<Child> {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", LINE_RUNNER_SCRIPT, "sh", &self.ports.rewrite(line)]);
        self.ports.configure(&mut command, &self.dir)?;

        command.env("A3_PROGRAM", &self.binary).env("A3_DEV_DIR", &self.dir);
        command.env("A3_HOST", &self.host).env(LESSON_HOST_VARIABLE, &self.host);
        command.env("A3_TIMELINE_SINCE", self.since_ms.to_string());
        command.stdin(Stdio::piped()).stdout(stdout).stderr(Stdio::piped());
        command.process_group(0).spawn()
    }

    async fn run(
        &mut self,
        line: &str,
        stdout: Stdio,
        bytes_max: usize,
    ) -> io::Result<ShellResult> {
        // The previous line may have added a node. If `a3 dev` is gone, the known ports stay.
        if let Ok(state) = request_state(&self.dir, &ControlRequest::Ls).await {
            self.ports = PortRedirects::for_nodes(&state.nodes);
            if let Ok(node) = state.node(1) {
                let scheme = if self.dir.join(DEV_CA_FILE).exists() { "https" } else { "http" };
                self.host = format!("{scheme}://{}", node.http_address);
            }
        }

        let mut child = self.spawn(line, stdout)?;
        let group = ProcessGroup(child.id().and_then(pid_of));
        let stdin = child.stdin.take();
        let stdout = child.stdout.take();
        let stderr = child.stderr.take();

        let exit = async {
            if let Some(mut stdin) = stdin {
                // Writing fails if the shell has already exited, which its exit code will reveal.
                let _ = stdin.write_all(&self.variables).await;
            }
            let status = child.wait().await;
            // Kill any background jobs, which would keep the pipes open.
            drop(group);
            status
        };
        let (status, stdout, variables) =
            tokio::try_join!(exit, drain(stdout, bytes_max), drain(stderr, VARIABLES_BYTES_MAX))?;

        let mut output = String::from_utf8_lossy(&stdout.bytes).trim_end().to_owned();
        if stdout.is_truncated {
            output.push_str(&format!("\n(the output was truncated after {} KiB)", bytes_max >> 10));
        }

        if variables.is_truncated {
            let limit = VARIABLES_BYTES_MAX >> 10;
            output.push_str(&format!(
                "\n(the shell variables exceed {limit} KiB and were not saved)"
            ));
        } else if !variables.bytes.is_empty() {
            // After `exit` or a syntax error, the shell exports nothing and the old values remain.
            self.variables = variables.bytes;
        }
        Ok(ShellResult { output, exit_code: status.code() })
    }
}

fn shell_error(error: io::Error) -> CliError {
    CliError::Failed(format!("cannot run /bin/sh: {error}"))
}

#[derive(Default)]
struct PipeContents {
    bytes: Vec<u8>,
    is_truncated: bool,
}

/// Reads a pipe until it closes, keeping only the first `bytes_max` bytes.
async fn drain(pipe: Option<impl AsyncRead + Unpin>, bytes_max: usize) -> io::Result<PipeContents> {
    let Some(mut pipe) = pipe else { return Ok(PipeContents::default()) };

    let mut bytes = Vec::new();
    (&mut pipe).take(bytes_max as u64).read_to_end(&mut bytes).await?;
    let excess = tokio::io::copy(&mut pipe, &mut tokio::io::sink()).await?;
    Ok(PipeContents { bytes, is_truncated: excess > 0 })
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
        assert_eq!(long.output, "\n(the output was truncated after 16 KiB)");

        let large = shell.capture("V=$(printf '%200000s' x)").await.unwrap();
        assert!(large.output.ends_with("were not saved)"), "{large:?}");
        assert_eq!(shell.capture("a3 still $V").await.unwrap().output, "still");
    }

    #[tokio::test]
    async fn background_job_ends_with_its_line() {
        assert_eq!(shell().capture("sleep 600 & a3 done").await.unwrap().output, "done");
    }
}
