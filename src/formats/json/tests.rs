//! Tests of the JSON reader: valid files are read as serde_json reads them, and a broken record
//! neither hides other records nor exposes its nested objects.

use proptest::prelude::*;
use serde_json::value::RawValue;

use super::*;

const A: &str = r#"{"key":"a","value":1}"#;
const B: &str = r#"{"key":"b","value":{"x":[1,{}]}}"#;
const NESTED: &str = r#"{"key":"nested","value":1}"#;

/// Reads `body` in chunks of the given size. Also returns whether the body is incomplete.
fn read(body: &[u8], chunk: usize, line_bytes_max: usize) -> (Vec<NumberedLine>, bool) {
    let mut reader = JsonRecordReader::new(None, line_bytes_max);
    let mut records = Vec::new();

    for chunk in body.chunks(chunk) {
        reader.push(chunk);
        records.extend(std::iter::from_fn(|| reader.next_record(false)));
        assert!(reader.buffered_bytes() <= line_bytes_max + 1, "at most one record is buffered");
    }
    records.extend(std::iter::from_fn(|| reader.next_record(true)));
    (records, reader.incomplete_reason().is_some())
}

/// Summarizes a body as its line numbers and keys, such as `1:a 2:bad 3:long incomplete`.
fn outline_with_limit(body: &str, line_bytes_max: usize) -> String {
    let (records, is_incomplete) = read(body.as_bytes(), usize::MAX, line_bytes_max);
    for chunk in [1, 7] {
        assert_eq!(read(body.as_bytes(), chunk, line_bytes_max).0, records, "pieces of {chunk}");
    }

    let words = records.into_iter().map(|(number, record)| match record {
        Ok(fields) => format!("{number}:{}", fields.key.or(fields.key_base64).unwrap()),
        Err(error) if error.is_too_long => format!("{number}:long"),
        Err(_) => format!("{number}:bad"),
    });
    Vec::from_iter(words.chain(is_incomplete.then(|| "incomplete".into()))).join(" ")
}

fn outline(body: &str) -> String {
    outline_with_limit(body, 1 << 20)
}

#[test]
fn records_are_found_in_lines_in_arrays_and_over_several_lines() {
    let a = "{\n  \"key\": \"a\",\n  \"value\": \"}]\\\\\\\"\"\n}";

    for (body, expected) in [
        (format!("{A}\n\n  \r\n{B}\r\nnot JSON\n{A}"), "1:a 4:b 5:bad 6:a"),
        (format!("{A},\r\n{B},\r\n"), "1:a 2:b"),
        (format!("{a}\n{B}"), "1:a 5:b"),
        (format!("{a}{B}"), "1:a 4:b"),
        (format!("[{a},{B}]"), "1:a 4:b"),
        (format!("\n[\n{a} ,\n{B}\n]\n"), "3:a 7:b"),
        (format!("[{a}]\n[{B}]\n[]"), "1:a 5:b"),
        (String::new(), ""),
        ("\n\n".into(), ""),
    ] {
        assert_eq!(outline(&body), expected, "{body}");
    }
}

#[test]
fn broken_line_does_not_change_how_later_lines_are_read() {
    for (broken, expected) in [
        (format!("{{\"key\":\"x\",\n{A}\n[{NESTED}]\n"), "1:bad 2:a 3:bad"),
        (format!("{A}\n{{\"key\":\"cu\n{B}\n{A}\n12}}\n{B}\n"), "1:a 2:bad 3:b 4:a 5:bad 6:b"),
        (format!("{A}\n{{\"kvs\":[]}}\n{B}\n"), "1:a 2:bad 3:b"),
        (format!("{A}\n{{\"kvs\":[\n{B}\n{A}\n"), "1:a 2:bad 3:b 4:a"),
    ] {
        assert_eq!(outline(&broken), expected, "{broken}");
    }
}

#[test]
fn valid_record_keeps_the_objects_on_its_lines() {
    let many = vec![NESTED; LOOKAHEAD_BYTES / 10].join(",\n");

    for value in [
        format!("[\n  {NESTED}\n]"),
        format!("[\n{NESTED}\n]"),
        format!("\n{NESTED}\n"),
        format!("[\n{many}\n]"),
    ] {
        let body = format!("{{\"key\": \"menu\", \"value\": {value}}}\n");

        assert_eq!(outline(&body), "1:menu");
        assert_eq!(outline(&format!("{A}\n{}", body.trim_end())), "1:a 2:menu");
    }
}

#[test]
fn broken_record_keeps_the_objects_on_its_lines() {
    let menu = r#"{"key": "menu", "value": ["#;
    let many = vec![NESTED; LOOKAHEAD_BYTES / 10].join(",\n");

    for (body, expected) in [
        (format!("{menu}\n  {NESTED}\n  {NESTED}\n]}}\n{A}"), "1:bad 5:a"),
        (format!("{menu}\n{NESTED}\n{NESTED}\n]}}\n{A}"), "1:bad 5:a"),
        (format!("{menu}\n{NESTED}\n{NESTED}\n]}} x\n{A}"), "1:bad 5:a"),
        (format!("{A}\n\"value\":\n  [{NESTED},\n  {NESTED}]}}\n{B}"), "1:a 2:bad 5:b"),
        (format!("{{\"value: [[\n  1],\n  {NESTED}\n  ]}}\n{A}"), "1:bad 5:a"),
        (format!("{A}\n\"value\": [\n{NESTED}\n]}}\n{B}"), "1:a 2:bad 5:b"),
        (format!("{menu}NaN,\n{NESTED}\n]}}\n{A}"), "1:bad 4:a"),
        (format!("{menu}\n{NESTED}\n{many}\n]}}"), "1:bad"),
        (format!("{menu}\n  {NESTED}\n{A}\n{B}"), "1:bad 3:a 4:b"),
        (format!("{menu}\n{NESTED},\n{NESTED}"), "1:bad incomplete"),
        (format!("{A}\n\"value\": [{NESTED}]}}\n{B}"), "1:a 2:bad 3:b"),
        (format!("{{\"key\": \"menu\"}},\n \"value\": [\n  {NESTED}\n]}}"), "1:menu 2:bad"),
        (format!("[\"key\": \"menu\", \"value\": {NESTED}}}, {A}]"), "1:bad 1:bad 1:a"),
    ] {
        assert_eq!(outline(&body), expected, "{:.200}", body);
    }
}

#[test]
fn lines_that_fit_both_readings_are_rejected_and_named() {
    for start in [r#"{"key":"menu","value":"#, r#"{"key":"menu","value":["#] {
        let (records, is_incomplete) = read(format!("{start}\n{A}\n").as_bytes(), 5, 1000);

        let [(1, Err(error))] = &records[..] else { panic!("{records:?}") };
        assert!(error.detail.ends_with("lines 1 to 2 were read as one record"), "{error:?}");
        assert!(is_incomplete);
    }
}

#[test]
fn broken_line_costs_only_itself() {
    for (line, expected) in [
        (r#"{"key":"x","value":"#, "1:a 2:bad 3:b"),
        (r#"{"key":"x","#, "1:a 2:bad 3:b"),
        (r#"{"key":"x","value":[{"y":1,"#, "1:a 2:bad 3:b"),
        (r#"{"key":"x","value":"1"#, "1:a 2:bad 3:b"),
        (r#"{"key":"x","value":1},"ttl":"1h"}"#, "1:a 2:bad 3:b"),
        ("{\"key\":\"x\",\"value\":\"1\n2\"}", "1:a 2:bad 3:bad 4:b"),
        (r#"[{"key":"nested","value":1}]}"#, "1:a 2:bad 3:b"),
        (r#"{"key":"nested","value":1},{"key":"nested","value":2}]}"#, "1:a 2:bad 3:b"),
        ("Loading [", "1:a 2:bad 3:b"),
    ] {
        assert_eq!(outline(&format!("{A}\n{line}\n{B}\n")), expected, "{line}");
    }
}

/// Redis exports binary values as they are.
#[test]
fn invalid_utf8_costs_only_its_line() {
    let body = [b"{\"key\":\"x\",\"value\":\"\xff\"}\n", A.as_bytes()].concat();

    let (records, _) = read(&body, 3, 1000);

    assert!(matches!(records[..], [(1, Err(_)), (2, Ok(_))]), "{records:?}");
}

#[test]
fn lines_after_a_broken_one_do_not_wait_for_the_end_of_the_body() {
    let lines = format!("{A}\n").repeat(LOOKAHEAD_BYTES / 10);
    let mut reader = JsonRecordReader::new(None, usize::MAX);

    reader.push(format!("{{\"key\":\n{lines}").as_bytes());
    let records = std::iter::from_fn(|| reader.next_record(false));

    assert_eq!(records.filter(|(_, record)| record.is_ok()).count(), lines.lines().count());
}

#[test]
fn broken_element_of_an_array_costs_only_itself() {
    let long = format!("{{\"key\":\"{}\"}}", "x".repeat(100));
    let mixed = format!("[{long}, 1, \"a,b\", {{\"kez\":1}}, {{\"value\":NaN}}, {B}, {{\"key\":");
    assert_eq!(
        outline_with_limit(&mixed, 100),
        "1:long 1:bad 1:bad 1:bad 1:bad 1:b 1:bad incomplete"
    );

    let missing_quote = "[{\"key\": \"a},\n{\"key\": \"b\"}\n},\n{\"key\": \"c\"}]";
    assert_eq!(outline(missing_quote), "1:bad 4:c");
}

#[test]
fn oversized_record_costs_only_itself() {
    let long = format!("{{\"key\":\"{}\"", "x".repeat(100));
    let nested = [NESTED; 20].join(",\n");

    for (body, expected) in [
        (format!("{A}\n{long}}}\n{B}"), "1:a 2:long 3:b"),
        (format!("{A}\n{long}}}"), "1:a 2:long"),
        (format!("{long},\"value\":\n{A}\n{B}"), "1:long 2:a 3:b"),
        (format!("{{\"key\":\n{A}\n{long}}}\n{B}"), "1:bad 2:a 3:long 4:b"),
        (format!("{long},\"value\":[\n{nested}\n]}}\n{B}"), "1:long 23:b"),
    ] {
        assert_eq!(outline_with_limit(&body, 60), expected, "{body}");
    }
}

#[test]
fn records_of_etcd_are_within_an_object() {
    let kvs = r#""kvs":[{"key":"YQ==","mod_revision":3}]"#;
    let page = format!(r#"{{"header":{{"revision":9}},{kvs},"count":1}}"#);
    let first = page.replace("\"count", "\"more\" : true,\"count");

    for (body, expected) in [
        (format!("{page}\n{page}\n"), "1:YQ== 2:YQ=="),
        (r#"{"header":{"cluster_id":9}}"#.into(), ""),
        (page[..33].into(), "1:bad incomplete"),
        (page[..63].into(), "1:YQ== incomplete"),
        (page[..page.len() - 1].into(), "1:YQ== 1:bad incomplete"),
        (first.clone(), "1:YQ== incomplete"),
        (format!("{first}{page}"), "1:YQ== 1:YQ=="),
        (format!(r#"{{"key":"x",{kvs}}}"#), "1:bad"),
        (format!(r#"{{"kvs":[{NESTED}]}}"#), "1:bad"),
    ] {
        assert_eq!(outline(&body), expected, "{body}");
    }
}

#[test]
fn consul_records_are_decoded_unless_the_file_is_json_lines() {
    let record = r#"{"key":"a","flags":0,"value":"MQ=="}"#;

    assert_eq!(outline(&format!("{record}{record}")), "1:a 1:a");
    assert_eq!(outline(&format!("{record}\n{record}\n")), "1:bad 2:bad");
}

/// Generates JSON whose objects look like records, with `space` between any two tokens.
fn value(space: &'static str) -> impl Strategy<Value = String> {
    let string = r#""([a{}\[\],: é]|\\["\\n]|\\u00e9){0,6}""#;
    let leaf = prop_oneof![string, "true|-?[1-9](\\.[0-9])?(e[1-9])?|\\[\\]|\\{\\}"];
    leaf.prop_recursive(4, 24, 4, move |inner| {
        let element =
            (space, inner.clone(), space).prop_map(|parts| <[_; 3]>::from(parts).concat());
        let array = prop::collection::vec(element, 1..4);
        prop_oneof![
            array.prop_map(|elements| format!("[{}]", elements.join(","))),
            object("nested", inner, space),
        ]
    })
}

fn object(
    key: &'static str,
    value: impl Strategy<Value = String>,
    space: &'static str,
) -> impl Strategy<Value = String> {
    (value, [space; 4]).prop_map(move |(value, [a, b, c, d])| {
        format!("{{{a}\"key\":\"{key}\",{b}\"value\":{c}{value}{d}}}")
    })
}

fn records(space: &'static str) -> impl Strategy<Value = Vec<String>> {
    prop::collection::vec(object("top", value(space), space), 1..8)
}

proptest! {
    #[test]
    fn valid_json_is_read_as_serde_json_reads_it(
        records in records("(\r?\n)? {0,2}"),
        separator in "(\r?\n)? ?",
        in_array: bool,
        chunk in 1usize..50,
    ) {
        let body = if in_array {
            format!("[{}]", records.join(&format!(",{separator}")))
        } else {
            records.join(&separator)
        };
        let texts: Vec<&RawValue> = if in_array {
            serde_json::from_str(&body).unwrap()
        } else {
            serde_json::Deserializer::from_str(&body).into_iter().map(Result::unwrap).collect()
        };
        let expected = texts.into_iter().map(|text| {
            let offset = text.get().as_ptr().addr() - body.as_ptr().addr();
            let line = 1 + body[..offset].matches('\n').count() as u64;
            (line, Ok(serde_json::from_str(text.get()).unwrap()))
        });

        let actual = read(body.as_bytes(), chunk, usize::MAX - 1);

        prop_assert_eq!(actual, (expected.collect(), false));
    }

    #[test]
    fn cut_lines_leave_the_lines_that_serde_json_accepts(
        records in records(" ?"),
        cuts in prop::collection::vec(prop::option::of(any::<prop::sample::Index>()), 8),
        chunk in 1usize..50,
    ) {
        let mut lines = Vec::new();
        for (record, cut) in records.iter().zip(cuts) {
            let length = cut.map_or(record.len(), |cut| 1 + cut.index(record.len()));
            lines.push(&record.as_bytes()[..length]);
        }
        // With fewer lines after the last cut, the file could also be truncated JSON.
        lines.extend([A.as_bytes(), B.as_bytes()]);
        let expected: Vec<(u64, Option<LineFields>)> =
            (1..).zip(lines.iter().map(|line| serde_json::from_slice(line).ok())).collect();

        let (actual, _) = read(&lines.join(&b'\n'), chunk, usize::MAX - 1);

        let actual = actual.into_iter().map(|(number, record)| (number, record.ok()));
        prop_assert_eq!(actual.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn nested_object_does_not_become_a_record_when_a_file_is_truncated_or_loses_a_byte(
        records in records("(\n  )?"),
        place: prop::sample::Index,
        is_truncated: bool,
    ) {
        let mut body = Vec::new();
        for record in records {
            body.extend(format!("{record}\n").bytes());
        }
        let offset = place.index(body.len());
        // Without its opening brace, a record's lines can be the same as those of JSON lines.
        prop_assume!(offset > 0 && !body[offset - 1..].starts_with(b"\n{"));
        body.drain(offset..if is_truncated { body.len() } else { offset + 1 });

        let (records, _) = read(&body, 9, usize::MAX - 1);

        for fields in records.into_iter().filter_map(|(_, record)| record.ok()) {
            prop_assert_ne!(fields.key.as_deref(), Some("nested"));
        }
    }
}

#[test]
fn huge_line_that_is_read_again_does_not_stay_in_the_input() {
    let huge = "x".repeat(3 << 20);
    let body = format!("{A}\n{{\"value\":\n{{\"key\":\"huge\",\"value\":\"{huge}\"}}\n{B}\n");
    let mut reader = JsonRecordReader::new(None, usize::MAX);
    reader.push(body.as_bytes());

    let (_, fields) = std::iter::from_fn(|| reader.next_record(true)).nth(2).unwrap();

    assert_eq!(fields.unwrap().key.unwrap(), "huge");
    assert!(reader.input.capacity() < huge.len());
}
