//! Fits text to a terminal. Only escaping also applies to a pipe or a file.

use std::io;
use std::os::fd::AsFd;

use textwrap::core::{Word, display_width};
use textwrap::{Options, WordSeparator, WordSplitter};

/// When text is wrapped, an `a3` command of up to this many bytes is kept on one line.
const UNBREAKABLE_COMMAND_BYTES_MAX: usize = 48;

#[derive(Clone, Copy, Debug)]
pub(crate) struct TerminalSize {
    pub(crate) columns: usize,
    pub(crate) rows: usize,
}

impl TerminalSize {
    /// Returns `None` if the stream is not a terminal, or the terminal has no size.
    pub(crate) fn from_stream(stream: impl AsFd) -> Option<Self> {
        let size = rustix::termios::tcgetwinsize(stream).ok()?;
        let columns = usize::from(size.ws_col);
        let rows = usize::from(size.ws_row);
        (columns > 0 && rows > 0).then_some(Self { columns, rows })
    }

    /// Returns how many rows `text` occupies once it is wrapped.
    pub(crate) fn wrapped_height(self, text: &str) -> usize {
        let rows = |line| display_width(line).div_ceil(self.columns).max(1);
        wrap(text, self.columns).split('\n').map(rows).sum()
    }
}

/// Escapes control characters other than newlines and tabs. A node's text can contain them, because
/// it quotes names that users chose, such as those of zones and columns.
pub(super) fn escape_controls(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if character.is_control() && !matches!(character, '\n' | '\t') {
            escaped.extend(character.escape_debug());
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// Word-wraps `text` if the stream is a terminal, which would otherwise break lines inside words.
pub(crate) fn wrap_if_terminal(text: &str, stream: impl AsFd) -> String {
    TerminalSize::from_stream(stream)
        .map_or_else(|| text.to_owned(), |size| wrap(text, size.columns))
}

/// Whether `text` fits on stdout without wrapping.
pub(crate) fn fits_terminal(text: &str) -> bool {
    let size = TerminalSize::from_stream(io::stdout());
    size.is_none_or(|size| text.lines().all(|line| display_width(line) <= size.columns))
}

/// Wraps long lines at spaces, and indents the continuation lines. Words are never split, because
/// the user may need to copy a path or a token.
fn wrap(text: &str, columns: usize) -> String {
    text.split('\n').map(|line| wrap_line(line, columns)).collect::<Vec<_>>().join("\n")
}

fn wrap_line(line: &str, columns: usize) -> String {
    if display_width(line) <= columns {
        return line.to_owned();
    }

    let words = line.trim_start_matches(' ');
    let indent = &line[..line.len() - words.len()];
    let hanging_indent = format!("{indent}  ");

    let options = Options::new(columns)
        .initial_indent(indent)
        .subsequent_indent(&hanging_indent)
        .break_words(false)
        .word_splitter(WordSplitter::NoHyphenation)
        .word_separator(WordSeparator::Custom(unbreakable_pieces));
    textwrap::fill(words, options)
}

/// Splits a line into words, except that an `a3` command is kept in one piece. A command extends to
/// the next punctuation mark.
fn unbreakable_pieces(line: &str) -> Box<dyn Iterator<Item = Word<'_>> + '_> {
    let mut pieces = Vec::new();
    let mut start = 0;
    let mut end = 0;

    for word in line.split_inclusive(' ') {
        let piece = &line[start..end];
        let continues_command = piece.trim_start_matches(['`', '(']).starts_with("a3 ")
            && !piece.trim_end().ends_with(['.', ',', ';', ':', ')', '`'])
            && piece.len() + word.len() <= UNBREAKABLE_COMMAND_BYTES_MAX;
        if !(piece.is_empty() || continues_command || word == " ") {
            pieces.push(Word::from(piece));
            start = end;
        }
        end += word.len();
    }

    pieces.push(Word::from(&line[start..]));
    Box::new(pieces.into_iter())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_lines_break_between_words_and_keep_their_indent() {
        assert_eq!(
            wrap("short  one\n\n  one two three\n", 10),
            "short  one\n\n  one two\n    three\n"
        );
        assert_eq!(wrap("see /a/long-path/to-copy now", 10), "see\n  /a/long-path/to-copy\n  now");
        assert_eq!(wrap("\x1b[1mstyles\x1b[0m are", 10), "\x1b[1mstyles\x1b[0m are");
        assert_eq!(wrap("日本語 日本語", 10), "日本語\n  日本語");
    }

    #[test]
    fn control_characters_are_escaped_except_for_newlines_and_tabs() {
        assert_eq!(escape_controls("\x1b[31m\r\u{9b}"), r"\u{1b}[31m\r\u{9b}");
        assert_eq!(escape_controls("é \"a\\\"\n\tb"), "é \"a\\\"\n\tb");
    }

    #[test]
    fn command_stays_on_one_line() {
        let text = "to go on, run: a3 leave n2. Then wait for it";
        assert_eq!(wrap(text, 24), "to go on, run:\n  a3 leave n2. Then wait\n  for it");
    }
}
