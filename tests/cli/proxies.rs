//! Responses that come from something other than the intended node.

use super::fake::{FakeNode, raw_response, response};
use super::{a3, code_and_output};

const PAGE: &[u8] = b"<html>Sign in</html>";

#[test]
fn response_of_a_proxy_is_never_a_result() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("rows.csv");
    std::fs::write(&file, "key,value\n").unwrap();
    let file = file.to_str().unwrap();

    // Some other servers identify their responses in the same header as a node.
    for headers in ["Content-Type: text/html\r\n", "Content-Type: text/html\r\nX-Request-Id: 1\r\n"]
    {
        for status in [200, 302, 304, 404, 412] {
            let proxy = FakeNode::responding(move |_| raw_response(status, headers, PAGE));

            for command in [&["get", "k"][..], &["put", "k", "v"], &["ls"], &["export", file]] {
                let (code, stdout, stderr) = proxy.run(command);

                assert_eq!((code, stdout.as_str()), (1, ""), "{status} {command:?}: {stderr}");
                assert!(stderr.contains("is not the API of a3.store"), "{stderr}");
            }
        }
    }
    assert_eq!(std::fs::read_to_string(file).unwrap(), "key,value\n");
}

#[test]
fn stored_page_is_a_value() {
    let node = FakeNode::responding(|_| response(200, "Content-Type: text/html\r\n", PAGE));

    let (code, stdout, stderr) = node.run(&["get", "k"]);

    assert_eq!((code, stdout.as_bytes()), (0, PAGE), "{stderr}");
}

/// Starts a node of a cluster with the ID `regular`.
fn regular_node() -> FakeNode {
    FakeNode::responding(|request| match request.header("a3-cluster") {
        Some(_) => response(421, "A3-Cluster: regular\r\n", br#"{"code":"wrong-cluster"}"#),
        None => response(200, "", br#"{"cluster_id":"regular"}"#),
    })
}

#[test]
fn write_of_a_test_is_refused_by_another_cluster_in_one_request() {
    let node = regular_node();

    for variable in ["A3_TEST_CLUSTER_ID", "PLAYWRIGHT_TEST"] {
        for command in [&["put", "k", "v"][..], &["import", "/dev/null"]] {
            let mut command = a3(command);
            command.env("A3_HOST", &node.address).env(variable, "1");

            let (code, _, stderr) = code_and_output(command.output().unwrap());

            assert_eq!(code, 1, "{stderr}");
            assert!(stderr.contains("not a test cluster"), "{stderr}");
            assert!(!node.requests().contains(&"GET /".to_owned()));
        }
    }
}

#[test]
fn color_and_browser_settings_do_not_mean_that_tests_are_running() {
    let node = regular_node();
    let mut command = a3(&["put", "k", "v"]);
    command.env("A3_HOST", &node.address);
    command.envs([("BROWSER", "none"), ("FORCE_COLOR", "1"), ("DEBUG_COLORS", "1")]);

    let (code, _, stderr) = code_and_output(command.output().unwrap());

    assert_eq!(code, 0, "{stderr}");
}
