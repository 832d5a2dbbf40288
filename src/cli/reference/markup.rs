//! The inline Markdown of the glossary and of lessons, and its form on a terminal.
//!
//! A text has two marks: `` `code` ``, and `*word*` for a word of the glossary. A mark without its
//! end is plain text.

use std::io::{self, IsTerminal as _};

use crate::cli::output::terminal::TerminalSize;

/// The maximum width of a paragraph, in columns. Longer lines are hard to read.
const COLUMNS_MAX: usize = 88;

/// The meaning of a part of a text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::cli) enum Markup {
    Plain,
    Code,
    Word,
}

/// Splits a text at its marks. The parts do not contain the marks.
pub(in crate::cli) fn parts(text: &str) -> Vec<(Markup, &str)> {
    let (mut parts, mut plain, mut at) = (Vec::new(), 0, 0);
    while let Some(start) = text[at..].find(['`', '*']).map(|found| at + found) {
        let (mark, rest) = text[start..].split_at(1);
        let kind = if mark == "`" { Markup::Code } else { Markup::Word };
        let inner = rest.split_once(mark).map_or("", |(inner, _)| inner);
        at = start + 1;
        // In `2 * 3 * 4` the stars are no marks.
        if !inner.is_empty() && (kind == Markup::Code || inner.trim() == inner) {
            parts.extend([(Markup::Plain, &text[plain..start]), (kind, inner)]);
            at += inner.len() + 1;
            plain = at;
        }
    }
    parts.push((Markup::Plain, &text[plain..]));
    parts.retain(|(_, part)| !part.is_empty());
    parts
}

/// Returns the parts of a text that have this mark.
pub(in crate::cli) fn marked(text: &str, kind: Markup) -> impl Iterator<Item = &str> {
    parts(text).into_iter().filter(move |(found, _)| *found == kind).map(|(_, part)| part)
}

/// Replaces each link `[text](target)` by its text. Code stays as it is.
pub(in crate::cli) fn without_links(text: &str) -> String {
    let (mut result, mut rest) = (String::new(), text);
    while let Some((before, after)) = rest.split_once('[') {
        result.push_str(before);
        let is_code = result.matches('`').count() % 2 == 1;
        let link = after
            .split_once(']')
            .filter(|_| !is_code)
            .and_then(|(label, after)| Some((label, after.strip_prefix('(')?.split_once(')')?.1)));
        let (shown, after) = link.unwrap_or(("[", after));
        result.push_str(shown);
        rest = after;
    }
    result + rest
}

/// The width of stdout, and whether it shows styles.
#[derive(Clone, Copy, Debug)]
pub(in crate::cli) struct Screen {
    columns: usize,
    is_styled: bool,
}

impl Screen {
    pub(in crate::cli) fn of_stdout() -> Self {
        let width = TerminalSize::of(io::stdout()).map_or(COLUMNS_MAX, |size| size.columns);
        let wants_none = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty())
            || std::env::var_os("TERM").is_some_and(|name| name == "dumb");
        Self {
            columns: width.min(COLUMNS_MAX),
            is_styled: io::stdout().is_terminal() && !wants_none,
        }
    }

    pub(in crate::cli) fn bold(self, text: &str) -> String {
        self.styled("1", text)
    }

    pub(in crate::cli) fn code(self, text: &str) -> String {
        self.styled("36", text)
    }

    pub(in crate::cli) fn faint(self, text: &str) -> String {
        self.styled("2", text)
    }

    fn styled(self, style: &str, text: &str) -> String {
        if self.is_styled { format!("\x1b[{style}m{text}\x1b[0m") } else { text.to_owned() }
    }

    /// Wraps each line of a text to the width of the screen, and shows its marks. Code is not
    /// broken, so that a reader can copy it.
    pub(in crate::cli) fn text(self, text: &str) -> String {
        text.lines().map(|line| self.item("", line)).collect::<Vec<_>>().join("\n")
    }

    /// Wraps one line that begins with a label. The further lines are indented by its width.
    pub(in crate::cli) fn item(self, label: &str, line: &str) -> String {
        let indent = label.chars().count();
        let (mut result, mut column) = (label.to_owned(), indent);
        for (word, width) in self.words(line) {
            if column > indent && column + 1 + width > self.columns {
                result.push_str(&format!("\n{:indent$}", ""));
                column = indent;
            } else if column > indent {
                result.push(' ');
                column += 1;
            }
            result.push_str(&word);
            column += width;
        }
        result
    }

    /// Returns the pieces between which a line may break, each with its width.
    fn words(self, line: &str) -> Vec<(String, usize)> {
        let (mut words, mut word) = (Vec::new(), (String::new(), 0));
        for (kind, part) in parts(line) {
            for (index, piece) in part.split(|c| c == ' ' && kind != Markup::Code).enumerate() {
                if index > 0 {
                    words.push(std::mem::take(&mut word));
                }
                let (shown, marks) = match kind {
                    Markup::Plain => (piece.to_owned(), 0),
                    Markup::Word => (self.bold(piece), 0),
                    Markup::Code if self.is_styled => (self.code(piece), 0),
                    Markup::Code => (format!("`{piece}`"), 2),
                };
                word = (word.0 + &shown, word.1 + piece.chars().count() + marks);
            }
        }
        words.push(word);
        words.retain(|(_, width)| *width > 0);
        words
    }
}

#[cfg(test)]
mod tests {
    use super::Markup::{Code, Plain, Word};
    use super::*;

    #[test]
    fn marks_need_their_end() {
        let found = parts("A *hint*: `a * b`.");
        assert_eq!(found[..4], [(Plain, "A "), (Word, "hint"), (Plain, ": "), (Code, "a * b")]);
        for plain in ["2 * 3 * 4", "a ` b", "**", "é*"] {
            assert_eq!(parts(plain), [(Plain, plain)]);
        }
    }

    #[test]
    fn links_become_their_text() {
        assert_eq!(without_links("[a](b.md), [c] and `[d](e)` ["), "a, [c] and `[d](e)` [");
    }

    #[test]
    fn lines_wrap_between_words_and_not_in_code() {
        let plain = Screen { columns: 16, is_styled: false };
        let text = "The *read repair* of `a3 get k`.\n\nEnd";
        assert_eq!(plain.text(text), "The read repair\nof `a3 get k`.\n\nEnd");
        assert_eq!(plain.item("1) ", "one two three four"), "1) one two three\n   four");
        let styled = Screen { columns: 4, is_styled: true };
        assert_eq!(styled.text("*a* `b`."), "\x1b[1ma\x1b[0m \x1b[36mb\x1b[0m.");
    }
}
