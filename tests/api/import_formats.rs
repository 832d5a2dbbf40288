//! Importing real-world files: from spreadsheets, from other stores, and written by hand.

use serde_json::json;

use crate::export_import::{counts, exported, imported, refused};
use crate::harness::Cluster;
use crate::support::client::Client;

/// The records that each of the sample files contains.
const RECORDS: [(&str, &str); 3] = [("city", "Fes"), ("count", "007"), ("note", "a;b, c")];

fn utf16(text: &str) -> Vec<u8> {
    [&b"\xff\xfe"[..], &text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>()]
        .concat()
}

/// Checks that the node has exactly these records, and deletes them.
async fn take_records(node: &Client, file: &str) {
    let listed = node.get("/kv").await.json();
    assert_eq!(listed["items"].as_array().unwrap().len(), RECORDS.len(), "{file}: {listed}");
    for (key, value) in RECORDS {
        let path = format!("/kv/{key}");
        assert_eq!(node.get(&path).await.body, value, "{file}: {key}");
        node.delete(&path).await.receipt(200, "deleted");
    }
}

#[tokio::test]
async fn ordinary_files_are_stored() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);

    let excel = "Key\tValue\r\ncity\tFes\r\ncount\t007\r\nnote\ta;b, c\r\n";
    let german = "sep=;\r\nKEY;VALUE;\r\ncity;Fes;\r\ncount;007;\r\nnote;\"a;b, c\";\r\n;;\r\n";
    let titled = "My data,,\n,,\nkey,value,\ncity,Fes,\ncount,007,\nnote,\"a;b, c\",\n";
    let array = r#"[{"key":"city","value":"Fes"},{"key":"count","value":"007"},
        {"key":"note","value":"a;b, c"}]"#;
    let consul = r#"[
	{
		"key": "city",
		"flags": 0,
		"value": "RmVz"
	},
	{
		"key": "count",
		"flags": 0,
		"value": "MDA3"
	},
	{
		"key": "note",
		"flags": 0,
		"value": "YTtiLCBj"
	}
]"#;
    let etcd = r#"{"header":{"cluster_id":14841639068965178418,"member_id":10276657743932975437,"revision":5,"raft_term":2},"kvs":[{"key":"Y2l0eQ==","create_revision":2,"mod_revision":2,"version":1,"value":"RmVz"},{"key":"Y291bnQ=","create_revision":3,"mod_revision":3,"version":1,"value":"MDA3"},{"key":"bm90ZQ==","create_revision":4,"mod_revision":5,"version":2,"value":"YTtiLCBj"}],"count":3}"#;

    for (file, body, read_as) in [
        ("Excel's Unicode text", utf16(excel), "CSV, tab, UTF-16, 2 columns"),
        ("a German spreadsheet", german.into(), "CSV, \";\", UTF-8, 2 columns"),
        ("a sheet with a title", titled.into(), "CSV, \",\", UTF-8, 2 columns"),
        ("a JSON array", array.into(), "JSON, UTF-8"),
        ("PowerShell's JSON", utf16(array), "JSON, UTF-16"),
        ("consul kv export", consul.into(), "JSON of Consul, UTF-8"),
        ("etcdctl get", etcd.into(), "JSON of etcd, UTF-8"),
    ] {
        let result = imported(&node, "", body).await;
        assert_eq!(counts(&result), [3, 3, 0, 0, 0, 0], "{file}: {result}");
        assert_eq!((&result["read_as"], &result["complete"]), (&json!(read_as), &json!(true)));
        take_records(&node, file).await;
    }
}

#[tokio::test]
async fn json_values_are_stored_as_their_text() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    let body = "{\n  \"key\": \"a\",\n  \"value\": 1.50\n}\n{\n  \"key\": \"b\",\n  \"value\": {\"x\": [true]}\n}\n";
    assert_eq!(counts(&imported(&node, "", body).await), [2, 2, 0, 0, 0, 0]);
    assert_eq!(node.get("/kv/a").await.body, "1.50");
    assert_eq!(node.get("/kv/b").await.body, r#"{"x": [true]}"#);
}

#[tokio::test]
async fn object_within_a_value_is_not_a_record() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    let value = "[\n  {\"key\": \"a\", \"value\": \"1\"}\n]";

    let result = imported(&node, "", format!("{{\"key\": \"menu\", \"value\": {value}}}\n")).await;

    assert_eq!(counts(&result), [1, 1, 0, 0, 0, 0], "{result}");
    assert_eq!(node.get("/kv/menu").await.body, value);
    assert_eq!(node.get("/kv/a").await.status, 404);
}

#[tokio::test]
async fn import_fails_if_no_line_is_valid() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    let result = refused(&node, "", "{\"kez\":\"a\"}\n{\"kez\":\"b\"}\n").await;
    assert_eq!(counts(&result), [2, 0, 0, 0, 0, 2], "{result}");

    for (body, code, reason) in [
        (&b"city,Fes\n"[..], "bad-body", "line 1 is \"city,Fes\""),
        (b"key,value,notes\na,1,x\n", "bad-body", "notes: unknown column in line 1"),
        (b"PK\x03\x04\x14\0\x06\0", "bad-request", "save it as CSV"),
    ] {
        let problem = node.post("/import", body).await.problem(400, code);
        assert!(problem["detail"].as_str().unwrap().contains(reason), "{problem}");
        assert_eq!(problem["outcome"], "not_applied");
    }

    // An unterminated array suggests that the file was truncated.
    let result = imported(&node, "", r#"[{"key":"a","value":"1"},"#).await;
    assert_eq!((&result["stored"], &result["complete"]), (&json!(1), &json!(false)));
}

#[tokio::test]
async fn rows_of_a_table_are_stored_under_their_key_columns() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    let row = r#"{"ID":"7","day":"1","flags":"a \"b\"","value":""}"#;
    let other = row.replace('1', "2");
    let csv = "Users\nID;day;flags;value\n7;1;\"a \"\"b\"\"\";\n7;2;;\n";

    for body in [csv.to_owned(), format!("{row}\n{other}\n"), format!("[{row},{other}]")] {
        let result = imported(&node, "?key_column=id,day", body.clone()).await;
        assert_eq!(counts(&result), [2, 2, 0, 0, 0, 0], "{body}: {result}");
        assert_eq!(node.get("/kv/7/1").await.body, row, "{body}");

        // The second row must not replace the first one.
        let result = imported(&node, "?key_column=id", body.clone()).await;
        assert_eq!(counts(&result), [2, 1, 0, 0, 0, 1], "{body}: {result}");
        assert_eq!(node.get("/kv/7").await.body, row, "{body}");
        for key in ["/kv/7", "/kv/7/1"] {
            node.delete(key).await.receipt(200, "deleted");
        }
    }

    let problem = node.post("/import?key_column=id,dya", "id,day\n").await.problem(400, "bad-body");
    assert_eq!(problem["detail"], "dya: column not found; line 1 is \"id,day\"");
}

#[tokio::test]
async fn dry_run_shows_what_would_be_stored() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    let rows: String = (0..20).map(|n| format!("k{n};{}\n", "v".repeat(n * 10))).collect();

    let result = imported(&node, "?dry_run", format!("key;value\n{rows};x\n")).await;
    assert_eq!((counts(&result), &result["valid"]), ([21, 0, 0, 0, 0, 1], &json!(20)), "{result}");
    let preview = result["preview"].as_array().unwrap();
    assert_eq!(preview.len(), 10);
    assert_eq!(preview[1], json!({"line": 3, "key": "k1", "value": "v".repeat(10), "bytes": 10}));
    assert_eq!(preview[9]["value"], "v".repeat(80));
    assert_eq!(node.get("/kv").await.json()["items"], json!([]));
}

#[tokio::test]
async fn spreadsheet_neither_runs_nor_changes_an_export() {
    let cluster = Cluster::single().await;
    let node = cluster.at(1);
    for (key, value) in [("formula", "=1+1"), ("number", "007"), ("text", "Fes")] {
        node.put(&format!("/kv/{key}"), value).await.receipt(201, "stored");
    }

    let rows = exported(&node, "?format=csv").await;
    assert!(!rows.contains("=1+1"), "{rows}");
    assert!(rows.contains(",007,"), "{rows}");
    assert_eq!(counts(&imported(&node, "", rows.clone()).await), [3, 0, 3, 0, 0, 0]);

    // Imitate a spreadsheet, which changes the separator and strips leading zeros.
    let saved = rows.replace(',', ";").replace(";007;", ";7;");
    let other = Cluster::single().await;
    let result = imported(&other.at(1), "", saved).await;

    assert_eq!(counts(&result), [3, 2, 0, 0, 0, 1], "{result}");
    let problem = &result["problems"][0];
    assert!(
        problem["detail"].as_str().unwrap().contains("changed after it was exported"),
        "{problem}"
    );
    assert_eq!(other.at(1).get("/kv/number").await.status, 404);
    assert_eq!(other.at(1).get("/kv/formula").await.body, "=1+1");
}
