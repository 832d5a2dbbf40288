//! Detects a CSV file's separator and header from its first lines.
//!
//! Spreadsheets save whatever is on screen, so we tolerate a title above the header, empty columns
//! next to the table, column names in any case, and locale-specific separators.

use std::borrow::Cow;
use std::collections::BTreeSet;

use a3_types::text::pluralize;
use csv_core::ReaderBuilder;

use super::labels::{self, LABEL_FIELD, can_keep_labels, label_columns};
use super::quotes::{QuoteCheck, QuoteState};
use super::{CELLS_MAX, count_line_breaks};
use crate::http::export_import::key_columns::{KeyColumns, normalize_column_name};
use crate::http::problem::{BadParameter, Problem};
use crate::rest::problem::LABEL_COLUMN;

/// The column names that an import understands.
const COLUMNS: [&str; 11] = [
    "key",
    "key_base64",
    "version",
    "written",
    "value",
    "value_base64",
    "content_type",
    "expires_at_ms",
    "ttl",
    "deleted",
    "checksum",
];
const SEPARATORS: &[u8] = b",;\t|";
/// The header must appear within this many lines.
const HEADER_LINES_MAX: u64 = 20;
/// The header must end within this many bytes, which allows 64 for each of [`CELLS_MAX`] columns.
pub(in crate::http::export_import) const HEADER_BYTES_MAX: usize = 1024 * 1024;
/// If more columns than this are invalid, the error describes only the first.
const COLUMN_ERRORS_MAX: usize = 10;
/// A quote that is still open after this many bytes is taken for a stray one in a title.
const WRAPPED_HEADER_BYTES_MAX: usize = 16 * 1024;
/// Advice for spreadsheets that have a row of group headings above the column names.
pub(super) const TWO_ROW_HEADER_ADVICE: &str =
    "If the header has two rows, merge them and give each column a unique name";
pub(super) const NOT_UTF8: &str = "not UTF-8; save the file as UTF-8";
/// The maximum number of input characters to quote in an error message.
const EXCERPT_CHARS_MAX: usize = 64;

/// The dialect and columns of a CSV file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::http::export_import) struct CsvLayout {
    pub(super) separator: u8,
    /// Whether each separator is followed by a space that is not part of the cell.
    pub(super) has_space_after_separator: bool,
    /// The column names in order, with `None` for an unnamed column.
    pub(super) columns: Vec<Option<Cow<'static, str>>>,
    /// The columns that form the key, if whole rows are stored as JSON objects. In that mode,
    /// columns may have any name.
    pub(super) key_columns: Option<KeyColumns>,
    /// Whether the first column has no name, and its labels become the field [`LABEL_FIELD`].
    pub(super) keeps_labels: bool,
    /// The number of lines up to and including the header.
    pub(super) header_lines: u64,
    /// The byte offset of the first record, just after the header.
    pub(super) header_bytes: usize,
}

impl CsvLayout {
    /// Detects the layout, or returns `None` if more input is needed.
    ///
    /// # Errors
    /// Fails if the header is missing or contains an unknown column.
    pub(in crate::http::export_import) fn detect(
        start: &[u8],
        at_eof: bool,
        key_columns: Option<&KeyColumns>,
    ) -> Result<Option<Self>, Problem> {
        let result = Self::find_header(start, at_eof, key_columns, false);

        // The row labels can be the key. Try that last, because a title may look like their header.
        let may_need_input = result == Ok(None) && start.len() < HEADER_BYTES_MAX;
        if key_columns.is_none() || may_need_input || matches!(result, Ok(Some(_))) {
            return result;
        }
        Self::find_header(start, at_eof, key_columns, true).or(result)
    }

    /// With `names_labels`, an unnamed first column is treated as if it were named [`LABEL_FIELD`].
    fn find_header(
        start: &[u8],
        at_eof: bool,
        key_columns: Option<&KeyColumns>,
        names_labels: bool,
    ) -> Result<Option<Self>, Problem> {
        let mut next_line_start = 0;
        let mut explicit_separator = None;
        let mut titles = Vec::new();

        for line_number in 1..=HEADER_LINES_MAX {
            let line_start = next_line_start;
            let rest = &start[line_start..];
            let line = match line_length(rest) {
                Some(length) => &rest[..length],
                None if at_eof && !rest.is_empty() => rest,
                None if at_eof => break,
                // A few rows of a wide table fill the buffer, and are enough to give advice.
                None if start.len() >= HEADER_BYTES_MAX && titles.len() > 1 => break,
                None => return Ok(None),
            };
            next_line_start += line.len();

            if let Some(separator) = parse_sep_directive(line) {
                explicit_separator = Some([separator]);
                continue;
            }
            let separators = explicit_separator
                .as_ref()
                .map_or(SEPARATORS, |explicit_separator| &explicit_separator[..]);
            let header = parse_header(rest, at_eof, separators, key_columns, names_labels);
            let Some(Header { row, separator, cells }) = header else {
                if separators.iter().any(|&separator| first_row(rest, at_eof, separator).is_none())
                {
                    return Ok(None);
                }
                titles.push((line_number, line));
                continue;
            };

            check_title_lines(&titles, separator, line_number)?;
            check_encoding(row, separator, line_number)?;
            let columns = parse_columns(&cells, line_number, key_columns.is_some())?;

            let has_space_after_separator =
                cells.len() > 1 && cells[1..].iter().all(|cell| cell.starts_with(' '));
            let key_columns = key_columns.cloned();
            let layout = Self {
                separator,
                has_space_after_separator,
                columns,
                keeps_labels: key_columns.is_some() && can_keep_labels(&cells),
                key_columns,
                header_lines: line_number + count_line_breaks(None, row.trim_ascii_end()),
                header_bytes: line_start + row.len(),
            };
            return Ok(Some(layout));
        }

        Err(missing_header_error(&titles, key_columns))
    }

    /// Returns a human-readable description of the layout.
    pub(in crate::http::export_import) fn describe(&self, encoding: &str) -> String {
        let separator = match self.separator {
            b'\t' => "tab".to_owned(),
            separator => format!("\"{}\"", char::from(separator)),
        };
        let columns = pluralize(self.columns.iter().flatten().count(), "column");
        let labels = if self.keeps_labels {
            format!(
                "; {LABEL_COLUMN} is kept as \"{LABEL_FIELD}\", except for whole numbers, which \
                 need --key-column {LABEL_FIELD}"
            )
        } else if self.columns.first().is_some_and(Option::is_none) {
            format!("; {LABEL_COLUMN} is ignored")
        } else {
            String::new()
        };
        format!("CSV, {separator}, {encoding}, {columns}{labels}")
    }
}

struct Header<'a> {
    row: &'a [u8],
    separator: u8,
    cells: Vec<String>,
}

/// Finds a separator that splits the first row of `text` into a header containing the key columns.
fn parse_header<'a>(
    text: &'a [u8],
    at_eof: bool,
    separators: &[u8],
    key_columns: Option<&KeyColumns>,
    names_labels: bool,
) -> Option<Header<'a>> {
    separators.iter().find_map(|&separator| {
        let row = first_row(text, at_eof, separator)?;
        let mut cells = split_cells(row, separator);
        if names_labels && can_keep_labels(&cells) {
            LABEL_FIELD.clone_into(&mut cells[0]);
        }

        let is_header = match key_columns {
            Some(key_columns) => key_columns.missing_from(&cells).is_none(),
            None => cells.iter().any(|cell| is_key_column(cell)),
        };
        is_header.then_some(Header { row, separator, cells })
    })
}

/// Returns the first row, which spans several lines if a quoted cell contains line breaks. If a
/// quote is never closed, the row is the first line. Returns `None` if more input is needed.
fn first_row(text: &[u8], at_eof: bool, separator: u8) -> Option<&[u8]> {
    let through_line_at = |offset: usize| match line_length(&text[offset..]) {
        Some(length) => Some(&text[..offset + length]),
        None => at_eof.then_some(text),
    };

    let mut quote_state = QuoteState::default();
    let mut quote_check = QuoteCheck::default();
    let mut cell_start = 0;
    for (offset, &byte) in text.iter().enumerate() {
        if quote_state == QuoteState::CellStart {
            cell_start = offset;
        }
        quote_check.inspect(quote_state, byte, separator);
        if quote_check.has_stray_quote || offset - cell_start >= WRAPPED_HEADER_BYTES_MAX {
            return through_line_at(0);
        }

        quote_state = quote_state.next(byte, separator);
        let ends_line = matches!(byte, b'\r' | b'\n') || offset + 1 == text.len();
        if ends_line && quote_state != QuoteState::Quoted {
            return through_line_at(offset);
        }
    }

    if at_eof { through_line_at(0) } else { None }
}

/// Returns the length of the first line including its `\n`, `\r\n` or `\r`. Returns `None` if the
/// line may not be complete yet.
fn line_length(text: &[u8]) -> Option<usize> {
    let end = text.iter().position(|byte| matches!(byte, b'\r' | b'\n'))?;
    match (text[end], text.get(end + 1)) {
        (b'\r', Some(b'\n')) => Some(end + 2),
        (b'\r', None) => None,
        _ => Some(end + 1),
    }
}

/// Parses a line such as `sep=;`, which Excel puts at the start of some files.
fn parse_sep_directive(line: &[u8]) -> Option<u8> {
    let (name, separator) = line.trim_ascii_end().split_at_checked(4)?;
    match separator {
        [separator] if name.eq_ignore_ascii_case(b"sep=") => Some(*separator),
        // A tab separator was trimmed away as whitespace above.
        [] if name.eq_ignore_ascii_case(b"sep=") && line.get(4) == Some(&b'\t') => Some(b'\t'),
        _ => None,
    }
}

/// Tolerates any encoding, because the line may be only a title.
fn split_cells(line: &[u8], separator: u8) -> Vec<String> {
    let cells = split_raw_cells(line, separator);
    cells.iter().map(|cell| String::from_utf8_lossy(cell).into_owned()).collect()
}

/// Stops after one cell more than [`CELLS_MAX`], which shows that the line is too wide.
fn split_raw_cells(line: &[u8], separator: u8) -> Vec<Vec<u8>> {
    let row = [line, b"\n"].concat();
    let mut text = vec![0; row.len()];
    let mut ends = vec![0; row.len().min(CELLS_MAX + 1)];
    let mut reader = ReaderBuilder::new().delimiter(separator).build();
    let (_, _, _, count) = reader.read_record(&row, &mut text, &mut ends);

    let offsets = [0].into_iter().chain(ends.iter().copied());
    let cells = offsets.zip(&ends[..count]);
    cells.map(|(begin, end)| text[begin..*end].to_vec()).collect()
}

/// Checks that the column names are UTF-8, because a table stores them in every row.
fn check_encoding(header: &[u8], separator: u8, line: u64) -> Result<(), Problem> {
    let cells = split_raw_cells(header, separator);
    let Some(cell) = cells.iter().find(|cell| std::str::from_utf8(cell).is_err()) else {
        return Ok(());
    };

    let name = excerpt(&String::from_utf8_lossy(cell));
    let reason = format!("the column name in line {line} is {NOT_UTF8}");
    Err(Problem::bad_fields(vec![BadParameter { name, reason }]))
}

fn is_key_column(cell: &str) -> bool {
    matches!(normalize_column_name(cell).as_str(), "key" | "key_base64")
}

/// Checks that the lines above the header are just titles. A line with several cells may be a data
/// row, which would mean that the line we took for the header is probably a data row too.
fn check_title_lines(titles: &[(u64, &[u8])], separator: u8, header: u64) -> Result<(), Problem> {
    let is_row = |line| {
        split_cells(line, separator).iter().filter(|cell| !cell.trim().is_empty()).count() > 1
    };
    match titles.iter().find(|(_, line)| is_row(line)) {
        Some((number, _)) => Err(bad_header(format!(
            "line {header} looks like the header, but line {number} above it has several cells. \
             {TWO_ROW_HEADER_ADVICE}. Otherwise remove that line, or move the header to the top"
        ))),
        None => Ok(()),
    }
}

/// Parses the column names in a header. `is_table` means that whole rows are stored as JSON
/// (`?key_column=`), in which case the columns may have any name.
fn parse_columns(
    cells: &[String],
    line: u64,
    is_table: bool,
) -> Result<Vec<Option<Cow<'static, str>>>, Problem> {
    if cells.len() > CELLS_MAX {
        return Err(too_many_columns_error(line));
    }

    let mut columns = Vec::new();
    let mut seen_columns = BTreeSet::new();
    let mut errors = Vec::new();
    for cell in cells {
        let name = normalize_column_name(cell);
        let column = if is_table && !name.is_empty() {
            Some(Cow::Owned(cell.trim().to_owned()))
        } else {
            COLUMNS.into_iter().find(|column| *column == name).map(Cow::Borrowed)
        };

        let reason = if column.is_some() && !seen_columns.insert(column.clone()) {
            format!("duplicate column name in line {line}. {TWO_ROW_HEADER_ADVICE}")
        } else if column.is_none() && !name.is_empty() {
            format!(
                "unknown column in line {line}; remove it, rename it to value, content_type or \
                 ttl, or store whole rows as JSON with --key-column key (REST: ?key_column=key)"
            )
        } else {
            columns.push(column);
            continue;
        };
        errors.push(BadParameter { name: excerpt(cell), reason });
    }

    if errors.len() > COLUMN_ERRORS_MAX {
        let others = errors.len() - 1;
        errors.truncate(1);
        errors[0].reason += &format!(". Another {others} columns are invalid too");
    }
    if errors.is_empty() { Ok(columns) } else { Err(Problem::bad_fields(errors)) }
}

fn too_many_columns_error(line: u64) -> Problem {
    let reason = format!(
        "line {line} exceeds the limit of {CELLS_MAX} columns; remove some, or convert the table \
         to JSON"
    );
    Problem::bad_fields(vec![BadParameter { name: "header".into(), reason }])
}

/// Builds the error for a file in which no header was found, with advice based on its first lines.
fn missing_header_error(lines: &[(u64, &[u8])], key_columns: Option<&KeyColumns>) -> Problem {
    let mut lines = lines.iter().filter(|(_, line)| !line.trim_ascii().is_empty());
    let Some((number, line)) = lines.next() else {
        return bad_header("missing; the body is blank".to_owned());
    };

    let cells = split_with_best_separator(line);
    if cells.len() > CELLS_MAX {
        return too_many_columns_error(*number);
    }

    let mut actual = format!("line {number} is {:?}", excerpt(&String::from_utf8_lossy(line)));
    if std::str::from_utf8(line).is_err() {
        actual += &format!(" ({NOT_UTF8})");
    }

    if let Some(name) = key_columns.and_then(|key_columns| key_columns.missing_from(&cells)) {
        let reason = format!("column not found; {actual}");
        return Problem::bad_fields(vec![BadParameter { name: excerpt(name), reason }]);
    }

    let next_row =
        lines.next().map(|(_, line)| split_with_best_separator(line)).unwrap_or_default();
    if is_group_heading(&cells, &next_row) {
        return bad_header(format!(
            "column not found; {actual}, which has missing or duplicate column names. \
             {TWO_ROW_HEADER_ADVICE}. Then choose the key with --key-column NAME (REST: \
             ?key_column=NAME). If there is no header, add the first line key,value"
        ));
    }

    let name = suggested_key_column(&cells, &next_row);
    let alternative = if can_keep_labels(&cells) && name != LABEL_FIELD {
        format!(", or with --key-column {LABEL_FIELD} for {LABEL_COLUMN}")
    } else {
        String::new()
    };
    bad_header(format!(
        "column not found; {actual}. If these are the names of the columns, choose the key with \
         --key-column {name} (REST: ?key_column={name}){alternative}. Otherwise add the first \
         line key,value"
    ))
}

fn suggested_key_column<'a>(header: &'a [String], first_row: &[String]) -> &'a str {
    let label = first_row.first().map_or("", String::as_str);
    if can_keep_labels(header) && labels::is_data(label.as_bytes()) {
        // Labels such as dates may repeat, so an ID makes the safer key.
        let id_column = header.iter().find(|cell| cell.eq_ignore_ascii_case("id"));
        return id_column.map_or(LABEL_FIELD, String::as_str);
    }

    // Users will paste the suggested option into a shell, so only suggest a shell-safe name.
    let first_column = header.get(label_columns(header));
    first_column.filter(|cell| is_shell_safe(cell)).map_or("NAME", String::as_str)
}

/// Splits a line at whichever separator yields the most cells.
fn split_with_best_separator(line: &[u8]) -> Vec<String> {
    let candidates = SEPARATORS.iter().map(|separator| split_cells(line, *separator));
    candidates.max_by_key(Vec::len).unwrap_or_default()
}

/// Whether `row` looks like a title or a row of headings that span several columns. Such a row has
/// fewer distinct names than the table has nonempty columns.
fn is_group_heading(row: &[String], next_row: &[String]) -> bool {
    let names: BTreeSet<_> =
        row.iter().map(|cell| cell.trim()).filter(|name| !name.is_empty()).collect();

    let has_text =
        |row: &[String], i: usize| row.get(i).is_some_and(|cell| !cell.trim().is_empty());
    let used_columns =
        (label_columns(row)..next_row.len()).filter(|&i| has_text(row, i) || has_text(next_row, i));
    names.len() < used_columns.count()
}

fn is_shell_safe(name: &str) -> bool {
    (1..=EXCERPT_CHARS_MAX).contains(&name.len())
        && name.chars().all(|c| c.is_alphanumeric() || c == '_')
}

pub(in crate::http::export_import) fn bad_header(reason: String) -> Problem {
    Problem::bad_fields(vec![BadParameter { name: "key".into(), reason }])
}

fn excerpt(text: &str) -> String {
    text.trim().chars().take(EXCERPT_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::problem::Code;

    fn layout(start: &str) -> CsvLayout {
        CsvLayout::detect(start.as_bytes(), true, None).unwrap().unwrap()
    }

    #[test]
    fn two_row_header_is_rejected_with_advice() {
        for start in
            ["Person,,Contact\nid,name,email\n", "id,Name,Name\n,first,last\n", "A,B\nkey,value\n"]
        {
            let problem = CsvLayout::detect(start.as_bytes(), true, None).unwrap_err();
            assert!(problem.detail().contains(TWO_ROW_HEADER_ADVICE), "{}", problem.detail());
        }
    }

    #[test]
    fn header_is_found_however_a_spreadsheet_wrote_it() {
        let key = Some("key");
        let value = Some("value");
        for (start, separator, columns, lines) in [
            ("key,value\na,1\n", b',', vec![key, value], 1),
            ("Key;VALUE\r\na;1\r\n", b';', vec![key, value], 1),
            (" key \t\"value\"\na\t1\n", b'\t', vec![key, value], 1),
            ("sep=;\r\nkey;value\r\n", b';', vec![key, value], 2),
            ("sep=^\nkey^value\n", b'^', vec![key, value], 2),
            ("Cities, as of May;\n;\n\nkey;value\n", b';', vec![key, value], 4),
            (",key,value,,\n", b',', vec![None, key, value, None, None], 1),
            ("key,Content Type\n", b',', vec![key, Some("content_type")], 1),
            ("value,key", b',', vec![value, key], 1),
        ] {
            let actual = layout(start);
            let header = start.split_inclusive('\n').take(lines).map(str::len).sum::<usize>();
            let names: Vec<_> = actual.columns.iter().map(Option::as_deref).collect();
            assert_eq!((actual.separator, names), (separator, columns), "{start:?}");
            assert_eq!((actual.header_lines, actual.header_bytes), (lines as u64, header));
        }

        let old_mac = layout("key,value\ra,1\r");
        assert_eq!((old_mac.header_bytes, old_mac.has_space_after_separator), (10, false));
        assert_eq!(old_mac.describe("UTF-8"), "CSV, \",\", UTF-8, 2 columns");
        assert!(layout("key, value, ttl\n").has_space_after_separator);
        assert!(!layout("key, value,ttl\n").has_space_after_separator);
        assert_eq!(layout("key\tvalue\n").describe("UTF-16"), "CSV, tab, UTF-16, 2 columns");
        assert!(layout(",key,value\n").describe("UTF-8").ends_with("first column is ignored"));
    }

    #[test]
    fn stray_quote_in_a_title_does_not_hide_the_header_of_a_long_file() {
        let start = format!("\"Title\nkey,value\na,{}", "x".repeat(WRAPPED_HEADER_BYTES_MAX));
        let layout = CsvLayout::detect(start.as_bytes(), false, None).unwrap();
        assert_eq!(layout.unwrap().header_lines, 2);
    }

    #[test]
    fn header_needs_its_whole_line() {
        for start in ["", "key,value", "key,value\r", "title\nkey,val", "sep=;\n"] {
            assert_eq!(CsvLayout::detect(start.as_bytes(), false, None), Ok(None), "{start:?}");
        }
    }

    #[test]
    fn error_names_the_line_and_the_column() {
        let detail = |start: &str| {
            let problem = CsvLayout::detect(start.as_bytes(), true, None).unwrap_err();
            assert_eq!(problem.code(), Code::BadBody, "{start:?}");
            problem.detail().to_owned()
        };

        assert!(detail("a,1\nb,2\n").contains("line 1 is \"a,1\". If these are the names"));
        assert!(detail("id;name;email\n").contains("--key-column id "));
        assert!(detail("$(id),name\n").contains("--key-column NAME "));
        assert!(detail("").ends_with("the body is blank"));
        assert!(detail("\nkey,notes\n").starts_with("notes: unknown column in line 2"));
        assert!(detail("key,Key\n").starts_with("Key: duplicate column name in line 1"));
        assert!(detail("a,1\nkey,value\n").contains("line 1 above it has several cells"));
        assert!(detail(&"x\n".repeat(100)).contains("line 1 is \"x\""));
    }
}
