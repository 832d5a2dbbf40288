//! Rejects rows whose cells were shifted by an unquoted separator.
//!
//! Under the header `id,name,city,note`, the row `7,Lopez, Maria,Fes,` has one cell too many. That
//! cell is empty, so the row looks just like one from a program that ends every row with a comma.
//! We therefore reject such a row only if it has a [`SplitSign`], and is wider than all the rows
//! without one so far. If the very first row has a sign, we hold back a small sample of rows to
//! compare it with.

use std::collections::VecDeque;

use crate::formats::fields::{NumberedLine, RecordError};

const SAMPLE_ROWS_MAX: usize = 20;
/// The sample is complete once its cells add up to this size.
const SAMPLE_BYTES_MAX: usize = 64 * 1024;

/// Evidence that a separator was meant to be part of a cell.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SplitSign {
    /// As in `Lopez, Maria`.
    Space,
    /// As in `1,200` or `$1,200.50`.
    DigitGroups,
}

impl SplitSign {
    pub(super) fn between(left: &[u8], separator: u8, right: &[u8]) -> Option<Self> {
        if right.starts_with(b" ") && !right.trim_ascii().is_empty() {
            return Some(Self::Space);
        }

        let digits_before = left.iter().rev().take_while(|byte| byte.is_ascii_digit()).count();
        let digits_after = right.iter().take_while(|byte| byte.is_ascii_digit()).count();
        let prefix = &left[..left.len() - digits_before];
        let starts_number =
            (1..=3).contains(&digits_before) && !prefix.iter().any(u8::is_ascii_alphanumeric);
        let ends_number = digits_after == 3 && !right.iter().any(u8::is_ascii_alphabetic);
        (separator == b',' && starts_number && ends_number).then_some(Self::DigitGroups)
    }
}

/// A parsed row, and the shape that it had in the file.
pub(super) struct MeasuredRow {
    pub(super) line: NumberedLine,
    pub(super) cells: usize,
    pub(super) bytes: usize,
    /// Set only for an otherwise valid row that is wider than the header.
    pub(super) split_sign: Option<SplitSign>,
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
        if row.line.1.is_ok() && row.split_sign.is_none() {
            self.cells_max = Some(self.cells_max.unwrap_or(self.columns).max(row.cells));
        }
        self.rows.push_back(row);

        let bytes: usize = self.rows.iter().map(|row| row.bytes).sum();
        if self.rows.len() >= SAMPLE_ROWS_MAX || bytes >= SAMPLE_BYTES_MAX {
            self.finish_sample();
        }
    }

    /// Stops waiting for a row without a sign. If there was none, every row ends with a separator,
    /// and the narrowest one sets the limit.
    pub(super) fn finish_sample(&mut self) {
        if self.cells_max.is_some() {
            return;
        }

        // A single row has no others to be compared with, so its punctuation has to decide.
        if self.rows.len() == 1 && self.rows[0].split_sign == Some(SplitSign::Space) {
            self.cells_max = Some(self.columns);
            return;
        }

        let valid_rows = self.rows.iter().filter(|row| row.line.1.is_ok());
        self.cells_max = Some(valid_rows.map(|row| row.cells).min().unwrap_or(self.columns));
    }

    /// Returns the next row, unless it is still being held back.
    pub(super) fn pop(&mut self) -> Option<NumberedLine> {
        let cells_max = self.cells_max?;
        let MeasuredRow { line: (number, fields), cells, .. } = self.rows.pop_front()?;
        if cells <= cells_max || fields.is_err() {
            return Some((number, fields));
        }

        let error = RecordError::invalid(format!(
            "the header has {} columns, but the row has {cells}; put quotes around a cell that \
             contains the separator, or remove the separator at the end of the row",
            self.columns
        ));
        Some((number, Err(error)))
    }
}
