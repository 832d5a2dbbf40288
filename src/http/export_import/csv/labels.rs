//! Row labels, which pandas and R write into an unnamed first column. By default, they are row
//! numbers, but they can also be data, such as dates or names.

use crate::http::export_import::key_columns::normalize_column_name;

/// The field in which a table keeps its labels. pandas uses the same name.
pub(super) const LABEL_FIELD: &str = "index";

/// Returns how many columns hold row labels: one if the first column has no name.
pub(super) fn label_columns(header: &[String]) -> usize {
    usize::from(header.first().is_some_and(|name| name.trim().is_empty()))
}

/// Whether a table has labels, and none of its other columns is named [`LABEL_FIELD`].
pub(super) fn can_keep_labels(header: &[String]) -> bool {
    label_columns(header) == 1
        && header.iter().any(|name| !name.trim().is_empty())
        && header.iter().all(|name| normalize_column_name(name) != LABEL_FIELD)
}

/// Whether a label is more than a row number.
pub(super) fn is_data(label: &[u8]) -> bool {
    match label.trim_ascii() {
        // R may write the number of row 100,000 as 1e+05.
        [b'1'..=b'9', b'e', b'+', b'0', b'5'..=b'9'] => false,
        label => !label.iter().all(u8::is_ascii_digit),
    }
}
