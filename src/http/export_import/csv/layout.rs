//! Finds the separator, the line ends and the header of a CSV file in its start.
//!
//! Spreadsheets save what a person sees: a title above the header, empty columns beside the table,
//! names in any letter case, and the separator of their language.

use std::borrow::Cow;
use std::collections::BTreeSet;

use a3_types::text::counted;
use csv_core::ReaderBuilder;

use super::CELLS_MAX;
use crate::http::export_import::key_columns::{KeyColumns, column_name};
use crate::http::problem::{BadParameter, Problem};

/// The valid columns.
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
/// Maximum number of lines up to the header.
const HEADER_LINES_MAX: u64 = 20;
/// The error of a body that is only a header, with unknown columns.
const ONE_LINE: &str = "the body is a single line; `curl -d` removes line ends, so send the file with --data-binary or -T";
/// The advice for names that a spreadsheet shows below the names of their groups.
pub(super) const TWO_ROWS: &str =
    "If the header has two rows, make them one, with a name of its own for each column";
/// Maximum number of characters that an error quotes.
const QUOTED_CHARS_MAX: usize = 64;

/// How a CSV file is written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::http::export_import) struct CsvLayout {
    pub(super) separator: u8,
    /// Whether a space follows each separator. It does not belong to the cell.
    pub(super) has_spaces: bool,
    /// The columns in their order. One without a name is `None`.
    pub(super) columns: Vec<Option<Cow<'static, str>>>,
    /// Set if each row is stored as a JSON object. The columns may then have any name.
    pub(super) key_columns: Option<KeyColumns>,
    /// The number of lines up to the header, with it.
    pub(super) header_lines: u64,
    /// The length of these lines.
    pub(super) header_bytes: usize,
}

impl CsvLayout {
    /// Returns the layout, or `None` if the start of the body is too short to show it.
    ///
    /// # Errors
    /// If no row names the columns, or if a column is unknown.
    pub(in crate::http::export_import) fn of_start(
        start: &[u8],
        ended: bool,
        key_columns: Option<&KeyColumns>,
    ) -> Result<Option<Self>, Problem> {
        let (mut header_bytes, mut stated, mut titles) = (0, None, Vec::new());
        for header_lines in 1..=HEADER_LINES_MAX {
            let rest = &start[header_bytes..];
            let line = match line_length(rest) {
                Some(length) => &rest[..length],
                None if ended && !rest.is_empty() => rest,
                None if ended => break,
                None => return Ok(None),
            };
            header_bytes += line.len();
            if let Some(separator) = stated_separator(line) {
                stated = Some([separator]);
                continue;
            }
            let separators = stated.as_ref().map_or(SEPARATORS, |stated| &stated[..]);
            let mut rows =
                separators.iter().map(|separator| (*separator, cells_of(line, *separator)));
            let header = rows.find(|(_, cells)| match key_columns {
                Some(key_columns) => key_columns.missing_from(cells).is_none(),
                None => cells.iter().any(|cell| is_key(cell)),
            });
            let Some((separator, cells)) = header else {
                titles.push((header_lines, line));
                continue;
            };
            check_titles(&titles, separator, header_lines)?;
            let columns =
                columns(&cells, header_lines, key_columns.is_some()).map_err(|problem| {
                    if line_length(start).is_some() { problem } else { bad_header(ONE_LINE.into()) }
                })?;
            let has_spaces = cells.len() > 1 && cells[1..].iter().all(|cell| cell.starts_with(' '));
            let key_columns = key_columns.cloned();
            let layout =
                Self { separator, has_spaces, columns, key_columns, header_lines, header_bytes };
            return Ok(Some(layout));
        }
        Err(no_header(&titles, key_columns))
    }

    /// Describes the layout for people.
    pub(in crate::http::export_import) fn describe(&self, encoding: &str) -> String {
        let separator = match self.separator {
            b'\t' => "tab".to_owned(),
            separator => format!("\"{}\"", char::from(separator)),
        };
        let columns = counted(self.columns.iter().flatten().count(), "column");
        format!("CSV, {separator}, {encoding}, {columns}")
    }
}

/// Returns the length of the first line with its end, which is a carriage return in files of old
/// Macs. `None` if the line may go on.
fn line_length(text: &[u8]) -> Option<usize> {
    let end = text.iter().position(|byte| matches!(byte, b'\r' | b'\n'))?;
    match (text[end], text.get(end + 1)) {
        (b'\r', Some(b'\n')) => Some(end + 2),
        (b'\r', None) => None,
        _ => Some(end + 1),
    }
}

/// Returns the separator of a line such as `sep=;`, with which Excel begins some files.
fn stated_separator(line: &[u8]) -> Option<u8> {
    let (name, separator) = line.trim_ascii_end().split_at_checked(4)?;
    match separator {
        [separator] if name.eq_ignore_ascii_case(b"sep=") => Some(*separator),
        // The separator is a tab, which counts as a blank.
        [] if name.eq_ignore_ascii_case(b"sep=") && line.get(4) == Some(&b'\t') => Some(b'\t'),
        _ => None,
    }
}

fn cells_of(line: &[u8], separator: u8) -> Vec<String> {
    let row = [line, b"\n"].concat();
    let (mut text, mut ends) = (vec![0; row.len()], vec![0; CELLS_MAX]);
    let mut reader = ReaderBuilder::new().delimiter(separator).build();
    let (_, _, _, count) = reader.read_record(&row, &mut text, &mut ends);
    let begins = [0].into_iter().chain(ends.iter().copied());
    let cells = begins.zip(&ends[..count]);
    cells.map(|(begin, end)| String::from_utf8_lossy(&text[begin..*end]).into_owned()).collect()
}

fn is_key(cell: &str) -> bool {
    matches!(column_name(cell).as_str(), "key" | "key_base64")
}

/// Checks that the lines above the header are titles. Otherwise they may be records, and the header
/// is one, too.
fn check_titles(titles: &[(u64, &[u8])], separator: u8, header: u64) -> Result<(), Problem> {
    let is_row =
        |line| cells_of(line, separator).iter().filter(|cell| !cell.trim().is_empty()).count() > 1;
    match titles.iter().find(|(_, line)| is_row(line)) {
        Some((number, _)) => Err(bad_header(format!(
            "line {header} names the columns, but line {number} above it has several cells. {TWO_ROWS}. Otherwise remove that line, or put the names first"
        ))),
        None => Ok(()),
    }
}

/// Returns the columns of a header. With `is_table`, any name is valid, and keeps its spelling.
fn columns(
    cells: &[String],
    line: u64,
    is_table: bool,
) -> Result<Vec<Option<Cow<'static, str>>>, Problem> {
    let (mut columns, mut bad) = (Vec::new(), Vec::new());
    for cell in cells {
        let name = column_name(cell);
        let column = if is_table && !name.is_empty() {
            Some(Cow::Owned(cell.trim().to_owned()))
        } else {
            COLUMNS.into_iter().find(|column| *column == name).map(Cow::Borrowed)
        };
        let reason = if column.is_some() && columns.contains(&column) {
            format!("given more than once in line {line}. {TWO_ROWS}")
        } else if column.is_none() && !name.is_empty() {
            format!(
                "unknown column in line {line}; remove it, rename it to value, content_type or ttl, \
                 or store whole rows as JSON with --key-column key (REST: ?key_column=key)"
            )
        } else {
            columns.push(column);
            continue;
        };
        bad.push(BadParameter { name: quoted(cell), reason });
    }
    if bad.is_empty() { Ok(columns) } else { Err(Problem::bad_members(bad)) }
}

fn no_header(lines: &[(u64, &[u8])], key_columns: Option<&KeyColumns>) -> Problem {
    let widest = |line| {
        SEPARATORS
            .iter()
            .map(|separator| cells_of(line, *separator))
            .max_by_key(Vec::len)
            .unwrap_or_default()
    };
    let mut lines = lines.iter().filter(|(_, line)| !line.trim_ascii().is_empty());
    let Some((number, line)) = lines.next() else {
        return bad_header("missing; the body has no text".to_owned());
    };
    let cells = widest(line);
    let found = format!("line {number} is {:?}", quoted(&String::from_utf8_lossy(line)));
    if let Some(name) = key_columns.and_then(|key_columns| key_columns.missing_from(&cells)) {
        let reason = format!("column not found; {found}");
        return Problem::bad_members(vec![BadParameter { name: quoted(name), reason }]);
    }
    // A title, or the name of a group, stands above several columns.
    let below = lines.next().map(|(_, line)| widest(line)).unwrap_or_default();
    let names: BTreeSet<_> =
        cells.iter().map(|cell| cell.trim()).filter(|name| !name.is_empty()).collect();
    let is_used = |column: &usize| {
        [&cells, &below]
            .iter()
            .any(|row| row.get(*column).is_some_and(|cell| !cell.trim().is_empty()))
    };
    if names.len() < (0..below.len()).filter(is_used).count() {
        return bad_header(format!(
            "column not found; {found}, which does not name each column. {TWO_ROWS}. Then choose \
             the key with --key-column NAME (REST: ?key_column=NAME). Without a header, add the first line key,value"
        ));
    }
    // People paste the option into a shell, so it has only a harmless name.
    let is_word = |cell: &&String| {
        (1..=QUOTED_CHARS_MAX).contains(&cell.len())
            && cell.chars().all(|sign| sign.is_alphanumeric() || sign == '_')
    };
    let name = cells.first().filter(is_word).map_or("NAME", String::as_str);
    bad_header(format!(
        "column not found; {found}. If these are the names of the columns, choose the key \
         with --key-column {name} (REST: ?key_column={name}). Otherwise add the first line key,value"
    ))
}

fn bad_header(reason: String) -> Problem {
    Problem::bad_members(vec![BadParameter { name: "key".into(), reason }])
}

fn quoted(text: &str) -> String {
    text.trim().chars().take(QUOTED_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::problem::Code;

    fn layout(start: &str) -> CsvLayout {
        CsvLayout::of_start(start.as_bytes(), true, None).unwrap().unwrap()
    }

    #[test]
    fn header_of_two_rows_is_named() {
        for start in
            ["Person,,Contact\nid,name,email\n", "id,Name,Name\n,first,last\n", "A,B\nkey,value\n"]
        {
            let problem = CsvLayout::of_start(start.as_bytes(), true, None).unwrap_err();
            assert!(problem.detail().contains(TWO_ROWS), "{}", problem.detail());
        }
    }

    #[test]
    fn header_is_found_however_a_spreadsheet_wrote_it() {
        let (key, value) = (Some("key"), Some("value"));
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
            let found = layout(start);
            let header = start.split_inclusive('\n').take(lines).map(str::len).sum::<usize>();
            let names: Vec<_> = found.columns.iter().map(Option::as_deref).collect();
            assert_eq!((found.separator, names), (separator, columns), "{start:?}");
            assert_eq!((found.header_lines, found.header_bytes), (lines as u64, header));
        }
        let old_mac = layout("key,value\ra,1\r");
        assert_eq!((old_mac.header_bytes, old_mac.has_spaces), (10, false));
        assert_eq!(old_mac.describe("UTF-8"), "CSV, \",\", UTF-8, 2 columns");
        assert!(layout("key, value, ttl\n").has_spaces && !layout("key, value,ttl\n").has_spaces);
        assert_eq!(layout("key\tvalue\n").describe("UTF-16"), "CSV, tab, UTF-16, 2 columns");
    }

    #[test]
    fn header_needs_its_whole_line() {
        for start in ["", "key,value", "key,value\r", "title\nkey,val", "sep=;\n"] {
            assert_eq!(CsvLayout::of_start(start.as_bytes(), false, None), Ok(None), "{start:?}");
        }
    }

    #[test]
    fn error_names_the_line_and_the_column() {
        let why = |start: &str| {
            let problem = CsvLayout::of_start(start.as_bytes(), true, None).unwrap_err();
            assert_eq!(problem.code(), Code::BadBody, "{start:?}");
            problem.detail().to_owned()
        };
        assert!(why("a,1\nb,2\n").contains("line 1 is \"a,1\". If these are the names"));
        assert!(why("id;name;email\n").contains("--key-column id "));
        assert!(why("$(id),name\n").contains("--key-column NAME "));
        assert!(why("").ends_with("the body has no text"));
        assert!(why("\nkey,notes\n").starts_with("notes: unknown column in line 2"));
        assert!(why("key,Key\n").starts_with("Key: given more than once in line 1"));
        assert!(why("a,1\nkey,value\n").contains("line 1 above it has several cells"));
        assert!(why("key,valuea,1b,2").contains("--data-binary"));
        assert!(why(&"x\n".repeat(100)).contains("line 1 is \"x\""));
    }
}
