//! Parses the inline Markdown in the glossary and lessons, and renders it for a terminal.
//!
//! Two kinds of markup are supported: `` `code` ``, and `*word*` for a glossary term. An unmatched
//! delimiter is treated as plain text.

use std::io::{self, IsTerminal as _};

use clap::builder::styling::{AnsiColor, Style};
use textwrap::core::{Word, display_width};
use textwrap::wrap_algorithms::wrap_first_fit;

use crate::toolkit::output::terminal::TerminalSize;

/// The maximum width of a paragraph, in columns. Longer lines are hard to read.
const COLUMNS_MAX: usize = 88;

/// How a span of text is marked up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Markup {
    Plain,
    Code,
    GlossaryTerm,
}

/// Splits text into spans of plain text, code and glossary terms, without their delimiters.
pub(crate) fn parse_spans(text: &str) -> Vec<(Markup, &str)> {
    let mut parts = Vec::new();
    let mut plain_start = 0;
    let mut position = 0;

    while let Some(offset) = text[position..].find(['`', '*']) {
        let start = position + offset;
        let (delimiter, rest) = text[start..].split_at(1);
        let kind = if delimiter == "`" { Markup::Code } else { Markup::GlossaryTerm };
        let inner = rest.split_once(delimiter).map_or("", |(inner, _)| inner);
        position = start + 1;

        // The asterisks in `2 * 3 * 4` are not delimiters.
        if !inner.is_empty() && (kind == Markup::Code || inner.trim() == inner) {
            parts.extend([(Markup::Plain, &text[plain_start..start]), (kind, inner)]);
            position += inner.len() + 1;
            plain_start = position;
        }
    }

    parts.push((Markup::Plain, &text[plain_start..]));
    parts.retain(|(_, part)| !part.is_empty());
    parts
}

/// Returns the spans in `text` that have the given kind of markup.
pub(crate) fn spans_of_kind(text: &str, kind: Markup) -> impl Iterator<Item = &str> {
    parse_spans(text).into_iter().filter(move |(found, _)| *found == kind).map(|(_, part)| part)
}

/// Replaces each `[text](target)` link with its text, except inside code spans.
pub(crate) fn without_links(text: &str) -> String {
    let mut result = String::new();
    let mut rest = text;

    while let Some((before, after)) = rest.split_once('[') {
        result.push_str(before);
        let is_code = result.matches('`').count() % 2 == 1;
        if !is_code && let Some((label, after_link)) = split_link(after) {
            result.push_str(label);
            rest = after_link;
        } else {
            result.push('[');
            rest = after;
        }
    }

    result + rest
}

/// Splits `label](target)rest` into the label and the rest.
fn split_link(text: &str) -> Option<(&str, &str)> {
    let (label, after_label) = text.split_once(']')?;
    let (_target, rest) = after_label.strip_prefix('(')?.split_once(')')?;
    Some((label, rest))
}

/// Formats text for stdout, taking the terminal's width and ANSI style support into account.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Screen {
    columns: usize,
    is_styled: bool,
}

impl Screen {
    pub(crate) fn for_stdout() -> Self {
        let width =
            TerminalSize::from_stream(io::stdout()).map_or(COLUMNS_MAX, |size| size.columns);
        let is_color_disabled = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty())
            || std::env::var_os("TERM").is_some_and(|name| name == "dumb");

        Self {
            columns: width.min(COLUMNS_MAX),
            is_styled: io::stdout().is_terminal() && !is_color_disabled,
        }
    }

    pub(crate) fn bold(self, text: &str) -> String {
        self.styled(Style::new().bold(), text)
    }

    pub(crate) fn code(self, text: &str) -> String {
        self.styled(AnsiColor::Cyan.on_default(), text)
    }

    pub(crate) fn faint(self, text: &str) -> String {
        self.styled(Style::new().dimmed(), text)
    }

    fn styled(self, style: Style, text: &str) -> String {
        if self.is_styled { format!("{style}{text}{style:#}") } else { text.to_owned() }
    }

    /// Styles `text` and wraps it to the screen width. Code spans are never split, so that the
    /// reader can copy them.
    pub(crate) fn render_text(self, text: &str) -> String {
        text.lines().map(|line| self.render_item("", line)).collect::<Vec<_>>().join("\n")
    }

    /// Formats `label` followed by the word-wrapped `line`. Continuation lines are indented by the
    /// label's width.
    pub(crate) fn render_item(self, label: &str, line: &str) -> String {
        let indent = " ".repeat(display_width(label));
        let columns = self.columns.saturating_sub(indent.len());

        let texts = self.styled_words(line);
        let words: Vec<Word> = texts.iter().map(|text| Word::from(text)).collect();
        let mut rows = Vec::new();
        for row in wrap_first_fit(&words, &[columns as f64]) {
            rows.push(row.iter().map(|word| word.word).collect::<Vec<_>>().join(" "));
        }

        format!("{label}{}", rows.join(&format!("\n{indent}")))
    }

    /// Splits a line into styled words, each followed by a space. A code span counts as one word.
    fn styled_words(self, line: &str) -> Vec<String> {
        let mut words = Vec::new();
        let mut word = String::new();

        for (kind, part) in parse_spans(line) {
            for (index, piece) in part.split(|c| c == ' ' && kind != Markup::Code).enumerate() {
                if index > 0 {
                    words.push(std::mem::take(&mut word) + " ");
                }
                word += &match kind {
                    Markup::Plain => piece.to_owned(),
                    Markup::GlossaryTerm => self.bold(piece),
                    Markup::Code if self.is_styled => self.code(piece),
                    Markup::Code => format!("`{piece}`"),
                };
            }
        }

        words.push(word + " ");
        words.retain(|word| display_width(word) > 1);
        words
    }
}

#[cfg(test)]
mod tests {
    use super::Markup::{Code, GlossaryTerm, Plain};
    use super::*;

    #[test]
    fn unmatched_delimiters_are_plain_text() {
        let found = parse_spans("A *hint*: `a * b`.");
        assert_eq!(
            found[..4],
            [(Plain, "A "), (GlossaryTerm, "hint"), (Plain, ": "), (Code, "a * b")]
        );

        for plain in ["2 * 3 * 4", "a ` b", "**", "é*"] {
            assert_eq!(parse_spans(plain), [(Plain, plain)]);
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
        assert_eq!(plain.render_text(text), "The read repair\nof `a3 get k`.\n\nEnd");
        assert_eq!(plain.render_item("1) ", "one two three four"), "1) one two three\n   four");

        let styled = Screen { columns: 4, is_styled: true };
        assert_eq!(styled.render_text("*a* `b`."), "\x1b[1ma\x1b[0m \x1b[36mb\x1b[0m.");
    }
}
