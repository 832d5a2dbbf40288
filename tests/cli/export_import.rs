//! `a3 export` and `a3 import`: their requests, files and exit codes.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, channel};

use super::fake::{read_chunks, response};
use super::{a3, code_and_output, run};

/// The request line, the `Content-Type` and the body of a request.
type RecordedRequest = (String, String, Vec<u8>);

/// Starts a server that gives every request the same response, after reading its body if `reads_body` is
/// set. Returns the server's address and the requests that it receives.
#[expect(clippy::disallowed_methods, reason = "a server for this test alone, outside any node")]
pub(crate) fn start_server(
    answer: Vec<u8>,
    reads_body: bool,
) -> (String, Receiver<RecordedRequest>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (sender, requests) = channel();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let request = serve(&stream.unwrap(), &answer, reads_body);
            if request.is_ok_and(|request| sender.send(request).is_err()) {
                return;
            }
        }
    });
    (address, requests)
}

fn serve(stream: &TcpStream, answer: &[u8], reads_body: bool) -> std::io::Result<RecordedRequest> {
    let mut reader = BufReader::new(stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") && reader.read_line(&mut head)? > 0 {}
    let content_type = head
        .lines()
        .find_map(|line| line.strip_prefix("content-type: "))
        .unwrap_or_default()
        .to_owned();

    let has_body = reads_body && head.contains("transfer-encoding: chunked");
    let body = if has_body { read_chunks(&mut reader)? } else { Vec::new() };

    let mut writer = stream;
    writer.write_all(answer)?;
    Ok((head.lines().next().unwrap_or_default().to_owned(), content_type, body))
}

/// Returns a chunked response, which lacks its final chunk unless `complete` is set.
fn lines(body: &str, complete: bool) -> Vec<u8> {
    let head = "HTTP/1.1 200 X\r\nX-Request-Id: id\r\nContent-Type: application/x-ndjson\r\nTransfer-Encoding: chunked\r\nConnection: close";
    let end = if complete { "0\r\n\r\n" } else { "" };
    format!("{head}\r\n\r\n{:x}\r\n{body}\r\n{end}", body.len()).into_bytes()
}

fn answer(status: u16, body: &str) -> Vec<u8> {
    response(status, "", body.as_bytes())
}

const END: &str = "{\"end\":{\"keys\":1,\"damaged\":0,\"strict\":true}}\n";
const RECORD: &str = "{\"key\":\"a\",\"value\":\"1\"}\n";

#[test]
fn export_gets_its_final_name_only_when_complete() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let body = format!("{RECORD}{END}");
    let (host, requests) = start_server(lines(&body, true), true);

    let complete = path("whole.ndjson");
    let (code, stdout, stderr) = run(&["export", &complete, "--prefix", "a/b", "--host", &host]);
    assert_eq!((code, stdout.as_str(), stderr.as_str()), (0, "", "1 key, 69 B\n"), "{stderr}");
    assert_eq!(std::fs::read_to_string(&complete).unwrap(), body);
    assert_eq!(requests.recv().unwrap().0, "GET /export?format=ndjson&prefix=a%2Fb HTTP/1.1");

    assert_eq!(
        run(&["export", "--host", &host]),
        (0, body, String::new()),
        "stdout has the exact bytes"
    );

    let error = "{\"error\":{\"title\":\"Gone\",\"detail\":\"n2 is\"}}\n";
    for (answer, reason) in [
        (lines(RECORD, true), "its last line is missing"),
        (lines(&format!("{RECORD}{END}"), false), "the response was truncated"),
        (lines(&format!("{RECORD}{error}"), true), "Gone: n2 is"),
    ] {
        let (host, _requests) = start_server(answer, true);
        let cut = path("cut.ndjson");
        let (code, _, stderr) = run(&["export", &cut, "--host", &host]);
        assert_eq!(code, 1, "{stderr}");
        assert!(stderr.contains(reason), "{stderr}");
        assert!(stderr.contains("cut.ndjson.part"), "{stderr}");
        assert!(!std::path::Path::new(&cut).exists());
        assert!(std::fs::read_to_string(format!("{cut}.part")).unwrap().starts_with(RECORD));
        assert_eq!(run(&["export", "--host", &host]).0, 1);
    }
}

#[test]
fn export_reports_as_json_where_it_does_not_write_records() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let json = |text: &str| serde_json::from_str::<serde_json::Value>(text).unwrap();
    let body = format!("{RECORD}{END}");
    let (host, _requests) = start_server(lines(&body, true), true);

    let (code, stdout, stderr) = run(&["export", &path("all"), "-o", "json", "--host", &host]);
    assert_eq!((code, stderr.as_str()), (0, ""), "{stdout}");
    let expected = serde_json::json!({"bytes": 69, "keys": 1, "damaged": 0, "strict": true});
    assert_eq!(json(&stdout), expected);

    let to_stdout = run(&["export", "-o", "json", "--host", &host]);
    assert_eq!(to_stdout, (0, body, String::new()), "stdout has the records alone");

    let (host, _requests) = start_server(lines(RECORD, true), true);
    let (code, stdout, stderr) = run(&["export", &path("cut"), "-o", "json", "--host", &host]);
    assert_eq!((code, stdout.as_str()), (1, ""));
    let message = json(&stderr)["error"]["message"].to_string();
    assert!(message.contains("its last line is missing"), "{stderr}");
}

const VERSIONED_RECORD: &str = "{\"key\":\"a\",\"version\":\"018f3c5a1b2c0000-1-0\",\
    \"written\":\"018f3c5a1b2c0000\",\"value\":\"1,2\"}\n";

#[test]
fn csv_export_has_a_row_for_each_record() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("rows.csv");
    let (host, _requests) = start_server(lines(&format!("{VERSIONED_RECORD}{END}"), true), true);

    let (code, stdout, stderr) =
        run(&["export", file.to_str().unwrap(), "-o", "json", "--host", &host]);

    assert_eq!(code, 0, "{stderr}");
    let text = std::fs::read_to_string(file).unwrap();
    let rows: Vec<&str> = text.lines().collect();
    assert_eq!(rows.len(), 2, "{text}");
    assert!(rows[0].starts_with("key,key_base64,"), "{text}");
    assert!(rows[1].starts_with("a,,018f3c5a1b2c0000-1-0,018f3c5a1b2c0000,\"1,2\","), "{text}");
    let report: serde_json::Value = serde_json::from_str(&stdout).unwrap();
    assert_eq!(report["bytes"], text.len());
}

#[test]
fn csv_export_leaves_the_previous_file_without_proof_of_its_end() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("rows.csv");
    std::fs::write(&file, "previous").unwrap();
    let damaged = "{\"key\":\"b\",\"damaged\":true}\n{\"end\":{\"keys\":1,\"damaged\":1}}\n";

    // Each response ends normally, as it does behind a proxy that has lost its node.
    for (rest, reason) in [
        ("", "its last line is missing"),
        ("{\"key\":\"b\",\"ver", "its last line is missing"),
        ("{\"error\":{\"title\":\"Gone\",\"detail\":\"n2\"}}\n", "Gone: n2"),
        (&format!("{RECORD}{END}"), "not a valid record"),
        (damaged, "1 key could not be exported"),
    ] {
        let (host, _requests) =
            start_server(lines(&format!("{VERSIONED_RECORD}{rest}"), true), true);

        let (code, _, stderr) = run(&["export", file.to_str().unwrap(), "--host", &host]);

        assert_eq!(code, 1, "{rest}: {stderr}");
        assert!(stderr.contains(reason), "{stderr}");
        assert_eq!(std::fs::read_to_string(&file).unwrap(), "previous");
    }
}

#[test]
fn export_that_fails_at_once_leaves_no_file() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("none");
    let (host, _requests) =
        start_server(answer(503, r#"{"title":"Unavailable","code":"unavailable"}"#), true);
    let (code, _, stderr) = run(&["export", file.to_str().unwrap(), "--host", &host]);
    assert_eq!((code, stderr.lines().next()), (69, Some("a3: Unavailable")));
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);

    let damaged = "{\"end\":{\"keys\":0,\"damaged\":2,\"strict\":false}}\n";
    let (host, _requests) = start_server(lines(damaged, true), true);
    let (code, _, stderr) = run(&["export", "--host", &host]);
    assert_eq!(code, 1);
    assert!(stderr.contains("2 keys could not be exported"), "{stderr}");
    assert!(stderr.contains("the export may be stale"), "{stderr}");
}

#[test]
fn export_writes_into_special_files_and_keeps_symlinks() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().unwrap().to_owned();
    let body = format!("{RECORD}{END}");
    let (host, requests) = start_server(lines(&body, true), true);
    assert_eq!(run(&["export", "-", "--host", &host]), (0, body.clone(), String::new()));
    assert_eq!(run(&["export", "/dev/null", "--host", &host]).0, 0);
    assert!(!std::path::Path::new("/dev/null.part").exists());

    // Export to a symbolic link, with an existing target and with a new one.
    std::fs::create_dir(path("there")).unwrap();
    std::fs::write(path("there/old"), "old").unwrap();
    for (link, target) in [("a", "old"), ("b", "new")] {
        std::os::unix::fs::symlink(format!("there/{target}"), path(link)).unwrap();
        assert_eq!(run(&["export", &path(link), "--host", &host]).0, 0);
        assert!(std::fs::symlink_metadata(path(link)).unwrap().is_symlink());
        assert_eq!(std::fs::read_to_string(path(&format!("there/{target}"))).unwrap(), body);
    }

    while requests.try_recv().is_ok() {}
    let (code, _, stderr) = run(&["export", dir.path().to_str().unwrap(), "--host", &host]);
    assert_eq!(code, 1, "{stderr}");
    assert!(stderr.contains("is a directory"), "{stderr}");
    assert!(requests.try_recv().is_err(), "no request was sent");
    let (code, _, stderr) = run(&["import", dir.path().to_str().unwrap(), "--host", &host]);
    assert_eq!(code, 1, "{stderr}");
    assert!(stderr.contains("is a directory"), "{stderr}");
    assert!(stderr.contains("`a3 restore`"), "{stderr}");

    // A damaged export does not replace a good file.
    let good = path("good.ndjson");
    std::fs::write(&good, "good").unwrap();
    let damaged = "{\"end\":{\"keys\":0,\"damaged\":2,\"strict\":true}}\n";
    let (host, _requests) = start_server(lines(damaged, true), true);
    let (code, _, stderr) = run(&["export", &good, "--host", &host]);
    assert_eq!(code, 1, "{stderr}");
    assert!(stderr.contains("good.ndjson.part"), "{stderr}");
    assert_eq!(std::fs::read_to_string(&good).unwrap(), "good");
    assert_eq!(std::fs::read_to_string(path("good.ndjson.part")).unwrap(), damaged);
}

#[test]
fn backup_export_ignores_the_host_of_the_environment() {
    let mut command = a3(&["export", "--backup", "/nowhere/at/all"]);
    let (code, _, stderr) =
        code_and_output(command.env("A3_HOST", "http://n1:8001").output().unwrap());
    assert_eq!(code, 1, "{code}: {stderr}");
    assert!(stderr.contains("/nowhere/at/all"), "{code}: {stderr}");
}

#[test]
fn import_sends_the_file_unchanged_and_prints_the_result() {
    let dir = tempfile::tempdir().unwrap();
    let good = r#"{"lines":3,"stored":2,"unchanged":1,"older":0,"expired":0,"refused":0,"complete":true,"problems":[]}"#;
    let (host, requests) = start_server(answer(200, good), true);
    // The file is larger than one chunk.
    let body: Vec<u8> = (0..500_000u32).map(|n| (n % 251) as u8).collect();
    let file = dir.path().join("rows.csv");
    std::fs::write(&file, &body).unwrap();

    let (code, stdout, stderr) = run(&["import", file.to_str().unwrap(), "--host", &host]);
    assert_eq!((code, stderr.as_str()), (0, ""));
    let words: Vec<&str> = stdout.split_whitespace().collect();
    assert_eq!(words[..3], ["LINES", "STORED", "UNCHANGED"]);
    assert_eq!(words[6..], ["3", "2", "1", "0", "0", "0"]);

    let (first, content_type, sent) = requests.recv().unwrap();
    assert_eq!(
        (first.as_str(), content_type.as_str()),
        ("POST /import?format=csv HTTP/1.1", "text/csv")
    );
    assert!(sent == body, "byte for byte");

    for arguments in
        [&["import", "--restamp", "-o", "json"][..], &["import", "-", "--restamp", "-o", "json"]]
    {
        let mut command = a3(&[arguments, &["--host", &host]].concat());
        let (code, stdout, _) = code_and_output(command.write_stdin(RECORD).output().unwrap());
        let shown: serde_json::Value = serde_json::from_str(&stdout).unwrap();
        assert_eq!((code, &shown["unchanged"]), (0, &serde_json::json!(1)));
        let (first, content_type, sent) = requests.recv().unwrap();
        let wanted =
            ("POST /import?restamp=true HTTP/1.1", "application/octet-stream", RECORD.as_bytes());
        assert_eq!((first.as_str(), content_type.as_str(), &sent[..]), wanted);
    }

    run(&["import", file.to_str().unwrap(), "--format", "ndjson", "--dry-run", "--host", &host]);
    assert_eq!(requests.recv().unwrap().0, "POST /import?format=ndjson&dry_run=true HTTP/1.1");
    assert_eq!(run(&["import", "/nowhere/at/all", "--host", &host]).0, 2);
}

#[test]
fn import_reports_how_it_read_the_file() {
    let result =
        r#"{"lines":2,"stored":2,"complete":true,"read_as":"CSV, \";\", UTF-16, 2 columns"}"#;
    let (host, _requests) = start_server(answer(200, result), true);
    let (code, stdout, stderr) = run(&["import", "/dev/null", "--host", &host]);
    assert_eq!((code, stderr.as_str()), (0, ""), "only on a terminal: {stdout}");

    let (host, _requests) = start_server(answer(200, result), true);
    let (.., stderr) = run(&["import", "/dev/null", "--dry-run", "--host", &host]);
    assert_eq!(stderr, "read as CSV, \";\", UTF-16, 2 columns\n");

    let result = result.replace("stored", "refused");
    let problem = format!(r#"{{"title":"T","code":"bad-line","status":400,"import":{result}}}"#);
    let (host, _requests) = start_server(answer(400, &problem), true);
    let (code, stdout, stderr) = run(&["import", "/dev/null", "--host", &host]);
    assert_eq!(code, 1, "{stdout}");
    assert!(stdout.starts_with("LINES"), "{stdout}");
    assert!(stderr.ends_with("a3: refused 2 of 2 lines\n"), "{stderr}");

    let (code, stdout, _) = run(&["import", "/dev/null", "-o", "json", "--host", &host]);
    assert_eq!(code, 1, "{stdout}");
    assert!(stdout.contains("\"refused\": 2"), "{stdout}");
}

#[test]
fn import_fails_if_it_rejects_lines_or_stops_early() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("lines");
    let file = file.to_str().unwrap();
    std::fs::write(file, RECORD.repeat(100)).unwrap();

    let refused = r#"{"lines":3,"stored":2,"refused":1,"complete":true,"problems":[{"line":2,"key":"b","code":"bad-line","detail":"no"}]}"#;
    let (host, _requests) = start_server(answer(200, refused), true);
    let (code, stdout, stderr) = run(&["import", file, "--host", &host]);
    assert_eq!((code, stderr.as_str()), (1, "a3: refused 1 of 3 lines\n"));
    assert!(stdout.ends_with("\nline 2 (b): bad-line: no\n"), "{stdout}");

    let (host, _requests) =
        start_server(answer(200, r#"{"lines":3,"stored":3,"complete":false}"#), true);
    assert_eq!(run(&["import", file, "--host", &host]).0, 1);

    // The response arrives before the whole file was sent.
    std::fs::write(file, RECORD.repeat(1_000_000)).unwrap();
    let stopped = r#"{"title":"Unavailable","code":"unavailable","import":{"lines":9,"stored":9,"stopped_at":10}}"#;
    let (host, _requests) = start_server(answer(503, stopped), false);
    let (code, stdout, stderr) = run(&["import", file, "--host", &host]);
    assert_eq!((code, stdout.as_str()), (69, ""));
    // If the connection was reset, the response may be lost.
    assert!(stderr.contains("stopped at line 10") || stderr.contains("no response"), "{stderr}");
}
