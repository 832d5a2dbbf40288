//! Splits a lesson's Markdown into prose, code, comments and collapsible sections.
//!
//! Authors preview their lessons on GitHub, so comments and tags are recognized wherever GitHub
//! accepts them: within a line or across several, and in any letter case. A CommonMark parser reads
//! only the prose that is found here, because lessons may have an indented command directly below a
//! paragraph or a list.

use super::{LessonError, error};

/// Ends the lesson. Anything after this line, such as links, is only for readers of the file.
const END_MARKER: &str = "---";
const HARD_BREAK: &str = "  ";
const CODE_INDENT: usize = 4;
const COMMENT_START: &str = "<!--";
const COMMENT_END: &str = "-->";
/// The longest HTML tag that is recognized, including its attributes.
const TAG_BYTES_MAX: usize = 256;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum PageElement {
    /// A line without prose, which ends a paragraph.
    Break,
    /// A line of prose, with the spaces at its ends that matter to CommonMark.
    Prose(String),
    FencedCode(String),
    /// A line of code, unless it continues a list. It includes its indentation.
    Indented(String),
    Comment(String),
    /// The start of a collapsible section, with the text of its summary.
    Details(String),
    DetailsEnd,
}

/// Returns the elements of a page, each with the number of the line on which it begins. Lines may
/// end with CRLF, and the text may begin with a byte order mark.
pub(super) fn scan(text: &str) -> Result<Vec<(usize, PageElement)>, LessonError> {
    let mut lines = (1..).zip(text.trim_start_matches('\u{feff}').lines());
    let mut scanner = PageScanner::default();
    for (number, line) in lines.by_ref() {
        if line.trim_end() == END_MARKER && scanner.open_comment.is_none() {
            break;
        }
        scanner.line_number = number;
        scanner.has_hard_break = line.ends_with(HARD_BREAK);
        scanner.read_line(line.trim_end())?;
    }

    if let Some((number, _)) = lines.find(|(_, line)| line.trim_start().starts_with("$ ")) {
        let reason = format!("this command would never run: `{END_MARKER}` ends the lesson");
        return error(number, reason);
    }
    scanner.finish()
}

#[derive(Default)]
struct PageScanner {
    elements: Vec<(usize, PageElement)>,
    line_number: usize,
    /// The number of spaces before the current line's prose.
    indent: usize,
    has_hard_break: bool,
    /// The prose or the summary that is being read.
    text: String,
    /// The first line of the current comment, and its text so far.
    open_comment: Option<(usize, String)>,
    open_fence_line: Option<usize>,
    /// The line of a `<details>` tag whose summary is not complete yet.
    open_details_line: Option<usize>,
    is_in_summary: bool,
}

impl PageScanner {
    fn read_line(&mut self, line: &str) -> Result<(), LessonError> {
        // A control character could hide part of a command from the learner who runs it.
        if let Some(control) = line.chars().find(|c| c.is_control() && *c != '\t') {
            return error(self.line_number, format!("unexpected control character {control:?}"));
        }

        let text = line.trim_start();
        let indent = line.len() - line.trim_start_matches(' ').len();
        self.indent = if indent < CODE_INDENT { indent } else { 0 };

        let starts_with_tag = self.open_fence_line.is_none() && SectionTag::split(text).is_some();
        if text.is_empty() || starts_with_tag || self.is_inside_markup() {
            return self.read_markup(text);
        }

        let is_indented = indent >= CODE_INDENT || line.starts_with('\t');
        if !is_indented && (text.starts_with("```") || text.starts_with("~~~")) {
            if text.contains("$ ") {
                return error(self.line_number, "a code fence must be on a line of its own");
            }
            self.open_fence_line = self.open_fence_line.xor(Some(self.line_number));
            self.push(PageElement::Break);
        } else if self.open_fence_line.is_some() {
            self.push(PageElement::FencedCode(text.to_owned()));
        } else if is_indented {
            self.push(PageElement::Indented(line.to_owned() + self.line_end()));
        } else if text == COMMENT_END {
            return error(self.line_number, "no comment is open here; comments cannot be nested");
        } else {
            self.read_markup(text)?;
        }
        Ok(())
    }

    fn is_inside_markup(&self) -> bool {
        self.open_comment.is_some() || self.is_in_summary
    }

    /// Reads a line that may mix prose with comments and tags.
    fn read_markup(&mut self, line: &str) -> Result<(), LessonError> {
        // GitHub would show such a comment as text, along with any commands in it.
        if let Some((number, _)) = self.open_comment
            && line.is_empty()
            && !self.text.trim().is_empty()
        {
            return error(number, "a comment with blank lines must begin on a line of its own");
        }

        let mut rest = self.read_comment(line);
        while let Some(first) = rest.chars().next() {
            if let Some(comment) = rest.strip_prefix(COMMENT_START) {
                self.open_comment = Some((self.line_number, String::new()));
                rest = self.read_comment(comment);
            } else if let Some((tag, after)) = SectionTag::split(rest)
                && self.expects(tag)
            {
                self.read_tag(tag)?;
                rest = after;
            } else {
                let (text, after) = rest.split_at(code_span_len(rest).unwrap_or(first.len_utf8()));
                self.text.push_str(text);
                rest = after;
            }
        }

        if self.is_inside_markup() {
            self.text.push(' ');
        } else {
            self.end_prose();
        }
        Ok(())
    }

    /// Continues the open comment, if there is one, and returns the text that follows it.
    fn read_comment<'a>(&mut self, text: &'a str) -> &'a str {
        let Some((number, comment)) = self.open_comment.take() else { return text };
        let Some((last_part, rest)) = text.split_once(COMMENT_END) else {
            self.open_comment = Some((number, comment + text + "\n"));
            return "";
        };

        self.elements.push((number, PageElement::Comment(comment + last_part)));
        rest
    }

    /// Whether a tag has a meaning here. Elsewhere, `<summary>` may be a placeholder in prose.
    fn expects(&self, tag: SectionTag) -> bool {
        matches!(tag, SectionTag::Details | SectionTag::DetailsEnd)
            || self.open_details_line.is_some()
    }

    fn read_tag(&mut self, tag: SectionTag) -> Result<(), LessonError> {
        let details_line = self.open_details_line.unwrap_or(self.line_number);
        if tag != SectionTag::SummaryEnd {
            if self.is_in_summary {
                return error(details_line, "this summary is never closed");
            }
            self.end_prose();
        }
        self.is_in_summary = tag == SectionTag::Summary;

        match tag {
            SectionTag::Details | SectionTag::Summary => {
                self.open_details_line = Some(self.line_number);
            }
            SectionTag::SummaryEnd => {
                self.open_details_line = None;
                let summary = self.take_text();
                self.elements.push((details_line, PageElement::Details(summary)));
            }
            SectionTag::DetailsEnd => self.push(PageElement::DetailsEnd),
        }
        Ok(())
    }

    fn end_prose(&mut self) {
        let text = self.take_text();
        if text.is_empty() {
            self.push(PageElement::Break);
        } else {
            self.push(PageElement::Prose(" ".repeat(self.indent) + &text + self.line_end()));
        }
    }

    fn line_end(&self) -> &'static str {
        if self.has_hard_break { HARD_BREAK } else { "" }
    }

    fn take_text(&mut self) -> String {
        std::mem::take(&mut self.text).trim().replace('\t', " ")
    }

    fn push(&mut self, element: PageElement) {
        // Content directly after `<details>` means that the section has no summary.
        if element != PageElement::Break
            && let Some(number) = self.open_details_line.take()
        {
            self.elements.push((number, PageElement::Details(String::new())));
        }
        self.elements.push((self.line_number, element));
    }

    fn finish(self) -> Result<Vec<(usize, PageElement)>, LessonError> {
        if let Some(number) = self.open_fence_line {
            return error(number, "this code block is never closed");
        }
        if let Some((number, _)) = self.open_comment {
            return error(number, "this comment is never closed");
        }
        if let Some(number) = self.open_details_line {
            return error(number, "this tag is never closed");
        }
        Ok(self.elements)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SectionTag {
    Details,
    DetailsEnd,
    Summary,
    SummaryEnd,
}

impl SectionTag {
    /// Splits off the tag that `text` begins with. Its attributes are ignored.
    fn split(text: &str) -> Option<(Self, &str)> {
        let text = text.strip_prefix('<')?;
        let end = text.bytes().take(TAG_BYTES_MAX).position(|byte| byte == b'>')?;
        let name = text[..end].split(char::is_whitespace).next()?;

        let tag = match name.to_ascii_lowercase().as_str() {
            "details" => Self::Details,
            "/details" => Self::DetailsEnd,
            "summary" => Self::Summary,
            "/summary" => Self::SummaryEnd,
            _ => return None,
        };
        Some((tag, &text[end + 1..]))
    }
}

/// Returns the length of the code span that `text` begins with. Tags in such a span are plain text.
fn code_span_len(text: &str) -> Option<usize> {
    let rest = text.strip_prefix('`')?.trim_start_matches('`');
    let backticks = &text[..text.len() - rest.len()];
    let after = rest.split_once(backticks).map_or(rest, |(_, after)| after);
    Some(text.len() - after.len())
}
