//! Parses CSV (RFC 4180) from a body that arrives in pieces. [`CsvLayout`] has the separator and
//! the columns.
//!
//! The crate `csv` does the parsing. A row that is too long is reported and skipped, and never kept
//! in memory.
//!
//! Caveat: CSV has no end mark, so a truncated body can look complete. A row with a version must
//! therefore end with a newline or a checksum. Otherwise its last cell may be truncated, and a
//! different value would be stored under that version. A row that ends within quotes is invalid,
//! too, because the rest of the body would be its value.

mod layout;
mod quotes;

#[cfg(test)]
mod tests;

use bytes::{Buf, Bytes};
use csv_core::{ReadRecordResult, Reader, ReaderBuilder};
use serde_json::json;

use a3_types::text::counted;
pub(super) use layout::CsvLayout;
use layout::TWO_ROWS;

use super::line::{LineError, LineFields, NumberedLine};
use super::ndjson::too_long;
use quotes::{Quotes, SpaceFilter};

/// Maximum number of cells of a row. Spreadsheets add empty ones beside a table.
const CELLS_MAX: usize = 1024;
/// Columns whose cells may be missing at the end of a row. Excel leaves out empty cells there.
const OPTIONAL: [&str; 4] = ["content_type", "expires_at_ms", "ttl", "deleted"];
/// Initial size of the buffer for a row's cells, in bytes.
const ROW_BYTES: usize = 4096;

pub(super) struct CsvRows {
    reader: Reader,
    input: Bytes,
    line_bytes_max: usize,
    layout: CsvLayout,
    cells: Vec<u8>,
    /// The end of each cell in `cells`.
    ends: Vec<usize>,
    /// The state of the current row.
    row: CsvRow,
    /// The line ends that were read, including those in cells.
    line_ends: u64,
    last_byte: Option<u8>,
    /// The position of the reader.
    quotes: Quotes,
    /// Set if spaces follow the separators.
    spaces: Option<SpaceFilter>,
    finished: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct CsvRow {
    bytes: usize,
    cells: usize,
    line_ends: u64,
    too_long: bool,
    too_many: bool,
    /// The body ended within quotes.
    unclosed: bool,
}

impl CsvRows {
    /// `start` is the start of the body, in which the layout was found.
    pub(super) fn new(layout: CsvLayout, start: Bytes, line_bytes_max: usize) -> Self {
        let records = start.slice(layout.header_bytes..);
        let mut reader = ReaderBuilder::new().delimiter(layout.separator).build();
        let (mut cells, mut ends) = (vec![0; ROW_BYTES.min(line_bytes_max)], vec![0; CELLS_MAX]);
        // The reader drops a byte order mark at its start. Here it would belong to the first key.
        reader.read_record(b"\n", &mut cells, &mut ends);
        let mut rows = Self {
            reader,
            input: Bytes::new(),
            line_bytes_max,
            cells,
            ends,
            row: CsvRow::default(),
            line_ends: layout.header_lines,
            last_byte: None,
            quotes: Quotes::default(),
            spaces: layout.has_spaces.then(|| SpaceFilter::new(layout.separator, line_bytes_max)),
            layout,
            finished: false,
        };
        rows.push(records);
        rows
    }

    /// Adds a piece of the body. All previous input must have been read.
    pub(super) fn push(&mut self, bytes: Bytes) {
        self.input = match &mut self.spaces {
            Some(spaces) => spaces.filter(&bytes),
            None => bytes,
        };
    }

    pub(super) fn buffered_bytes(&self) -> usize {
        self.cells.len()
    }

    /// Returns the next complete row with text. With `ended`, the rest of the body is a row, too.
    pub(super) fn next(&mut self, ended: bool) -> Option<NumberedLine> {
        if let Some(spaces) = self.spaces.as_mut().filter(|_| ended && self.input.is_empty()) {
            self.input = spaces.finish();
        }
        loop {
            let (number, row) = self.read(ended)?;
            if let Some(members) = self.members(row, self.finished).transpose() {
                return Some((number, members));
            }
        }
    }

    /// Reads the next row and returns its number and state. Its cells are in `cells` and `ends`.
    fn read(&mut self, ended: bool) -> Option<(u64, CsvRow)> {
        while !self.finished && (ended || !self.input.is_empty()) {
            let last = self.input.is_empty();
            let row = &mut self.row;
            let (result, consumed, bytes, cells) = self.reader.read_record(
                &self.input,
                &mut self.cells[row.bytes..],
                &mut self.ends[row.cells..],
            );
            let before = row.bytes.checked_sub(1).map(|at| self.cells[at]);
            row.line_ends += count_line_ends(before, &self.cells[row.bytes..row.bytes + bytes]);
            let consumed_bytes = &self.input[..consumed];
            self.line_ends += count_line_ends(self.last_byte, consumed_bytes);
            self.last_byte = consumed_bytes.last().copied().or(self.last_byte);
            let separator = self.layout.separator;
            self.quotes = consumed_bytes
                .iter()
                .fold(self.quotes, |quotes, byte| quotes.next(*byte, separator));
            let ends_line = matches!(consumed_bytes.last(), Some(b'\r' | b'\n'));
            row.bytes += bytes;
            row.cells += cells;
            self.input.advance(consumed);
            match result {
                ReadRecordResult::InputEmpty => {}
                ReadRecordResult::OutputFull if self.cells.len() < self.line_bytes_max => {
                    let size = (self.cells.len() * 2).min(self.line_bytes_max);
                    self.cells.resize(size, 0);
                }
                ReadRecordResult::OutputFull => (row.too_long, row.bytes) = (true, 0),
                ReadRecordResult::OutputEndsFull => (row.too_many, row.cells) = (true, 0),
                ReadRecordResult::Record => {
                    self.finished = last;
                    let mut row = std::mem::take(&mut self.row);
                    row.unclosed = last && self.quotes == Quotes::Within;
                    return Some((1 + self.line_ends - row.line_ends - u64::from(ends_line), row));
                }
                ReadRecordResult::End => self.finished = true,
            }
        }
        None
    }

    /// Returns a cell of the row. One that is missing at the end of the row is empty.
    fn cell(&self, row: CsvRow, at: usize) -> &[u8] {
        if at >= row.cells {
            return &[];
        }
        let begin = at.checked_sub(1).map_or(0, |before| self.ends[before]);
        &self.cells[begin..self.ends[at]]
    }

    /// Returns the members of the row, or `None` if all of its cells are empty.
    fn members(&self, row: CsvRow, cut: bool) -> Result<Option<LineFields>, LineError> {
        if row.unclosed {
            return Err(LineError::bad(
                "a quote that begins in this row has no end, so the file may be cut",
            ));
        }
        if row.too_long {
            return Err(too_long(self.line_bytes_max));
        }
        if row.too_many {
            return Err(self.wrong_count(row));
        }
        let columns = &self.layout.columns;
        let Some(last) = (0..row.cells).rev().find(|at| !self.cell(row, *at).is_empty()) else {
            return Ok(None);
        };
        if row.cells == 1 && self.cell(row, 0).trim_ascii().is_empty() {
            return Ok(None);
        }
        let missing = columns.get(row.cells..).unwrap_or_default();
        let is_short = missing.iter().flatten().any(|column| !OPTIONAL.contains(&column.as_ref()));
        if last >= columns.len() || is_short {
            return Err(self.wrong_count(row));
        }
        let (mut members, mut object) = (LineFields::default(), Vec::new());
        for (at, column) in columns.iter().enumerate() {
            let cell = self.cell(row, at);
            let Some(column) = column else {
                if cell.is_empty() {
                    continue;
                }
                return Err(LineError::bad(format!(
                    "cell {} has text, but its column has no name. {TWO_ROWS}",
                    at + 1
                )));
            };
            let Ok(text) = std::str::from_utf8(cell) else {
                return Err(LineError::bad(format!(
                    "{column}: not UTF-8; save the file as UTF-8, or use key_base64 or value_base64"
                )));
            };
            if self.layout.key_columns.is_some() {
                object.push(format!("{}:{}", json!(column), json!(text)));
            } else if !text.is_empty() {
                set(&mut members, column, text)?;
            }
        }
        if let Some(key_columns) = &self.layout.key_columns {
            return key_columns.record(format!("{{{}}}", object.join(",")).as_bytes()).map(Some);
        }
        // An empty cell is an empty value, unless the row has a value in the other column or is
        // deleted. Without either column the value is missing.
        if members.value.is_none() && members.value_base64.is_none() && !members.deleted {
            let column = |name: &str| columns.iter().flatten().any(|column| column == name);
            members.value = (column("value") || column("value_base64")).then(String::new);
        }
        match members.version {
            // A checksum shows that the row is whole.
            Some(_) if cut && members.checksum.is_none() => {
                Err(LineError::bad("the last row has no line end, so it may be cut"))
            }
            Some(_) if row.cells < columns.len() => Err(self.wrong_count(row)),
            _ => Ok(Some(members)),
        }
    }

    fn wrong_count(&self, row: CsvRow) -> LineError {
        let cells =
            if row.too_many { format!("more than {CELLS_MAX}") } else { row.cells.to_string() };
        let columns = counted(self.layout.columns.len(), "column");
        LineError::bad(format!("the header names {columns}, and the row has {cells}"))
    }
}

/// Counts the line ends: `\n`, `\r\n`, or `\r` in files of old Macs. `before` is the byte before
/// these.
fn count_line_ends(before: Option<u8>, bytes: &[u8]) -> u64 {
    let (mut before, mut count) = (before, 0);
    for byte in bytes {
        count += u64::from(*byte == b'\r' || *byte == b'\n' && before != Some(b'\r'));
        before = Some(*byte);
    }
    count
}

fn set(members: &mut LineFields, column: &str, text: &str) -> Result<(), LineError> {
    let owned = || Some(text.to_owned());
    match column {
        "key" => members.key = owned(),
        "key_base64" => members.key_base64 = owned(),
        "version" => members.version = owned(),
        "written" => members.written = owned(),
        "value" => members.value = owned(),
        "value_base64" => members.value_base64 = owned(),
        "content_type" => members.content_type = owned(),
        "ttl" => members.ttl = owned(),
        "checksum" => members.checksum = owned(),
        "expires_at_ms" => {
            let number = text.parse().map_err(|_| {
                LineError::bad(
                    "expires_at_ms: must be a whole number of milliseconds since 1970; a spreadsheet may have shortened it",
                )
            })?;
            members.expires_at_ms = Some(number);
        }
        _ => {
            // Spreadsheets write TRUE.
            let flag = text.to_ascii_lowercase().parse();
            members.deleted = flag.map_err(|_| LineError::bad("deleted: must be true or false"))?;
        }
    }
    Ok(())
}
