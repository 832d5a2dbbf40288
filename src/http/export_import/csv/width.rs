//! Rejects rows whose cells were shifted by an unquoted separator.
//!
//! Under the header `id,name,city,note`, the row `7,Lopez, Maria,Fes,` has one cell too many. That
//! cell is empty, so the row looks just like one from a program that ends every row with a comma.
//! Only the other rows can tell the two apart. If the first row does not match the header, we
//! therefore hold back a small sample of rows to learn the file's usual width.

use std::collections::VecDeque;

use crate::http::export_import::line::{LineError, NumberedLine};

const SAMPLE_ROWS_MAX: usize = 20;
/// The sample is complete once its cells add up to this size.
const SAMPLE_BYTES_MAX: usize = 64 * 1024;

/// A parsed row, and the shape that it had in the file.
pub(super) struct MeasuredRow {
    pub(super) line: NumberedLine,
    pub(super) cells: usize,
    pub(super) bytes: usize,
    /// Whether a separator is followed by a space, as a comma in ordinary text is.
    pub(super) has_space_after_separator: bool,
}

pub(super) struct WidthCheck {
    columns: usize,
    /// The most cells that a row may have, or `None` until the sample is complete.
    cells_max: Option<usize>,
    rows: VecDeque<MeasuredRow>,
}

impl WidthCheck {
    pub(super) fn new(columns: usize) -> Self {
        // With just a key and a value, there is no further column that the value could spill into.
        let cells_max = (columns <= 2).then_some(usize::MAX);
        Self { columns, cells_max, rows: VecDeque::new() }
    }

    pub(super) fn push(&mut self, row: MeasuredRow) {
        let needs_no_sample = self.rows.is_empty() && row.cells == self.columns;
        self.rows.push_back(row);

        let bytes: usize = self.rows.iter().map(|row| row.bytes).sum();
        if needs_no_sample || self.rows.len() >= SAMPLE_ROWS_MAX || bytes >= SAMPLE_BYTES_MAX {
            self.finish_sample();
        }
    }

    /// Decides on the usual width, unless it is already known.
    pub(super) fn finish_sample(&mut self) {
        if self.cells_max.is_none() {
            self.cells_max = Some(self.usual_width().max(self.columns));
        }
    }

    fn usual_width(&self) -> usize {
        // A single row has no others to be compared with, so its punctuation has to decide.
        if self.rows.len() == 1 && self.rows[0].has_space_after_separator {
            return self.columns;
        }

        let valid_rows = self.rows.iter().filter(|row| row.line.1.is_ok());
        let mut widths: Vec<usize> = valid_rows.map(|row| row.cells).collect();
        widths.sort_unstable();
        let lower_median = widths.get(widths.len().saturating_sub(1) / 2);
        lower_median.copied().unwrap_or(self.columns)
    }

    /// Returns the next row, unless it is still being held back.
    pub(super) fn pop(&mut self) -> Option<NumberedLine> {
        let cells_max = self.cells_max?;
        let MeasuredRow { line: (number, fields), cells, .. } = self.rows.pop_front()?;
        if cells <= cells_max || fields.is_err() {
            return Some((number, fields));
        }

        let error = LineError::invalid(format!(
            "the header has {} columns, but the row has {cells}; put quotes around a cell that \
             contains the separator, or remove the separator at the end of the row",
            self.columns
        ));
        Some((number, Err(error)))
    }
}
