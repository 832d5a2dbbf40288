//! Detects a CSV file's separator and header from its first lines.
//!
//! Spreadsheets save whatever is on screen, so we tolerate a title above the header, empty columns
//! next to the table, column names in any case, and locale-specific separators. pandas and
//! R write row labels into an unnamed first column, to which a table gives a name.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::iter::once;

use a3_types::text::pluralize;
use csv_core::{ReadRecordResult, ReaderBuilder};

use super::quotes::has_stray_quote;
use super::{CELLS_MAX, count_line_breaks};
use crate::formats::fields::FileError;
use crate::formats::key_columns::{KeyColumns, normalize_column_name};
use crate::rest::problem::{BadParameter, LABEL_COLUMN};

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
pub(in crate::formats) const HEADER_BYTES_MAX: usize = 1024 * 1024;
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
pub(in crate::formats) struct CsvLayout {
    pub(super) separator: u8,
    /// Whether each separator is followed by a space that is not part of the cell.
    pub(super) has_space_after_separator: bool,
    /// The column names in order, with `None` for an unnamed column.
    pub(super) columns: Vec<Option<String>>,
    /// The columns that form the key, if whole rows are stored as JSON objects. In that mode,
    /// columns may have any name.
    pub(super) key_columns: Option<KeyColumns>,
    /// Whether the first column has no name in the file.
    pub(super) has_labels: bool,
    /// The number of lines up to and including the header.
    pub(super) header_lines: u64,
    /// The byte offset of the first record, just after the header.
    pub(super) header_bytes: usize,
}

impl CsvLayout {
    /// Takes the first row that names the key columns when it is split at one of the separators.
    /// Returns `None` if more input is needed.
    ///
    /// # Errors
    /// Fails if the header is missing or contains an unknown column.
    pub(in crate::formats) fn detect(
        start: &[u8],
        at_eof: bool,
        key_columns: Option<&KeyColumns>,
    ) -> Result<Option<Self>, FileError> {
        let names_key = |cells: &[String]| match key_columns {
            Some(key_columns) => key_columns.missing_from(cells).is_none(),
            None => cells.iter().any(|cell| is_key_column(cell)),
        };
        let mut separators = SEPARATORS;
        let mut titles = Vec::new();
        let mut keyed_by_labels = None;
        let mut offset = 0;

        for number in 1..=HEADER_LINES_MAX {
            let rest = &start[offset..];
            let Some(line) = first_line(rest, at_eof) else { break };
            offset += line.len();
            if let Some(separator) = parse_sep_directive(line) {
                separators = separator;
                continue;
            }

            // A tab may also pass for padding around a name, so prefer the split with the most cells.
            let mut rows: Vec<_> =
                separators.iter().map(|&byte| Row::read(rest, byte, at_eof)).collect();
            rows.sort_by_key(|row| Reverse(row.cells.len()));
            let layout = |row| Self::new(row, offset - line.len(), number, &titles, key_columns);
            for row in rows.iter().filter(|row| row.is_whole) {
                let is_numbered_row = keyed_by_labels.is_some()
                    && row.cells.first().is_some_and(|label| is_row_number(label));
                if names_key(&row.cells) && !is_numbered_row {
                    return layout(row).map(Some);
                }
                // Labels as the key are the last resort, because a title looks like their header.
                if keyed_by_labels.is_none() && names_key(&name_labels(&row.cells)) {
                    keyed_by_labels = Some(layout(row));
                }
            }

            if rows.iter().any(|row| row.needs_input) {
                break;
            }
            titles.push((number, line));
        }

        let has_all_lines = titles.last().is_some_and(|(number, _)| *number == HEADER_LINES_MAX);
        if !at_eof && !has_all_lines && start.len() < HEADER_BYTES_MAX {
            return Ok(None);
        }
        keyed_by_labels.unwrap_or_else(|| Err(missing_header_error(&titles, key_columns))).map(Some)
    }

    /// Checks the header, which begins at `offset` on the line `number`, and the `titles` above it.
    fn new(
        header: &Row<'_>,
        offset: usize,
        number: u64,
        titles: &[(u64, &[u8])],
        key_columns: Option<&KeyColumns>,
    ) -> Result<Self, FileError> {
        // A line with several cells may be a data row, and then the header is probably one too.
        for (title_number, title) in titles {
            let cells = Row::read(title, header.separator, true).cells;
            if cells.iter().filter(|cell| !is_blank(cell)).count() > 1 {
                let reason = format!(
                    "line {number} looks like the header, but line {title_number} above it has \
                     several cells. {TWO_ROW_HEADER_ADVICE}. Otherwise remove that line, or move \
                     the header to the top"
                );
                return Err(FileError::bad_column("key", reason));
            }
        }
        if let Some(name) = &header.not_utf8 {
            let reason = format!("the column name in line {number} is {NOT_UTF8}");
            return Err(FileError::bad_column(excerpt(name), reason));
        }

        let cells = &header.cells;
        Ok(Self {
            separator: header.separator,
            has_space_after_separator: cells.len() > 1
                && cells[1..].iter().all(|cell| cell.starts_with(' ')),
            columns: parse_columns(cells, number, key_columns.is_some())?,
            key_columns: key_columns.cloned(),
            has_labels: has_labels(cells),
            header_lines: number + count_line_breaks(None, header.text.trim_ascii_end()),
            header_bytes: offset + header.text.len(),
        })
    }

    /// Returns a human-readable description of the layout.
    pub(in crate::formats) fn describe(&self, encoding: &str) -> String {
        let separator = match self.separator {
            b'\t' => "tab".to_owned(),
            separator => format!("\"{}\"", char::from(separator)),
        };
        let columns = pluralize(self.columns.iter().flatten().count(), "column");
        let labels = match self.columns.first() {
            _ if !self.has_labels => String::new(),
            Some(Some(name)) => format!("; {LABEL_COLUMN} is kept as \"{name}\""),
            _ => format!("; {LABEL_COLUMN} is ignored"),
        };
        format!("CSV, {separator}, {encoding}, {columns}{labels}")
    }
}

/// The first row of some text, which spans several lines if a quoted cell contains line breaks.
#[derive(Default)]
struct Row<'a> {
    separator: u8,
    text: &'a [u8],
    /// Stops after one cell more than [`CELLS_MAX`], which shows that the row is too wide.
    cells: Vec<String>,
    /// The first cell that is not UTF-8. That is no error yet, because the row may be only a title.
    not_utf8: Option<String>,
    /// False if the row has not ended, or if a stray quote makes it swallow other rows.
    is_whole: bool,
    needs_input: bool,
}

impl<'a> Row<'a> {
    fn read(text: &'a [u8], separator: u8, at_eof: bool) -> Self {
        let mut row = Self { separator, ..Self::default() };
        // `csv_core` would skip a blank line, and read the next one.
        if text.starts_with(b"\n") || text.starts_with(b"\r") {
            return row;
        }

        let input = [text, if at_eof { b"\n" } else { b"" }].concat();
        let mut output = vec![0; input.len()];
        let mut ends = vec![0; input.len().min(CELLS_MAX + 1)];
        let mut reader = ReaderBuilder::new().delimiter(separator).build();
        let (result, read, written, count) = reader.read_record(&input, &mut output, &mut ends);

        let mut cell_start = 0;
        for &cell_end in &ends[..count] {
            let cell = String::from_utf8_lossy(&output[cell_start..cell_end]).into_owned();
            if cell.as_bytes() != &output[cell_start..cell_end] {
                row.not_utf8.get_or_insert_with(|| cell.clone());
            }
            row.cells.push(cell);
            cell_start = cell_end;
        }

        // The reader stops after the `\r` of a `\r\n`.
        let last_byte = read.min(text.len()).saturating_sub(1);
        match first_line(&text[last_byte..], at_eof) {
            Some(line_end) if result != ReadRecordResult::InputEmpty => {
                row.text = &text[..last_byte + line_end.len()];
                row.is_whole = !has_stray_quote(row.text, separator);
            }
            _ => row.needs_input = !at_eof && written - cell_start < WRAPPED_HEADER_BYTES_MAX,
        }
        row
    }
}

/// Returns the first line including its `\n`, `\r\n` or `\r`, or `None` if it may not be complete.
fn first_line(text: &[u8], at_eof: bool) -> Option<&[u8]> {
    let end = text.iter().position(|byte| matches!(byte, b'\r' | b'\n')).unwrap_or(text.len());
    match text[end..] {
        [b'\r', b'\n', ..] => Some(&text[..end + 2]),
        [] | [b'\r'] => (at_eof && !text.is_empty()).then_some(text),
        _ => Some(&text[..=end]),
    }
}

/// Parses a line such as `sep=;`, which Excel puts at the start of some files.
fn parse_sep_directive(line: &[u8]) -> Option<&[u8]> {
    let (name, rest) = line.split_at_checked(4)?;
    let (separator, rest) = rest.split_at_checked(1)?;
    let is_directive = name.eq_ignore_ascii_case(b"sep=") && rest.trim_ascii().is_empty();
    (is_directive && !b" \r\n".contains(&separator[0])).then_some(separator)
}

fn is_key_column(cell: &str) -> bool {
    matches!(normalize_column_name(cell).as_str(), "key" | "key_base64")
}

fn is_blank(cell: &str) -> bool {
    cell.trim().is_empty()
}

fn has_labels(header: &[String]) -> bool {
    header.first().is_some_and(|name| is_blank(name)) && !header.iter().all(|name| is_blank(name))
}

/// Names an unnamed first column as pandas does: `index`, or else `level_0`, `level_1` and so on.
fn name_labels(header: &[String]) -> Vec<String> {
    let mut header = header.to_vec();
    if has_labels(&header) {
        let taken: BTreeSet<_> = header.iter().map(|name| normalize_column_name(name)).collect();
        let mut names = once("index".to_owned()).chain((0..).map(|n| format!("level_{n}")));
        header[0] = names.find(|name| !taken.contains(name)).unwrap_or_default();
    }
    header
}

/// Whether a label could number its row. R may write the number of row 100,000 as `1e+05`.
pub(super) fn is_row_number(label: &str) -> bool {
    label.trim().parse().is_ok_and(f64::is_finite)
}

/// Parses the column names in a header. `is_table` means that whole rows are stored as JSON
/// (`?key_column=`), in which case the columns may have any name.
fn parse_columns(
    cells: &[String],
    line: u64,
    is_table: bool,
) -> Result<Vec<Option<String>>, FileError> {
    if cells.len() > CELLS_MAX {
        return Err(too_many_columns_error(line));
    }

    let mut columns = Vec::new();
    let mut seen_columns = BTreeSet::new();
    let mut errors = Vec::new();
    for cell in if is_table { name_labels(cells) } else { cells.to_vec() } {
        let name = normalize_column_name(&cell);
        let column = if is_table && !name.is_empty() {
            Some(cell.trim().to_owned())
        } else {
            COLUMNS.into_iter().find(|column| *column == name).map(str::to_owned)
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
        errors.push(BadParameter { name: excerpt(&cell), reason });
    }

    if errors.len() > COLUMN_ERRORS_MAX {
        let others = errors.len() - 1;
        errors.truncate(1);
        errors[0].reason += &format!(". Another {others} columns are invalid too");
    }
    if errors.is_empty() { Ok(columns) } else { Err(FileError::BadHeader(errors)) }
}

fn too_many_columns_error(line: u64) -> FileError {
    let reason = format!(
        "line {line} exceeds the limit of {CELLS_MAX} columns; remove some, or convert the table \
         to JSON"
    );
    FileError::bad_column("header", reason)
}

/// Builds the error for a file in which no header was found, with advice based on its first lines.
fn missing_header_error(lines: &[(u64, &[u8])], key_columns: Option<&KeyColumns>) -> FileError {
    let mut filled_lines = lines.iter().filter(|(_, line)| !line.trim_ascii().is_empty());
    let Some((number, line)) = filled_lines.next() else {
        return FileError::Unsupported(
            "unrecognized format: expected JSON, or CSV with a header row in its first 20 lines \
             and 1 MiB",
        );
    };
    let cells = split_with_best_separator(line);
    if cells.len() > CELLS_MAX {
        return too_many_columns_error(*number);
    }

    let mut reason =
        format!("column not found; line {number} is {:?}", excerpt(&String::from_utf8_lossy(line)));
    if std::str::from_utf8(line).is_err() {
        reason += &format!(" ({NOT_UTF8})");
    }

    let missing = key_columns.and_then(|columns| columns.missing_from(&name_labels(&cells)));
    let next_row = filled_lines.next().map(|(_, line)| split_with_best_separator(line));
    let next_row = next_row.unwrap_or_default();
    if lines.iter().any(|(_, line)| line.trim_ascii_start().starts_with(b"{\"")) {
        reason += ". If the file is JSON, remove the text before the first record, or use --format \
            ndjson (REST: ?format=ndjson)";
    } else if line.iter().filter(|byte| **byte == b'"').count() % 2 == 1 {
        reason += ", which has an unclosed quote";
    } else if missing.is_none() {
        reason += &key_column_advice(&cells, &next_row);
    }
    FileError::bad_column(excerpt(missing.unwrap_or("key")), reason)
}

/// Explains how to import a table that has no column named `key`.
fn key_column_advice(header: &[String], first_row: &[String]) -> String {
    if is_group_heading(header, first_row) {
        return format!(
            ", which has missing or duplicate column names. {TWO_ROW_HEADER_ADVICE}. Then choose \
             the key with --key-column NAME (REST: ?key_column=NAME). If there is no header, add \
             the first line key,value"
        );
    }

    let columns = name_labels(header);
    let label = first_row.first().filter(|label| !is_blank(label));
    let name = if has_labels(header) && label.is_some_and(|label| !is_row_number(label)) {
        // Labels such as dates may repeat, so an ID makes the safer key.
        columns.iter().find(|name| name.eq_ignore_ascii_case("id")).or(columns.first())
    } else {
        columns.get(usize::from(has_labels(header)))
    };
    // Users will paste the suggested option into a shell, so only suggest a shell-safe name.
    let name = name.filter(|name| is_shell_safe(name)).map_or("NAME", String::as_str);

    let mut advice = format!(
        ". If these are the names of the columns, choose the key with --key-column {name} (REST: \
         ?key_column={name})"
    );
    if has_labels(header) && name != columns[0] {
        advice += &format!(", or with --key-column {} for {LABEL_COLUMN}", columns[0]);
    }
    advice + ". Otherwise add the first line key,value"
}

/// Splits a line at whichever separator yields the most cells.
fn split_with_best_separator(line: &[u8]) -> Vec<String> {
    let candidates = SEPARATORS.iter().map(|separator| Row::read(line, *separator, true).cells);
    candidates.max_by_key(Vec::len).unwrap_or_default()
}

/// Whether `row` looks like a title or a row of headings that span several columns. Such a row has
/// fewer distinct names than the table has nonempty columns.
fn is_group_heading(row: &[String], next_row: &[String]) -> bool {
    let names: BTreeSet<_> =
        row.iter().map(|cell| cell.trim()).filter(|name| !name.is_empty()).collect();

    let has_text = |row: &[String], i: usize| row.get(i).is_some_and(|cell| !is_blank(cell));
    let used_columns = (usize::from(has_labels(row))..next_row.len())
        .filter(|&i| has_text(row, i) || has_text(next_row, i));
    names.len() < used_columns.count()
}

fn is_shell_safe(name: &str) -> bool {
    (1..=EXCERPT_CHARS_MAX).contains(&name.len())
        && name.chars().all(|c| c.is_alphanumeric() || c == '_')
}

fn excerpt(text: &str) -> String {
    text.trim().chars().take(EXCERPT_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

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
    fn header_of_a_table_is_not_confused_with_a_lookalike() {
        for (start, key, separator) in [
            (",page\n0,index\n1,about\n", "index", b','),
            ("\tid\n0\t7\n", "id", b'\t'),
            ("id\t\t\n7\t\t\n", "id", b'\t'),
        ] {
            let key_columns = KeyColumns::parse(key.as_bytes());

            let layout = CsvLayout::detect(start.as_bytes(), true, key_columns.as_ref());

            let found = layout.unwrap().map(|layout| (layout.header_lines, layout.separator));
            assert_eq!(found, Some((1, separator)), "{start:?}");
        }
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
            assert!(matches!(problem, FileError::BadHeader(_)), "{start:?}");
            problem.detail()
        };

        assert!(detail("a,1\nb,2\n").contains("line 1 is \"a,1\". If these are the names"));
        assert!(detail("id;name;email\n").contains("--key-column id "));
        assert!(detail("$(id),name\n").contains("--key-column NAME "));
        assert!(detail("\nkey,notes\n").starts_with("notes: unknown column in line 2"));
        assert!(detail("key,Key\n").starts_with("Key: duplicate column name in line 1"));
        assert!(detail("a,1\nkey,value\n").contains("line 1 above it has several cells"));
        assert!(detail(&"x\n".repeat(100)).contains("line 1 is \"x\""));
    }
}
