//! Fits text to a terminal. Nothing here changes the output for a pipe or a file.

use std::io::{self, IsTerminal as _, Write as _};
use std::os::fd::AsFd;

use textwrap::core::{Word, display_width};
use textwrap::{Options, WordSeparator, WordSplitter};

/// The maximum length of a command that is kept on one line, in bytes.
const COMMAND_BYTES_MAX: usize = 48;
/// Returns to the beginning of the line, and erases it.
const ERASE_LINE: &str = "\r\x1b[K";

#[derive(Clone, Copy, Debug)]
pub(in crate::cli) struct TerminalSize {
    pub(in crate::cli) columns: usize,
    pub(in crate::cli) rows: usize,
}

impl TerminalSize {
    /// Returns `None` if the stream is not a terminal, or the terminal has no size.
    pub(in crate::cli) fn of(stream: impl AsFd) -> Option<Self> {
        let size = rustix::termios::tcgetwinsize(stream).ok()?;
        let (columns, rows) = (usize::from(size.ws_col), usize::from(size.ws_row));
        (columns > 0 && rows > 0).then_some(Self { columns, rows })
    }

    /// Returns the number of rows that a text takes once it is wrapped.
    pub(in crate::cli) fn rows_of(self, text: &str) -> usize {
        let rows = |line| display_width(line).div_ceil(self.columns).max(1);
        wrapped(text, self.columns).split('\n').map(rows).sum()
    }
}

/// Wraps a text if the stream is a terminal, which would otherwise break lines inside words.
pub(in crate::cli) fn fitted(text: &str, stream: impl AsFd) -> String {
    TerminalSize::of(stream).map_or_else(|| text.to_owned(), |size| wrapped(text, size.columns))
}

/// Whether no line of a text is too long for stdout.
pub(in crate::cli) fn fits(text: &str) -> bool {
    let size = TerminalSize::of(io::stdout());
    size.is_none_or(|size| text.lines().all(|line| display_width(line) <= size.columns))
}

/// Breaks long lines at spaces, and indents their further parts. A word is never broken, because it
/// may be a path or a token to copy.
fn wrapped(text: &str, columns: usize) -> String {
    let fill = |line: &str| {
        if display_width(line) <= columns {
            return line.to_owned();
        }
        let words = line.trim_start_matches(' ');
        let first = &line[..line.len() - words.len()];
        let further = format!("{first}  ");
        let options = Options::new(columns).initial_indent(first).subsequent_indent(&further);
        let options = options.break_words(false).word_splitter(WordSplitter::NoHyphenation);
        textwrap::fill(words, options.word_separator(WordSeparator::Custom(pieces)))
    };
    text.split('\n').map(fill).collect::<Vec<_>>().join("\n")
}

/// Returns the pieces between which a line may break: words, and commands of this program. A
/// command ends with the next punctuation.
fn pieces(line: &str) -> Box<dyn Iterator<Item = Word<'_>> + '_> {
    let (mut pieces, mut start, mut end) = (Vec::new(), 0, 0);
    for word in line.split_inclusive(' ') {
        let piece = &line[start..end];
        let continues = piece.trim_start_matches(['`', '(']).starts_with("a3 ")
            && !piece.trim_end().ends_with(['.', ',', ';', ':', ')', '`'])
            && piece.len() + word.len() <= COMMAND_BYTES_MAX;
        if !(piece.is_empty() || continues || word == " ") {
            pieces.push(Word::from(piece));
            start = end;
        }
        end += word.len();
    }
    pieces.push(Word::from(&line[start..]));
    Box::new(pieces.into_iter())
}

/// Replaces the last line of stderr, if that is a terminal. An empty text erases the line.
pub(in crate::cli) fn progress(text: &str) {
    let mut stderr = io::stderr();
    if stderr.is_terminal() {
        // Only the last row of a wrapped line would be erased. The last column is for the cursor.
        let room = TerminalSize::of(&stderr).map_or(usize::MAX, |size| size.columns - 1);
        // A write error of the terminal does not matter.
        let _ = write!(stderr, "{ERASE_LINE}{}", cut(text, room));
    }
}

/// Leaves out the parts after a comma that do not fit.
fn cut(text: &str, columns: usize) -> String {
    let mut text = text;
    while let Some((first, _)) = text.rsplit_once(", ").filter(|_| display_width(text) > columns) {
        text = first;
    }
    text.chars().take(columns).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_lines_break_between_words_and_keep_their_indent() {
        assert_eq!(
            wrapped("short  one\n\n  one two three\n", 10),
            "short  one\n\n  one two\n    three\n"
        );
        assert_eq!(
            wrapped("see /a/long-path/to-copy now", 10),
            "see\n  /a/long-path/to-copy\n  now"
        );
        assert_eq!(wrapped("\x1b[1mstyles\x1b[0m are", 10), "\x1b[1mstyles\x1b[0m are");
        assert_eq!(wrapped("日本語 日本語", 10), "日本語\n  日本語");
    }

    #[test]
    fn command_stays_on_one_line() {
        let text = "to go on, run: a3 leave n2. Then wait for it";
        assert_eq!(wrapped(text, 24), "to go on, run:\n  a3 leave n2. Then wait\n  for it");
    }

    #[test]
    fn progress_loses_whole_parts_first() {
        assert_eq!(
            [30, 12, 3].map(|n| cut("1 of 9, 2 sent, 3s left", n)),
            ["1 of 9, 2 sent, 3s left", "1 of 9", "1 o"]
        );
    }
}
