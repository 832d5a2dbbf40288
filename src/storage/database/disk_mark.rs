//! The numbering of disk marks, which ties a write-ahead log to its database file.
//!
//! SQLite applies a log to whatever file it finds beside it. If that is an older copy, the result
//! has the log's current mark, but lacks what earlier logs held. So the upper half of a mark numbers
//! the logs. It grows by one only when the file is known to contain every commit, which means that
//! the file's own mark is never more than one log behind.

const LOG_NUMBER_SHIFT: u32 = 32;

/// Returns the mark for a commit that follows a complete checkpoint.
pub(crate) fn first_of_next_log(mark: u64) -> u64 {
    (log_number(mark) + 1) << LOG_NUMBER_SHIFT
}

/// Whether a file with the mark `in_file` lacks commits that precede a log with the mark `in_log`.
pub(crate) fn has_gap(in_file: u64, in_log: u64) -> bool {
    log_number(in_file) + 1 < log_number(in_log)
}

fn log_number(mark: u64) -> u64 {
    mark >> LOG_NUMBER_SHIFT
}
