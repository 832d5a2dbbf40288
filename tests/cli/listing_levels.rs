//! `--consistency` for the commands that list keys.

use crate::fake::{FakeNode, response};

const EMPTY_PAGE: &str =
    r#"{"items":[],"common_prefixes":[],"next":null,"strict":false,"covered":false}"#;
const NO_QUORUM: &str = r#"{"title":"Not enough replicas","code":"unavailable",
    "detail":"77 of 256 slots lack a quorum (missing: n4, n5). Use --consistency one",
    "failed":[{"node":"n4","reason":"unreachable"}]}"#;

fn empty_node() -> FakeNode {
    FakeNode::responding(|request| {
        let is_export = request.line().starts_with("GET /export");
        let body =
            if is_export { "{\"end\":{\"strict\":false,\"covered\":true}}\n" } else { EMPTY_PAGE };
        response(200, "", body.as_bytes())
    })
}

#[test]
fn chosen_level_is_sent() {
    let node = empty_node();

    for command in ["ls", "du", "export"] {
        for (options, is_sent) in [
            (&[][..], false),
            (&["--consistency", "quorum"], true),
            (&["--consistency", "one"], true),
        ] {
            let (code, _, stderr) = node.run(&[&[command], options].concat());

            assert_eq!((code, stderr.as_str()), (0, ""), "{command}");
            assert_eq!(node.requests()[0].contains("consistency"), is_sent, "{command}");
        }
        assert_eq!(node.run(&[command, "--consistency", "all"]).0, 2, "{command}");
    }
}

#[test]
fn prefix_deletion_at_one_lists_at_quorum_and_fails_without_it() {
    let node = FakeNode::responding(|_| response(503, "", NO_QUORUM.as_bytes()));

    let (code, _, stderr) = node.run(&["delete", "--prefix", "a", "-y", "--consistency", "one"]);

    assert_eq!(code, 69, "{stderr}");
    assert!(stderr.contains("deleting a prefix needs a quorum in every slot"), "{stderr}");
    assert!(stderr.contains("n4, n5"), "{stderr}");
    assert!(!stderr.contains("--consistency one"), "{stderr}");
    assert!(node.requests().iter().all(|request| !request.contains("consistency")));
}
