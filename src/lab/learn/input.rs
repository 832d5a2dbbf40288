//! Reads the learner's input: with history and line editing in a terminal, and plainly otherwise.

use std::io::{self, BufRead as _, IsTerminal as _, Read as _};
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcsetattr};
use rustyline::error::ReadlineError;
use rustyline::{Config, DefaultEditor};
use tokio::sync::oneshot;

use crate::toolkit::output::screen::Screen;
use crate::toolkit::{CliError, output};

/// The maximum length of a line that the learner types, in bytes.
const INPUT_BYTES_MAX: usize = 64 << 10;

/// What the learner did at a prompt.
enum Input {
    Line(String),
    /// Ctrl-C in the editor.
    Interrupt,
    End,
}

pub(super) struct LearnerInput {
    /// `None` unless the learner sits at a terminal that understands escape sequences.
    editor: Option<Arc<Mutex<DefaultEditor>>>,
    screen: Screen,
}

impl LearnerInput {
    pub(super) fn new(screen: Screen) -> Self {
        Self { editor: new_editor().map(|editor| Arc::new(editor.into())), screen }
    }

    /// Shows a prompt and returns the next line, or `None` if the learner has ended the input.
    /// As in a shell, a final backslash continues the line, and Ctrl-C discards it.
    pub(super) async fn read_line(&self, prompt: &str) -> Result<Option<String>, CliError> {
        let mut text = String::new();
        loop {
            match self.read_input(if text.is_empty() { prompt } else { ">" }).await? {
                Input::Line(line) => {
                    check_length(text.len() + line.len())?;
                    text.push_str(line.trim_end());
                    if !is_continued(&text) {
                        return Ok(Some(text.trim_start().to_owned()));
                    }
                    text.push('\n');
                }
                Input::Interrupt => {
                    text.clear();
                    output::print_note("To end the lessons, type quit or press Ctrl-D.");
                }
                Input::End => return Ok(None),
            }
        }
    }

    async fn read_input(&self, prompt: &str) -> Result<Input, CliError> {
        let styled_prompt = format!("{} ", self.screen.faint(prompt));
        if let Some(editor) = self.editor.clone() {
            let prompts = (format!("{prompt} "), styled_prompt);
            let _mode = TerminalMode::save();
            return read_in_thread(move || read_edited(&mut editor.lock(), &prompts)).await;
        }

        output::write(styled_prompt.as_bytes())?;
        let input = read_in_thread(read_plain).await?;
        // Print the input and the newline ourselves, unless the terminal has echoed them.
        match &input {
            Input::Line(_) if io::stdin().is_terminal() => {}
            Input::Line(line) => output::print_line(line.trim())?,
            Input::Interrupt | Input::End => output::print_line("")?,
        }
        Ok(input)
    }
}

/// Whether `text` ends with a backslash that is not itself escaped.
fn is_continued(text: &str) -> bool {
    text.bytes().rev().take_while(|byte| *byte == b'\\').count() % 2 == 1
}

fn check_length(bytes: usize) -> Result<(), CliError> {
    if bytes < INPUT_BYTES_MAX {
        return Ok(());
    }

    let limit = INPUT_BYTES_MAX >> 10;
    Err(CliError::Usage(format!("the input line is too long; the limit is {limit} KiB")))
}

/// Restores the terminal's mode when it is dropped. The editor does that after each line, but not
/// if a signal ends the lessons while it is waiting for a key.
pub(super) struct TerminalMode(Termios);

impl TerminalMode {
    pub(super) fn save() -> Option<Self> {
        tcgetattr(io::stdin()).ok().map(Self)
    }
}

impl Drop for TerminalMode {
    fn drop(&mut self) {
        // This fails only if the terminal is gone.
        let _ = tcsetattr(io::stdin(), OptionalActions::Now, &self.0);
    }
}

fn new_editor() -> Option<DefaultEditor> {
    let is_capable = std::env::var_os("TERM").is_some_and(|name| name != "dumb");
    if !is_capable || !io::stdin().is_terminal() || !io::stdout().is_terminal() {
        return None;
    }

    // Without bracketed paste, pasted lines run one at a time, just like typed ones.
    let config = Config::builder().auto_add_history(true).bracketed_paste(false).build();
    let mut editor = DefaultEditor::with_config(config).ok()?;
    // The editor shows a styled prompt only if it has a helper.
    editor.set_helper(Some(()));
    Some(editor)
}

/// Reads a line with the editor. `prompts` holds the plain and the styled form of the prompt.
fn read_edited(editor: &mut DefaultEditor, prompts: &(String, String)) -> io::Result<Input> {
    loop {
        match editor.readline(prompts) {
            Ok(line) => return Ok(Input::Line(line)),
            Err(ReadlineError::Interrupted) => return Ok(Input::Interrupt),
            Err(ReadlineError::Eof) => return Ok(Input::End),
            Err(ReadlineError::Io(error)) if error.kind() == io::ErrorKind::InvalidData => {
                output::print_note("The input is not UTF-8. Please type the line again.");
            }
            Err(error) => return Err(io::Error::other(error)),
        }
    }
}

fn read_plain() -> io::Result<Input> {
    let mut line = Vec::new();
    io::stdin().lock().take(INPUT_BYTES_MAX as u64).read_until(b'\n', &mut line)?;
    if line.is_empty() {
        return Ok(Input::End);
    }
    Ok(Input::Line(String::from_utf8_lossy(&line).into_owned()))
}

/// Runs a blocking read without blocking the runtime.
#[expect(clippy::disallowed_methods, reason = "spawn_blocking on stdin would hang the shutdown")]
async fn read_in_thread(
    read: impl FnOnce() -> io::Result<Input> + Send + 'static,
) -> Result<Input, CliError> {
    let (sender, receiver) = oneshot::channel();
    std::thread::spawn(move || {
        // The receiver is gone if the lessons ended while this thread was waiting for input.
        let _ = sender.send(read());
    });

    let input = receiver.await.unwrap_or(Ok(Input::End));
    input.map_err(|e| CliError::Failed(format!("cannot read stdin: {e}")))
}
