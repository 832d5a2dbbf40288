//! Tests of the CSV parser.

use proptest::prelude::*;

use super::*;
use crate::formats::fields::FileError;
use crate::formats::key_columns::KeyColumns;
use crate::formats::recognition::{BodyRecordReader, ReadOptions};

type ParsedRows = Vec<(u64, Result<[Option<String>; 3], String>)>;

/// Parses `body` in chunks of the given size, and returns each row's key, value and version.
fn parse_rows(body: &[u8], chunk: usize, line_bytes_max: usize) -> Result<ParsedRows, FileError> {
    let layout = CsvLayout::detect(body, true, None)?.unwrap();
    let (header, body) = body.split_at(layout.header_bytes);
    let header = Bytes::copy_from_slice(header);
    let mut rows = CsvRowReader::new(layout, header, line_bytes_max);

    let mut parsed = Vec::new();
    let mut take = |rows: &mut CsvRowReader, at_eof| {
        while let Some((number, row)) = rows.next_row(at_eof) {
            parsed.push((
                number,
                row.map(|m| [m.key, m.value, m.version]).map_err(|error| error.detail),
            ));
        }
    };

    for chunk in body.chunks(chunk) {
        rows.push(Bytes::copy_from_slice(chunk));
        take(&mut rows, false);
        assert!(rows.cell_bytes.len() <= line_bytes_max, "at most one row is buffered");
    }
    take(&mut rows, true);
    Ok(parsed)
}

/// Returns the fields of the first row.
fn first_row(body: &[u8]) -> Result<LineFields, RecordError> {
    let layout = CsvLayout::detect(body, true, None).unwrap().unwrap();
    CsvRowReader::new(layout, Bytes::copy_from_slice(body), 1000).next_row(true).unwrap().1
}

fn cells(cells: [&str; 3]) -> Result<[Option<String>; 3], String> {
    Ok(cells.map(|cell| (cell != "-").then(|| cell.to_owned())))
}

#[test]
fn rows_do_not_depend_on_chunk_boundaries() {
    let body = "version,key,value\r\n,a,1\r\n\r\n,\"b\n\"\"x\"\"\",\"2\r\n3\"\r\n,c,\n,d,4,5\n,e\n5,f,6\n7,g,8";
    let expected = vec![
        (2, cells(["a", "1", "-"])),
        (4, cells(["b\n\"x\"", "2\r\n3", "-"])),
        (7, cells(["c", "", "-"])),
        (8, Err("the header has 3 columns, but the row has 4".to_owned())),
        (9, Err("the header has 3 columns, but the row has 2".to_owned())),
        (10, cells(["f", "6", "5"])),
        (11, Err("the last row does not end with a newline; the file may be truncated".to_owned())),
    ];

    for chunk in [1, 2, 3, 7, 1000] {
        assert_eq!(
            parse_rows(body.as_bytes(), chunk, 1000),
            Ok(expected.clone()),
            "pieces of {chunk}"
        );
    }

    assert_eq!(
        parse_rows(b"key,value\na,b", 3, 1000),
        Ok(vec![(2, cells(["a", "b", "-"]))]),
        "a last row without a version needs no line end"
    );
    assert!(first_row(b"key,value,version,checksum\na,1,5,x1").is_ok(), "it has a checksum");
    assert_eq!(parse_rows(b"key,value\n", 1, 1000), Ok(vec![]));
}

#[test]
fn too_long_row_does_not_affect_other_rows() {
    let long = "x".repeat(10_000);
    let body = format!("key,value\na,\"{long}\n{long}\"\nb,2\nc{}x\nd,4\n", ",".repeat(CELLS_MAX));

    for chunk in [1, 100, 100_000] {
        let rows = parse_rows(body.as_bytes(), chunk, 5000).unwrap();
        let expected = [
            (2, Err("a line can be at most 5000 bytes long".to_owned())),
            (4, cells(["b", "2", "-"])),
            (5, Err("the header has 2 columns, but the row has more than 16384".to_owned())),
            (6, cells(["d", "4", "-"])),
        ];
        assert_eq!(rows, expected, "pieces of {chunk}");
    }

    assert_eq!(
        parse_rows(body.as_bytes(), 50, 50_000).unwrap()[0],
        (2, cells(["a", &format!("{long}\n{long}"), "-"]))
    );
}

#[test]
fn unclosed_quote_is_reported_at_first_line_of_its_row() {
    let detail = "this row has an unclosed quote; the file may be truncated";
    let good = (2, cells(["a", "\"", "-"]));

    for rest in ["b,\"1\n2\n3", "b,\"1\n2\n", "b,\"", "\"b,1\nc,2\n", "b,\"x\"\"\n"] {
        let body = format!("key,value\na,\"\"\"\"\n{rest}");
        for chunk in [1, 3, 1000] {
            assert_eq!(
                parse_rows(body.as_bytes(), chunk, 1000),
                Ok(vec![good.clone(), (3, Err(detail.into()))]),
                "{body:?}"
            );
        }

        let body = format!("key,value\na,\"\"\"\"\n{rest}{}", "y\n".repeat(1000));
        assert_eq!(
            parse_rows(body.as_bytes(), 7, 100),
            Ok(vec![good.clone(), (3, Err(detail.into()))]),
            "a long row"
        );
    }

    let whole = parse_rows(b"key,value\na\"b,c\"\nd,\"e\"f\"\ng,\"h\"", 1, 1000).unwrap();
    assert!(whole.iter().all(|(_, row)| row.is_ok()), "{whole:?}");
    assert_eq!(whole.len(), 3, "{whole:?}");
}

#[test]
fn spreadsheet_dialects_parse_to_the_same_records_as_plain_csv() {
    let clean = "key,value,ttl\na,1,\nb,\"x;y\",1h\nc,,\n";
    let expected: Vec<_> =
        parse_rows(clean.as_bytes(), 100, 1000).unwrap().into_iter().map(|(_, row)| row).collect();

    for file in [
        "Key;Value;TTL\r\na;1;\r\nb;\"x;y\";1h\r\nc;;\r\n",
        "sep=\t\r\nkey\tvalue\tttl\r\na\t1\t\r\nb\tx;y\t1h\r\nc\t\t\r\n",
        "My keys,,,,\n,,,,\nkey,value,ttl,,\na,1,,,\n,,,,\nb,x;y,1h,,\nc,,,,\n,,,,\n",
        ",value,key,ttl\n,1,a,\n,x;y,b,1h\n,,c,\n",
        "key,value,ttl\ra,1,\rb,x;y,1h\rc,,\r",
        "key, value, ttl\na, 1, \nb, \"x;y\", 1h\n   \nc, , \n",
        "key,value,ttl\r\na,1,\nb,x;y,1h\r\nc,,\n",
        // Excel leaves out empty cells at the end of some rows.
        "key,value,ttl\na,1\nb,x;y,1h\nc,\n",
    ] {
        for chunk in [1, 5, 1000] {
            let rows = parse_rows(file.as_bytes(), chunk, 1000).unwrap();
            let rows: Vec<_> = rows.into_iter().map(|(_, row)| row).collect();
            assert_eq!(rows, expected, "{file:?}");
        }
    }

    let mixed = parse_rows(b"key,value\ra,1\r\nb\nc,\"\r\n\"\r\nd,4", 2, 1000).unwrap();
    assert_eq!(mixed.iter().map(|(number, _)| *number).collect::<Vec<_>>(), [2, 3, 4, 6]);
    let old_mac = parse_rows(b"key,value\ra,1\rb\rc,3", 2, 1000).unwrap();
    assert_eq!(old_mac.iter().map(|(number, _)| *number).collect::<Vec<_>>(), [2, 3, 4]);
}

#[test]
fn cells_that_would_be_lost_are_refused() {
    let detail = |body: &str| first_row(body.as_bytes()).unwrap_err().detail;
    assert!(
        detail("key,value,\na,1,x\n").starts_with("cell 3 has text, but its column has no name")
    );
    assert_eq!(detail("key,value\na,1,x\n"), "the header has 2 columns, but the row has 3");
    assert_eq!(detail("key,value\na\n"), "the header has 2 columns, but the row has 1");
    assert!(detail("key,value,version,ttl\na,1,5\n").ends_with("but the row has 3"));
    assert!(detail("key,expires_at_ms,value\na,1.7E+12,\n").starts_with("expires_at_ms"));
    assert!(detail("key,deleted\na,yes\n").starts_with("deleted"));
    assert!(first_row(b"key,value\na,\xff\n").unwrap_err().detail.starts_with("value: not UTF-8"));
}

#[test]
fn header_must_be_utf8_but_a_title_need_not() {
    let detect = |body: &[u8], key_column: &str| {
        let key_columns = KeyColumns::parse(key_column.as_bytes()).unwrap();
        CsvLayout::detect(body, true, Some(&key_columns))
    };

    for (body, key_column, line) in [
        (&b"id;Temp\xe9rature\n1;21\n"[..], "id", 1),
        (b"id,Cost (\xa3),Cost (\x80)\n1,2,3\n", "id", 1),
        (b"Title\nid,\"Temp\n\xb0C\"\n1,21\n", "id", 2),
        (b",\xe9t\xe9\nParis,21\n", "index", 1),
        (b"Num\xe9ro;name\n1;Ada\n", "Num\u{e9}ro", 1),
    ] {
        let problem = detect(body, key_column).unwrap_err();
        assert!(problem.detail().contains(&format!("line {line} is")), "{}", problem.detail());
        assert!(problem.detail().contains(NOT_UTF8), "{}", problem.detail());
    }

    for (body, second_column) in [
        (&b"Relev\xe9s\nid;name\n1;Ada\n"[..], "name"),
        (b"sep=\xa7\nid\xa7name\n1\xa7Ada\n", "name"),
        ("id;Temp\u{fffd}rature\n1;21\n".as_bytes(), "Temp\u{fffd}rature"),
    ] {
        let layout = detect(body, "id").unwrap().unwrap();
        assert_eq!(layout.columns[1].as_deref(), Some(second_column));
    }
}

#[test]
fn first_key_keeps_its_byte_order_mark() {
    let row = first_row("key,value\n\u{feff}a,1\n".as_bytes()).unwrap();
    assert_eq!(row.key.as_deref(), Some("\u{feff}a"));
}

#[test]
fn deleted_row_has_no_value() {
    for body in ["key,deleted,value\na,true,\n", "key,deleted\na,TRUE\n"] {
        let deleted = first_row(body.as_bytes()).unwrap();
        assert!(deleted.deleted);
        assert!(deleted.value.is_none());
    }

    let kept = first_row(b"key,deleted\na,false\n").unwrap();
    assert!(!kept.deleted);
    assert!(kept.value.is_none());
}

/// Returns the line numbers of the rejected rows, which must not depend on the chunk size.
fn rejected_lines(body: &str) -> Vec<u64> {
    let rows = parse_rows(body.as_bytes(), 1, 1000).unwrap();
    assert_eq!(rows, parse_rows(body.as_bytes(), 1000, 1000).unwrap());
    assert_eq!(rows.len(), body.lines().count() - 1, "{body}");

    rows.into_iter().filter(|(_, row)| row.is_err()).map(|(number, _)| number).collect()
}

#[test]
fn shifted_row_is_rejected_but_a_comma_after_every_row_is_not() {
    for (rows, expected) in [
        ("a,Lopez, Maria,\n", &[2][..]),
        ("a,1,200,\nb,2,\n", &[2]),
        ("a,1,\nb,1,200,\nc,1,300,\nd,4,\n", &[3, 4]),
        ("a,1,,\nb,1,200,,\nc,3,,\n", &[3]),
        ("a,Lopez, Maria,\nb,Diaz, Ana,\nc,Bob,\n", &[2, 3]),
        ("a,1,\nb,$1,200.50,\n", &[3]),
        ("a,1,60\nb,2,60,\n", &[]),
        ("a,1,600s\nb,2,600s,\n", &[]),
        ("a,1,60\nuser1,200,3600,\n", &[]),
        ("a,1,60\nb,2,60,\nc,3,600,\n", &[]),
        ("a,1,200,\nb,2,300,\n", &[]),
        ("a, 1,x,\nb, 2,x,\n", &[]),
        ("a,1,200,\n", &[]),
        ("a,1,x,\n", &[]),
        ("a, 1,x,\nb,2,x,\nc,3,x", &[]),
        (&"a,1,x,\n".repeat(200), &[]),
    ] {
        assert_eq!(rejected_lines(&format!("key,value,content_type\n{rows}")), expected, "{rows}");
    }

    assert!(rejected_lines("key,value\na,1\nb,2,\n").is_empty());
}

#[test]
fn quote_escaped_with_a_backslash_is_rejected_but_other_backslashes_are_not() {
    let rejected = |cell: &str| rejected_lines(&format!("key,value\na,{cell}\nb,2\n"));

    for cell in [r#""say \"hi\"""#, r#""a 5\" disk""#, r#""{\"a\":1}""#] {
        assert_eq!(rejected(cell), [2], "{cell}");
    }
    for cell in [r#""C:\""#, r#""C:\" "#, r#""{""a"":""\""x""}""#, r#"{"a":"\"x"}"#, r"C:\"] {
        assert!(rejected(cell).is_empty(), "{cell}");
    }
    assert!(rejected(r#"echo \"hi\""#).is_empty());
}

/// Returns the line number and value of each row in a table whose key column is `id`. The layout
/// must not depend on how much of the body has arrived.
fn table_rows(body: &str) -> Vec<(u64, String)> {
    rows_with_key(body, "id")
}

fn rows_with_key(body: &str, key_column: &str) -> Vec<(u64, String)> {
    let body = Bytes::copy_from_slice(body.as_bytes());
    let key_columns = KeyColumns::parse(key_column.as_bytes()).unwrap();
    let layout = CsvLayout::detect(&body, true, Some(&key_columns)).unwrap().unwrap();
    for length in 0..body.len() {
        let early = CsvLayout::detect(&body[..length], false, Some(&key_columns)).unwrap();
        assert!(early.is_none_or(|early| early == layout), "{length} bytes of {body:?}");
    }

    let mut reader = CsvRowReader::new(layout, body, 1000);
    let rows = std::iter::from_fn(|| reader.next_row(true));
    rows.map(|(number, row)| (number, row.unwrap().value.unwrap())).collect()
}

#[test]
fn file_of_keys_and_values_ignores_row_numbers_but_refuses_other_labels() {
    let r = b"\"\",\"key\",\"value\"\n\"1\",\"a\",5\n";
    assert_eq!(parse_rows(r, 1, 1000), Ok(vec![(2, cells(["a", "5", "-"]))]));
    assert!(first_row(b",key,value\n1e+05,a,5\n").is_ok());

    for label in [&b"Ada"[..], b"2026-05-03", b"Nan", b"Z\xfcrich"] {
        let error = first_row(&[b",key,value\n", label, b",a,5\n"].concat()).unwrap_err();
        assert!(error.detail.contains("not a row number"), "{error:?}");
    }
}

#[test]
fn table_keeps_its_row_labels() {
    for (body, key_column, expected) in [
        (",id\n2026-05-03,7\n", "id", r#"{"index":"2026-05-03","id":"7"}"#),
        (",id\n,7\n", "id", r#"{"id":"7"}"#),
        (",id\n01067,7\n", "id", r#"{"index":"01067","id":"7"}"#),
        (",id,Index\nAda,7,8\n", "id", r#"{"level_0":"Ada","id":"7","Index":"8"}"#),
        ("\"\",\"age\"\n\"Ada\",36\n", "index", r#"{"index":"Ada","age":"36"}"#),
        (",age\n0,36\n", "index,age", r#"{"index":"0","age":"36"}"#),
        (",Title\nindex,age\n1,36\n", "index", r#"{"index":"1","age":"36"}"#),
    ] {
        let values = Vec::from_iter(rows_with_key(body, key_column).into_iter().map(|row| row.1));
        assert_eq!(values, [expected], "{body}");
    }

    let problem = CsvLayout::detect(b",age,city\nAda,36,Fes\n", true, None).unwrap_err();
    assert!(problem.detail().contains("--key-column index "), "{}", problem.detail());

    let problem = CsvLayout::detect(b",id,name\n0,7,Ada\n", true, None).unwrap_err();
    assert!(problem.detail().contains("--key-column id "), "{}", problem.detail());

    let problem = CsvLayout::detect(b",id,total\n2026-05-03,7,12\n", true, None).unwrap_err();
    assert!(problem.detail().contains("--key-column id "), "{}", problem.detail());
}

#[test]
fn header_cell_may_contain_line_breaks() {
    for (body, line, value) in [
        ("id,\"Price\n(USD)\"\n7,3\n", 3, r#"{"id":"7","Price\n(USD)":"3"}"#),
        ("Title\r\n\"a\r\n\r\nb\";id\r\n3;7\r\n", 5, r#"{"a\r\n\r\nb":"3","id":"7"}"#),
        ("id,5\" disks\n7,3\n", 2, r#"{"id":"7","5\" disks":"3"}"#),
        ("\"Wrapped\ntitle\",\nid,a\n7,3\n", 4, r#"{"id":"7","a":"3"}"#),
        ("\"Stray quote\nid,a\n7,3\n", 3, r#"{"id":"7","a":"3"}"#),
    ] {
        assert_eq!(table_rows(body), [(line, value.to_owned())], "{body:?}");
    }
}

/// Reads a body as an import does, including the detection of its format. The chunk sizes repeat.
fn import(
    body: &str,
    key_column: Option<&str>,
    chunk_sizes: &[usize],
) -> Result<Vec<NumberedLine>, FileError> {
    let key_columns = key_column.map(|name| KeyColumns::parse(name.as_bytes()).unwrap());
    let options = ReadOptions { key_columns, table_keys_max: usize::MAX, ..ReadOptions::default() };
    let mut reader = BodyRecordReader::new(options, usize::MAX);
    let mut rest = Bytes::copy_from_slice(body.as_bytes());

    let mut records = Vec::new();
    for &size in chunk_sizes.iter().cycle() {
        let at_eof = rest.is_empty();
        reader.push(rest.split_to(size.min(rest.len())), at_eof)?;
        records.extend(std::iter::from_fn(|| reader.next_record(at_eof)));
        if at_eof {
            break;
        }
    }
    Ok(records)
}

#[test]
fn stray_quote_that_swallows_rows_is_rejected() {
    for line_end in ["\n", "\r\n", "\r"] {
        let body = ["key,value", "a,\"one", "b,two", "c,\"three\"", "d,\"4\n\" "].join(line_end);

        let rows = parse_rows(body.as_bytes(), 1, 1000).unwrap();

        assert_eq!(rows[0].0, 2);
        assert!(rows[0].1.as_ref().unwrap_err().contains("the next 2 lines"), "{rows:?}");
        assert_eq!(rows[1..], [(5, cells(["d", "4\n ", "-"]))]);
    }
}

#[test]
fn stray_quote_in_the_header_swallows_no_rows() {
    let error = import("id,\"name\n1,a\n2,\"b\"\n3,c\n", Some("id"), &[1]).unwrap_err();

    assert!(error.detail().contains("unclosed quote"), "{error:?}");
}

#[test]
fn notice_and_error_name_the_column_of_labels() {
    let body = b",total\n2026,12\n";
    let key_columns = KeyColumns::parse(b"total").unwrap();

    let layout = CsvLayout::detect(body, true, Some(&key_columns)).unwrap().unwrap();
    let problem = CsvLayout::detect(body, true, None).unwrap_err();

    assert!(layout.describe("UTF-8").ends_with("is kept as \"index\""));
    assert!(problem.detail().contains("--key-column index"), "{}", problem.detail());
}

#[test]
fn label_that_would_be_stored_must_be_utf8() {
    let body = Bytes::from_static(b",id\nZ\xfcrich,1\nBern,2\n");
    let key_columns = KeyColumns::parse(b"id").unwrap();
    let layout = CsvLayout::detect(&body, true, Some(&key_columns)).unwrap().unwrap();

    let mut rows = CsvRowReader::new(layout, body, 1000);

    assert_eq!(rows.next_row(true).unwrap().1.unwrap_err().detail, format!("index: {NOT_UTF8}"));
    assert!(rows.next_row(true).unwrap().1.is_ok());
}

fn wide_table(first_column: &str, columns: usize, rows: usize) -> String {
    let names: String = (1..columns).map(|number| format!(",embedding_{number}")).collect();
    let numbers = ",0.123456789".repeat(columns - 1);
    let rows: String = (0..rows).map(|id| format!("\n{id}{numbers}")).collect();
    format!("{first_column}{names}{rows}")
}

#[test]
fn table_may_be_as_wide_as_a_spreadsheet() {
    for (first_column, key_column) in [("id", "id"), ("", "index"), ("\"a\nb\"", "a\nb")] {
        let body = wide_table(first_column, CELLS_MAX, 2);

        let rows = import(&body, Some(key_column), &[200_000]).unwrap();

        assert_eq!(rows.len(), 2);
        for (_, row) in rows {
            assert_eq!(row.unwrap().value.unwrap().split(',').count(), CELLS_MAX);
        }
    }
}

#[test]
fn unusable_wide_table_gets_one_error_with_advice() {
    for (first_column, columns, key_column, advice) in [
        ("id", CELLS_MAX + 1, Some("id"), "limit of 16384 columns"),
        ("id", CELLS_MAX + 9, Some("embedding_16390"), "limit of 16384 columns"),
        ("id", CELLS_MAX, None, "--key-column id "),
        ("key", 1537, None, "Another 1535 columns"),
    ] {
        let body = wide_table(first_column, columns, 6);

        let problem = import(&body, key_column, &[HEADER_BYTES_MAX]).unwrap_err();

        assert!(problem.detail().contains(advice), "{}", problem.detail());
    }
}

/// Generates a cell's text, and one of the ways in which RFC 4180 can write it.
fn rfc_4180_cell() -> impl Strategy<Value = (String, String)> {
    ("[a1,;\"\\\\ \t\r\n\u{e9}\u{feff}]{0,6}", any::<bool>()).prop_map(|(text, always_quotes)| {
        let is_quoted = always_quotes || text.contains([',', '"', '\r', '\n']);
        let written =
            if is_quoted { format!("\"{}\"", text.replace('"', "\"\"")) } else { text.clone() };
        (text, written)
    })
}

proptest! {
    #[test]
    fn import_does_not_depend_on_chunk_boundaries(
        header in "\u{feff}?(Title\n)?(key,value|key, value|key;value|\"key\",value,ttl)\r?\n",
        rows in r#"([a-z][,;] ?"?(a|é|,| |"|""|\\"|\r|\n){0,5}"?(\n|\r\n|\r)?){0,8}"#,
        key_column in prop::option::of(Just("key")),
        chunk_sizes in prop::collection::vec(1usize..9, 1..9),
    ) {
        let body = format!("{header}{rows}");

        let whole = import(&body, key_column, &[body.len()]).unwrap();
        let chunked = import(&body, key_column, &chunk_sizes).unwrap();

        prop_assert_eq!(chunked, whole);
    }

    #[test]
    fn rfc_4180_table_is_imported_cell_for_cell(
        rows in prop::collection::vec(prop::collection::vec(rfc_4180_cell(), 3), 1..6),
        last_line_end in "(\r\n)?",
    ) {
        let mut body = "a,id,b,c".to_owned();
        let mut expected = Vec::new();
        for (id, row) in rows.into_iter().enumerate() {
            let (text, written): (Vec<_>, Vec<_>) = row.into_iter().unzip();
            body += &format!("\r\n{},{id},{},{}", written[0], written[1], written[2]);
            expected.push(json!({"a": text[0], "id": id.to_string(), "b": text[1], "c": text[2]}));
        }
        body += &last_line_end;

        let records = import(&body, Some("id"), &[body.len()]).unwrap();

        let values = records.into_iter().map(|(_, record)| record.unwrap().value.unwrap());
        let actual: Vec<serde_json::Value> =
            values.map(|value| serde_json::from_str(&value).unwrap()).collect();
        prop_assert_eq!(actual, expected);
    }
}

#[test]
fn huge_row_is_released_before_its_value_is_decoded() {
    let body = format!("key,value_base64\na,{}\n", "A".repeat(HUGE_VALUE_BYTES_MIN + 3));
    let layout = CsvLayout::detect(b"key,value_base64\n", true, None).unwrap().unwrap();
    let mut rows = CsvRowReader::new(layout, body.into(), usize::MAX);

    assert!(rows.next_row(false).unwrap().1.is_ok());

    assert!(rows.cell_bytes.capacity() <= HUGE_VALUE_BYTES_MIN);
}

#[test]
fn short_row_does_not_visit_the_unnamed_columns_of_a_wide_header() {
    let body = format!("key,value{0}ttl{0}\na,1\n", ",".repeat(8_000));
    let key_columns = KeyColumns::parse(b"key");
    let layout = CsvLayout::detect(body.as_bytes(), true, key_columns.as_ref()).unwrap().unwrap();
    let mut rows = CsvRowReader::new(layout, body.into(), 1000);

    let (_, row) = rows.read_row(true).unwrap();

    assert_eq!(rows.used_columns(row).collect::<Vec<_>>(), [0, 1, 8_001]);
    assert_eq!(rows.row_to_json(row).unwrap(), r#"{"key":"a","value":"1","ttl":""}"#);
}
