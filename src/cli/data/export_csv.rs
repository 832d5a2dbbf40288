//! Converts an export from JSON lines to CSV while it is being downloaded.
//!
//! A node can send CSV itself, but only an aborted connection then shows that the export has
//! failed, and proxies hide that. JSON lines end with a summary, which proves that none is missing.

use crate::http::{CSV_HEADER, write_line_as_csv_row};
use crate::rest::records::{ErrorLine, ExportEndLine, RecordLine};

pub(super) struct CsvConverter {
    /// The header row. Empty once it has been returned.
    header: &'static [u8],
    /// The beginning of a line whose end has not arrived yet.
    open_line: Vec<u8>,
}

impl CsvConverter {
    pub(super) fn new() -> Self {
        Self { header: CSV_HEADER, open_line: Vec::new() }
    }

    /// Returns the rows for the lines that `chunk` completes.
    ///
    /// # Errors
    /// Returns the reason if a line does not belong in an export.
    pub(super) fn convert(&mut self, chunk: &[u8]) -> Result<Vec<u8>, String> {
        let mut rows = std::mem::take(&mut self.header).to_vec();
        for piece in chunk.split_inclusive(|byte| *byte == b'\n') {
            self.open_line.extend_from_slice(piece);
            if piece.ends_with(b"\n")
                && !convert_line(std::mem::take(&mut self.open_line), &mut rows)
            {
                return Err("one of its lines is not a valid record".into());
            }
        }
        Ok(rows)
    }
}

/// Appends the line's row, if it has one. Returns false if the line is invalid.
fn convert_line(line: Vec<u8>, rows: &mut Vec<u8>) -> bool {
    let Ok(record) = serde_json::from_slice::<RecordLine<'_>>(&line) else {
        return serde_json::from_slice::<ExportEndLine>(&line).is_ok()
            || serde_json::from_slice::<ErrorLine>(&line).is_ok();
    };
    // The line may take 90 MB.
    drop(line);

    // CSV cannot represent a damaged record, but the summary counts it, which fails the export.
    record.damaged || write_line_as_csv_row(record, rows)
}
