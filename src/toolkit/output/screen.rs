//! Styles and wraps text for a terminal.

use std::io::{self, IsTerminal as _};

use clap::builder::styling::{AnsiColor, Style};
use textwrap::core::{Word, display_width};
use textwrap::wrap_algorithms::wrap_first_fit;

use crate::toolkit::output::prose::{Markup, Prose, ProseNode, plain_text};
use crate::toolkit::output::terminal::TerminalSize;

/// The maximum width of a paragraph, in columns. Longer lines are hard to read.
const COLUMNS_MAX: usize = 88;
/// Prose contains no tabs, so a tab tells the spaces between words from those within code.
const WORD_SEPARATOR: &str = "\t";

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
        if self.is_styled && !text.is_empty() {
            format!("{style}{text}{style:#}")
        } else {
            text.to_owned()
        }
    }

    /// Styles `prose` and wraps it to the screen width. Code spans are never split, so that the
    /// reader can copy them.
    pub(crate) fn render(self, prose: &Prose) -> String {
        self.render_item("", prose)
    }

    /// Formats `label` followed by `prose`, whose other lines are indented by the label's width.
    pub(crate) fn render_item(self, label: &str, prose: &Prose) -> String {
        self.render_indented(label, &prose.0)
    }

    fn render_indented(self, label: &str, nodes: &[ProseNode]) -> String {
        let indent = " ".repeat(display_width(label));
        let narrower = Self { columns: self.columns.saturating_sub(indent.len()), ..self };

        let mut text = String::new();
        for part in nodes.chunk_by(|left, right| !left.is_block() && !right.is_block()) {
            // The text of a tight list's item has no paragraph, and a nested list follows directly.
            if !text.is_empty() {
                text.push_str(if nodes[0].is_block() { "\n\n" } else { "\n" });
            }
            text.push_str(&narrower.render_block(part));
        }

        let prefixes = std::iter::once(label).chain(std::iter::repeat(indent.as_str()));
        let rows = prefixes.zip(text.split('\n')).map(|(prefix, row)| format!("{prefix}{row}"));
        rows.map(|row| row.trim_end().to_owned()).collect::<Vec<_>>().join("\n")
    }

    /// Formats either a single block or a series of inline nodes.
    fn render_block(self, nodes: &[ProseNode]) -> String {
        let [ProseNode::Element { markup, children }] = nodes else {
            return self.wrap(nodes, Style::new());
        };

        match markup {
            Markup::Paragraph | Markup::Item => self.render_indented("", children),
            Markup::Quote => self.render_indented("    ", children),
            Markup::Rule => self.faint("* * *"),
            Markup::Heading => {
                let heading = self.wrap(children, Style::new().bold());
                let width = heading.lines().map(display_width).max().unwrap_or_default();
                format!("{heading}\n{}", "-".repeat(width))
            }
            Markup::List { start } => {
                let items = (start.unwrap_or_default()..).zip(children).map(|(number, item)| {
                    let label = start.map_or("- ".to_owned(), |_| format!("{number}. "));
                    self.render_indented(&label, std::slice::from_ref(item))
                });
                items.collect::<Vec<_>>().join("\n")
            }
            _ => self.wrap(nodes, Style::new()),
        }
    }

    fn wrap(self, nodes: &[ProseNode], style: Style) -> String {
        let mut text = String::new();
        self.push_words(&mut text, nodes, style);

        let mut rows = Vec::new();
        for line in text.split('\n') {
            let texts = line.split(WORD_SEPARATOR).filter(|word| !word.is_empty());
            let words = Vec::from_iter(texts.map(|word| format!("{word} ")));
            let words = Vec::from_iter(words.iter().map(|word| Word::from(word)));
            for row in wrap_first_fit(&words, &[self.columns as f64]) {
                rows.push(row.iter().map(|word| word.word).collect::<Vec<_>>().join(" "));
            }
        }
        rows.join("\n")
    }

    /// Appends styled words, with a [`WORD_SEPARATOR`] wherever a line may break.
    fn push_words(self, words: &mut String, nodes: &[ProseNode], style: Style) {
        for node in nodes {
            match node {
                ProseNode::Text(text) => {
                    let styled = text.split(' ').map(|word| self.styled(style, word));
                    words.push_str(&styled.collect::<Vec<_>>().join(WORD_SEPARATOR));
                }
                ProseNode::Element { markup, children } => match markup {
                    Markup::Code if self.is_styled => *words += &self.code(&plain_text(children)),
                    Markup::Code => words.extend(["`", &plain_text(children), "`"]),
                    Markup::LineBreak => words.push('\n'),
                    Markup::Link { url } => {
                        self.push_words(words, children, style);
                        if url.trim_start_matches("mailto:") != plain_text(children) {
                            words.extend([WORD_SEPARATOR, "(", url, ")"]);
                        }
                    }
                    _ => self.push_words(words, children, style.bold()),
                },
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::toolkit::output::prose::ProseParser;

    const PLAIN: Screen = Screen { columns: 16, is_styled: false };

    fn render(source: &str) -> String {
        PLAIN.render(&ProseParser::default().blocks(source))
    }

    #[test]
    fn lines_wrap_between_words_and_not_in_code() {
        let text = "The *read repair* of `a3 get k`.\n\nEnd";
        assert_eq!(render(text), "The read repair\nof `a3 get k`.\n\nEnd");
        let item = Prose::line("one two three four");
        assert_eq!(PLAIN.render_item("1) ", &item), "1) one two three\n   four");

        let styled = Screen { columns: 4, is_styled: true };
        assert_eq!(styled.render(&Prose::line("*a* `b`.")), "\x1b[1ma\x1b[0m \x1b[36mb\x1b[0m.");
    }

    #[test]
    fn headings_lists_quotes_and_links_keep_their_structure() {
        for (source, expected) in [
            ("## Goals\nBe **bold**", "Goals\n-----\n\nBe bold"),
            ("* one two three four\n  * b\n* c", "- one two three\n  four\n  - b\n- c"),
            ("9. a\n1. b", "9. a\n10. b"),
            ("> a\\\nb", "    a\n    b"),
            ("[a](http://b) <http://c>", "a (http://b)\nhttp://c"),
        ] {
            assert_eq!(render(source), expected);
        }
    }
}
