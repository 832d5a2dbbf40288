//! Tracks whether the CSV parser is inside quotes, which `csv_core` does not expose. That state is
//! needed to detect misplaced quotes, and to strip the padding before cells.

use bytes::Bytes;

/// The quoting state at some position in a CSV file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum QuoteState {
    #[default]
    CellStart,
    /// In an unquoted cell, or past the closing quote of a quoted one.
    Unquoted,
    Quoted,
    /// Just after a quote inside a quoted cell. That quote either closes the cell or is the first
    /// half of an escaped quote (`""`).
    AfterQuote,
}

impl QuoteState {
    pub(super) fn next(self, byte: u8, separator: u8) -> Self {
        match (self, byte) {
            (QuoteState::Quoted, b'"') => QuoteState::AfterQuote,
            (QuoteState::Quoted, _) | (QuoteState::CellStart | QuoteState::AfterQuote, b'"') => {
                QuoteState::Quoted
            }
            (_, b'\r' | b'\n') => QuoteState::CellStart,
            (_, byte) if byte == separator => QuoteState::CellStart,
            _ => QuoteState::Unquoted,
        }
    }
}

/// Detects two mistakes that make `csv_core` garble a row. Both show up as a quoted cell that
/// continues after its closing quote, which never happens in valid CSV.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct QuoteCheck {
    cell: CellSoFar,
    /// Whether a quote is escaped as `\"` instead of `""`. That sequence alone proves nothing,
    /// because `"C:\"` is valid.
    pub(super) has_backslash_escape: bool,
    /// Whether a quote was left open, and swallowed the lines up to the next quoted cell.
    pub(super) has_stray_quote: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct CellSoFar {
    is_quoted: bool,
    ends_with_backslash: bool,
    has_escaped_quote: bool,
    has_line_break: bool,
}

impl QuoteCheck {
    /// Inspects the next byte of the row. `state` is the quoting state before that byte.
    pub(super) fn inspect(&mut self, state: QuoteState, byte: u8, separator: u8) {
        let cell = &mut self.cell;
        if state == QuoteState::CellStart {
            *cell = CellSoFar { is_quoted: byte == b'"', ..CellSoFar::default() };
        }
        cell.has_escaped_quote |= byte == b'"' && cell.ends_with_backslash;
        cell.has_line_break |= matches!(byte, b'\r' | b'\n');
        cell.ends_with_backslash = byte == b'\\';

        let is_text_after_closing_quote = cell.is_quoted
            && state.next(byte, separator) == QuoteState::Unquoted
            && !byte.is_ascii_whitespace();
        if is_text_after_closing_quote {
            self.has_backslash_escape |= cell.has_escaped_quote;
            self.has_stray_quote |= cell.has_line_break;
        }
    }
}

/// Whether a quote in `row` was left open, and swallowed the lines up to the next quoted cell.
pub(super) fn has_stray_quote(row: &[u8], separator: u8) -> bool {
    let mut state = QuoteState::default();
    let mut check = QuoteCheck::default();
    for &byte in row {
        check.inspect(state, byte, separator);
        state = state.next(byte, separator);
    }
    check.has_stray_quote
}

/// Removes the spaces between separators and cells.
///
/// All spaces before an opening quote are removed, because `csv_core` would otherwise treat the
/// quote as literal text. An unquoted cell loses only one space, and keeps the rest as content.
pub(super) struct SpaceFilter {
    separator: u8,
    cell_bytes_max: usize,
    quote_state: QuoteState,
    /// Whether the last byte other than a space was a separator.
    after_separator: bool,
    /// The number of spaces held back until we see how the next cell starts.
    pending_spaces: usize,
}

impl SpaceFilter {
    pub(super) fn new(separator: u8, cell_bytes_max: usize) -> Self {
        let quotes = QuoteState::default();
        Self {
            separator,
            cell_bytes_max,
            quote_state: quotes,
            after_separator: false,
            pending_spaces: 0,
        }
    }

    pub(super) fn filter(&mut self, bytes: &[u8]) -> Bytes {
        let mut output = Vec::with_capacity(bytes.len());
        for &byte in bytes {
            if self.quote_state == QuoteState::CellStart && byte == b' ' {
                self.pending_spaces += 1;
                continue;
            }

            if byte == b'"' {
                self.pending_spaces = 0;
            }
            self.flush_spaces(&mut output);

            self.after_separator = self.quote_state != QuoteState::Quoted && byte == self.separator;
            self.quote_state = self.quote_state.next(byte, self.separator);
            output.push(byte);
        }
        output.into()
    }

    /// Returns any spaces that are still held back at the end of the file.
    pub(super) fn finish(&mut self) -> Bytes {
        let mut output = Vec::new();
        self.flush_spaces(&mut output);
        output.into()
    }

    fn flush_spaces(&mut self, output: &mut Vec<u8>) {
        let spaces = std::mem::take(&mut self.pending_spaces);
        let content_spaces = spaces.saturating_sub(usize::from(self.after_separator));
        // Cap the allocation. A cell longer than `cell_bytes_max` will be rejected anyway.
        output.resize(output.len() + content_spaces.min(self.cell_bytes_max), b' ');
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spaces_between_separators_and_cells_are_removed() {
        for (file, output) in [
            ("a, b\n", "a,b\n"),
            ("a,  b, c \n", "a, b,c \n"),
            ("a,   \"b, c\", d\n", "a,\"b, c\",d\n"),
            ("  \"a\", \"b \"\", c\"\n", "\"a\",\"b \"\", c\"\n"),
            (" a, \n b,  ", " a,\n b, "),
            ("a,          b", "a,     b"),
        ] {
            for size in 1..=file.len() {
                let mut filter = SpaceFilter::new(b',', 5);
                let chunks = file.as_bytes().chunks(size);
                let mut found = chunks.flat_map(|chunk| filter.filter(chunk)).collect::<Vec<_>>();
                found.extend(filter.finish());
                assert_eq!(
                    String::from_utf8(found).unwrap(),
                    output,
                    "{file:?} in pieces of {size}"
                );
            }
        }
    }
}
