//! Parses CSV (RFC 4180) incrementally, using the separator and columns from a [`CsvLayout`].
//!
//! `csv_core` splits the input into cells. An oversized row is reported and skipped without being
//! buffered in full.
//!
//! Caveat: CSV has no end marker, so a truncated body can look complete. A row with a version must
//! therefore end with a newline or a checksum. Otherwise its last cell might be cut short, and a
//! different value would be stored under that version. A row with an unclosed quote is also
//! rejected, because its value would swallow the rest of the body.

mod layout;
mod quotes;
mod width;

#[cfg(test)]
mod tests;

use a3_types::limits::HUGE_VALUE_BYTES_MIN;
use bytes::{Buf, Bytes};
use csv_core::{ReadRecordResult, Reader, ReaderBuilder};
use serde_json::json;

use a3_types::text::pluralize;
pub(super) use layout::{CsvLayout, HEADER_BYTES_MAX};
use layout::{NOT_UTF8, TWO_ROW_HEADER_ADVICE, is_row_number};

use super::fields::{LineFields, NumberedLine, RecordError, check_field_length, is_value_field};
use quotes::{QuoteCheck, QuoteState, SpaceFilter};
use width::{MeasuredRow, SplitSign, WidthCheck};

/// The maximum number of cells per row, which is also the limit of a spreadsheet.
const CELLS_MAX: usize = 16_384;
/// Columns that may be missing from the end of a row, because Excel omits trailing empty cells.
const OPTIONAL_COLUMNS: [&str; 4] = ["content_type", "expires_at_ms", "ttl", "deleted"];
/// Initial size of the buffer for a row's cells, in bytes.
const INITIAL_ROW_BYTES: usize = 4096;

pub(super) struct CsvRowReader {
    reader: Reader,
    input: Bytes,
    line_bytes_max: usize,
    layout: CsvLayout,
    /// The index of each column that has a name. A header may have thousands of others, which must
    /// not add to the cost of a short row.
    named_columns: Vec<usize>,
    cell_bytes: Vec<u8>,
    /// The end of each cell in `cell_bytes`.
    cell_ends: Vec<usize>,
    /// The state of the current row.
    current_row: CsvRow,
    /// The number of line breaks read so far, including those inside cells.
    line_breaks: u64,
    last_byte: Option<u8>,
    quote_state: QuoteState,
    /// Strips the spaces that follow separators. `None` if the file has no such spaces.
    space_filter: Option<SpaceFilter>,
    width_check: WidthCheck,
    is_finished: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct CsvRow {
    bytes: usize,
    cell_count: usize,
    line_breaks: u64,
    too_long: bool,
    too_many_cells: bool,
    /// Whether the body ended inside a quoted cell.
    has_unclosed_quote: bool,
    quote_check: QuoteCheck,
}

impl CsvRowReader {
    /// Creates a parser. `start` is the part of the body from which `layout` was detected,
    /// including the header.
    pub(super) fn new(layout: CsvLayout, start: Bytes, line_bytes_max: usize) -> Self {
        let records = start.slice(layout.header_bytes..);
        let mut reader = ReaderBuilder::new().delimiter(layout.separator).build();
        let mut cell_bytes = vec![0; INITIAL_ROW_BYTES.min(line_bytes_max)];
        let mut cell_ends = vec![0; CELLS_MAX];

        // `csv_core` strips a byte order mark from the start of its first input. We start parsing
        // after the header, where those bytes would be part of a cell, so feed the reader a blank
        // line first.
        reader.read_record(b"\n", &mut cell_bytes, &mut cell_ends);

        let mut rows = Self {
            reader,
            input: Bytes::new(),
            line_bytes_max,
            named_columns: (0..layout.columns.len())
                .filter(|&i| layout.columns[i].is_some())
                .collect(),
            cell_bytes,
            cell_ends,
            current_row: CsvRow::default(),
            line_breaks: layout.header_lines,
            last_byte: None,
            quote_state: QuoteState::default(),
            space_filter: layout
                .has_space_after_separator
                .then(|| SpaceFilter::new(layout.separator, line_bytes_max)),
            width_check: WidthCheck::new(layout.columns.len()),
            layout,
            is_finished: false,
        };
        rows.push(records);
        rows
    }

    /// Adds a chunk of the body. All earlier input must have been consumed.
    pub(super) fn push(&mut self, bytes: Bytes) {
        self.input = match &mut self.space_filter {
            Some(space_filter) => space_filter.filter(&bytes),
            None => bytes,
        };
    }

    pub(super) fn buffered_bytes(&self) -> usize {
        self.current_row.bytes
    }

    /// Returns the next nonblank row. At the end of the body, any leftover input counts as a row.
    pub(super) fn next_row(&mut self, at_eof: bool) -> Option<NumberedLine> {
        if at_eof
            && self.input.is_empty()
            && let Some(space_filter) = &mut self.space_filter
        {
            self.input = space_filter.finish();
        }

        loop {
            if let Some(line) = self.width_check.pop() {
                return Some(line);
            }

            let Some((number, row)) = self.read_row(at_eof) else { break };
            if let Some(fields) = self.parse_row(row).transpose() {
                self.width_check.push(self.measure(row, (number, fields)));
            }

            // A huge row has to make way before the caller decodes its value.
            if self.cell_bytes.len() > HUGE_VALUE_BYTES_MIN {
                self.cell_bytes = vec![0; HUGE_VALUE_BYTES_MIN];
            }
        }

        if at_eof {
            self.width_check.finish_sample();
        }
        self.width_check.pop()
    }

    fn measure(&self, row: CsvRow, line: NumberedLine) -> MeasuredRow {
        // The cells of a rejected row may no longer be in the buffer.
        let is_too_wide = line.1.is_ok() && row.cell_count > self.layout.columns.len();
        let sign_before = |index: usize| {
            let previous = self.cell(row, index - 1);
            SplitSign::between(previous, self.layout.separator, self.cell(row, index))
        };
        let split_sign = if is_too_wide { (1..row.cell_count).find_map(sign_before) } else { None };
        MeasuredRow { line, cells: row.cell_count, bytes: row.bytes, split_sign }
    }

    /// Reads the next row into `cell_bytes` and `cell_ends`, and returns the line on which it
    /// starts.
    fn read_row(&mut self, at_eof: bool) -> Option<(u64, CsvRow)> {
        while !self.is_finished && (at_eof || !self.input.is_empty()) {
            // `csv_core` interprets empty input as the end of the file.
            let is_final_read = self.input.is_empty();
            let (result, bytes_read, bytes_written, cells) = self.reader.read_record(
                &self.input,
                &mut self.cell_bytes[self.current_row.bytes..],
                &mut self.cell_ends[self.current_row.cell_count..],
            );
            let ends_line = matches!(self.input[..bytes_read].last(), Some(b'\r' | b'\n'));
            self.consume_input(bytes_read);
            self.extend_row(bytes_written, cells);

            match result {
                ReadRecordResult::Record => {
                    self.is_finished = is_final_read;
                    let mut row = std::mem::take(&mut self.current_row);
                    row.has_unclosed_quote =
                        is_final_read && self.quote_state == QuoteState::Quoted;
                    let first_line = 1 + self.line_breaks - row.line_breaks - u64::from(ends_line);
                    return Some((first_line, row));
                }
                ReadRecordResult::InputEmpty => {}
                ReadRecordResult::OutputFull if self.cell_bytes.len() < self.line_bytes_max => {
                    let size = (self.cell_bytes.len() * 2).min(self.line_bytes_max);
                    self.cell_bytes.resize(size, 0);
                }
                // The row is too long and will be rejected. Reuse the buffers to skip the rest of
                // the row.
                ReadRecordResult::OutputFull => {
                    self.current_row.too_long = true;
                    self.current_row.bytes = 0;
                }
                ReadRecordResult::OutputEndsFull => {
                    self.current_row.too_many_cells = true;
                    self.current_row.cell_count = 0;
                }
                ReadRecordResult::End => self.is_finished = true,
            }
        }
        None
    }

    /// Advances past input that the reader has processed, keeping track of lines and quotes.
    fn consume_input(&mut self, length: usize) {
        let bytes = &self.input[..length];
        self.line_breaks += count_line_breaks(self.last_byte, bytes);
        self.last_byte = bytes.last().copied().or(self.last_byte);
        for &byte in bytes {
            self.current_row.quote_check.inspect(self.quote_state, byte, self.layout.separator);
            self.quote_state = self.quote_state.next(byte, self.layout.separator);
        }

        self.input.advance(length);
    }

    /// Updates the current row's counters after the reader has appended output to the row.
    fn extend_row(&mut self, bytes: usize, cells: usize) {
        let (old, new) = self.cell_bytes.split_at(self.current_row.bytes);
        self.current_row.line_breaks += count_line_breaks(old.last().copied(), &new[..bytes]);
        self.current_row.bytes += bytes;
        self.current_row.cell_count += cells;
    }

    /// Returns a cell's contents. Cells past the end of the row are empty.
    fn cell(&self, row: CsvRow, index: usize) -> &[u8] {
        if index >= row.cell_count {
            return &[];
        }
        let start = index.checked_sub(1).map_or(0, |previous| self.cell_ends[previous]);
        &self.cell_bytes[start..self.cell_ends[index]]
    }

    /// Converts a row to its fields. Returns `None` for a blank row.
    fn parse_row(&self, row: CsvRow) -> Result<Option<LineFields>, RecordError> {
        if row.quote_check.has_backslash_escape {
            return Err(RecordError::invalid(
                "this row escapes a quote as \\\", but CSV requires \"\"; export the file again \
                 with doubled quotes (in Cassandra: COPY ... WITH ESCAPE = '\"')",
            ));
        }
        if row.quote_check.has_stray_quote {
            return Err(RecordError::invalid(format!(
                "this row has a stray quote, so it was rejected along with the next {}; close \
                 the quote, or write it as \"\" inside a quoted cell",
                pluralize(row.line_breaks, "line")
            )));
        }
        if row.has_unclosed_quote {
            return Err(RecordError::invalid(
                "this row has an unclosed quote; the file may be truncated",
            ));
        }
        if row.too_long {
            return Err(RecordError::too_long(self.line_bytes_max));
        }
        if row.too_many_cells {
            return Err(self.cell_count_error(row));
        }

        let last_used = (0..row.cell_count).rfind(|index| !self.cell(row, *index).is_empty());
        let Some(last_used) = last_used else { return Ok(None) };
        if row.cell_count == 1 && self.cell(row, 0).trim_ascii().is_empty() {
            return Ok(None);
        }

        let is_short = self
            .named_columns_from(row.cell_count)
            .any(|(_, name)| !OPTIONAL_COLUMNS.contains(&name));
        if last_used >= self.layout.columns.len() || is_short {
            return Err(self.cell_count_error(row));
        }

        let fields = match &self.layout.key_columns {
            Some(key_columns) => key_columns.to_record(self.row_to_json(row)?.as_bytes())?,
            None => self.row_to_fields(row)?,
        };
        Ok(Some(fields))
    }

    /// Returns the index and name of each named column, starting at the index `first`.
    fn named_columns_from(&self, first: usize) -> impl Iterator<Item = (usize, &str)> {
        let skipped = self.named_columns.partition_point(|index| *index < first);
        let indexes = self.named_columns[skipped..].iter();
        indexes.filter_map(|&index| Some((index, self.layout.columns[index].as_deref()?)))
    }

    /// Returns the index of each column that has a name, or a cell in this row.
    fn used_columns(&self, row: CsvRow) -> impl Iterator<Item = usize> {
        let present = 0..row.cell_count.min(self.layout.columns.len());
        present.chain(self.named_columns_from(row.cell_count).map(|(index, _)| index))
    }

    /// Returns a cell's column name and text, or `None` if the cell is ignored.
    fn column_name_and_text(
        &self,
        row: CsvRow,
        index: usize,
    ) -> Result<Option<(&str, &str)>, RecordError> {
        let cell = self.cell(row, index);
        match (self.layout.columns[index].as_deref(), std::str::from_utf8(cell)) {
            // An empty first column may be just the margin of a spreadsheet.
            _ if index == 0 && self.layout.has_labels && cell.trim_ascii().is_empty() => Ok(None),
            (Some(column), Ok(text)) => Ok(Some((column, text))),
            // The columns of a table cannot be encoded in base64.
            (Some(column), Err(_)) if self.layout.key_columns.is_some() => {
                Err(RecordError::invalid(format!("{column}: {NOT_UTF8}")))
            }
            (Some(column), Err(_)) => Err(RecordError::invalid(format!(
                "{column}: {NOT_UTF8}, or use key_base64 or value_base64"
            ))),
            (None, _) if cell.is_empty() => Ok(None),
            (None, Ok(label)) if index == 0 && is_row_number(label) => Ok(None),
            (None, _) if index == 0 => Err(RecordError::invalid(
                "the unnamed first column has a label that is not a row number; remove the column \
                 (in pandas: index=False; in R: row.names=FALSE), or store whole rows as JSON with \
                 --key-column key (REST: ?key_column=key)",
            )),
            (None, _) => Err(RecordError::invalid(format!(
                "cell {} has text, but its column has no name. {TWO_ROW_HEADER_ADVICE}",
                index + 1
            ))),
        }
    }

    /// Formats a row of an arbitrary table as a JSON object, preserving the column order.
    fn row_to_json(&self, row: CsvRow) -> Result<String, RecordError> {
        let mut pairs = Vec::new();
        for index in self.used_columns(row) {
            if let Some((column, text)) = self.column_name_and_text(row, index)? {
                pairs.push(format!("{}:{}", json!(column), json!(text)));
            }
        }
        Ok(format!("{{{}}}", pairs.join(",")))
    }

    /// Converts a row that uses the standard columns, such as `key` and `value`.
    fn row_to_fields(&self, row: CsvRow) -> Result<LineFields, RecordError> {
        let mut fields = LineFields::default();
        for index in self.used_columns(row) {
            if let Some((column, text)) = self.column_name_and_text(row, index)?
                && !text.is_empty()
            {
                set_field(&mut fields, column, text)?;
            }
        }

        // If the file has a value column, an empty cell stands for an empty value. Without such a
        // column, the value stays unset, and the row is rejected later.
        if fields.value.is_none() && fields.value_base64.is_none() && !fields.deleted {
            let has_value_column = self.named_columns_from(0).any(|(_, name)| is_value_field(name));
            fields.value = has_value_column.then(String::new);
        }

        // A truncated value must never be stored under its original version, so require proof that
        // the row is complete.
        if fields.version.is_some() {
            if self.is_finished && fields.checksum.is_none() {
                return Err(RecordError::invalid(
                    "the last row does not end with a newline; the file may be truncated",
                ));
            }
            if row.cell_count < self.layout.columns.len() {
                return Err(self.cell_count_error(row));
            }
        }
        Ok(fields)
    }

    fn cell_count_error(&self, row: CsvRow) -> RecordError {
        let cells = if row.too_many_cells {
            format!("more than {CELLS_MAX}")
        } else {
            row.cell_count.to_string()
        };
        let columns = pluralize(self.layout.columns.len(), "column");
        RecordError::invalid(format!("the header has {columns}, but the row has {cells}"))
    }
}

/// Counts line breaks: `\n`, `\r\n`, or the classic Mac OS `\r`. `previous` is the byte that
/// precedes `bytes`, in case a `\r\n` is split across calls.
fn count_line_breaks(mut previous: Option<u8>, bytes: &[u8]) -> u64 {
    let mut count = 0;
    for byte in bytes {
        count += u64::from(*byte == b'\r' || *byte == b'\n' && previous != Some(b'\r'));
        previous = Some(*byte);
    }
    count
}

fn set_field(fields: &mut LineFields, column: &str, text: &str) -> Result<(), RecordError> {
    check_field_length(column, text).map_err(RecordError::invalid)?;

    let value = || Some(text.to_owned());
    match column {
        "key" => fields.key = value(),
        "key_base64" => fields.key_base64 = value(),
        "version" => fields.version = value(),
        "written" => fields.written = value(),
        "value" => fields.value = value(),
        "value_base64" => fields.value_base64 = value(),
        "content_type" => fields.content_type = value(),
        "ttl" => fields.ttl = value(),
        "checksum" => fields.checksum = value(),
        "expires_at_ms" => {
            let number = text.parse().map_err(|_| {
                RecordError::invalid(
                    "expires_at_ms: must be a whole number of milliseconds since 1970; a \
                     spreadsheet may have reformatted the number",
                )
            })?;
            fields.expires_at_ms = Some(number);
        }
        _ => {
            // The only remaining column is `deleted`. Ignore case, because spreadsheets write TRUE.
            let flag = text.to_ascii_lowercase().parse();
            fields.deleted =
                flag.map_err(|_| RecordError::invalid("deleted: must be true or false"))?;
        }
    }
    Ok(())
}
