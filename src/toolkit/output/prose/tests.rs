//! Tests that parsed prose is safe to display.

use serde_json::json;

use super::*;

fn blocks(source: &str) -> Prose {
    ProseParser::default().blocks(source)
}

#[test]
fn console_gets_a_tree_of_texts_and_elements() {
    let tree = serde_json::to_value(blocks("3. a [*b*](https://c.example)")).unwrap();

    let term = json!({"markup": "emphasis", "children": ["b"]});
    let link = json!({"markup": "link", "url": "https://c.example", "children": [term]});
    let item = json!({"markup": "item", "children": ["a ", link]});
    assert_eq!(tree, json!([{"markup": "list", "start": 3, "children": [item]}]));
}

#[test]
fn html_and_stray_delimiters_are_text() {
    for text in
        ["2 * 3 * 4", "a ` b", "**", "é*", "not_applied_yet", "<img src=x>", "1. a #", "> 5"]
    {
        assert_eq!(Prose::line(text), Prose::literal(text));
    }
    assert_eq!(blocks("<script>a</script>").plain_text(), "<script>a</script>");
}

#[test]
fn image_and_link_that_cannot_be_followed_become_their_text() {
    for source in [
        "[a](b.md)",
        "[a](javascript:alert(1))",
        "[a](JavaScript&#58;alert(1))",
        "[a](data:text/html,b)",
        "[a](//b.example)",
        "![a](https://b.example/c.png)",
    ] {
        assert_eq!(Prose::line(source), Prose::literal("a"), "{source}");
    }
}

#[test]
fn entity_cannot_produce_a_control_character() {
    let prose = Prose::line("&#27;[2K [a](https://b.example/&#27;)");

    assert!(!serde_json::to_string(&prose).unwrap().contains("001b"), "{prose:?}");
}

#[test]
fn deep_nesting_keeps_the_text_and_can_be_read_back_as_json() {
    let prose = blocks(&format!("{} a\n\nb", ">".repeat(100_000)));

    assert_eq!(prose.plain_text(), "a b");
    serde_json::from_str::<serde_json::Value>(&serde_json::to_string(&prose).unwrap()).unwrap();
}

#[test]
fn references_cannot_multiply_a_long_address_without_limit() {
    let page = format!("[a]: https://b.example/{}", "c".repeat(100_000));
    let parser = ProseParser::for_page(&page);

    let parts = Vec::from_iter((0..20).map(|_| parser.line("[a]").plain_text()));

    assert_eq!(parts[0], "a");
    assert_eq!(parts[19], "[a]");
}
