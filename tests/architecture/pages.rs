//! Checks the documentation: links and paths resolve, and the guide quotes the code as it is.

use std::fs;
use std::path::Path;

use regex::Regex;

use crate::files;

/// Returns the link anchor of each heading on a page.
fn anchors(page: &str) -> Vec<String> {
    let headings = page.lines().filter_map(|line| line.strip_prefix('#'));
    let anchor = |heading: &str| {
        let mut name = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        name.retain(|c| c.is_alphanumeric() || c == '-' || c == '_');
        name
    };
    headings.map(anchor).collect()
}

fn broken_links(root: &Path, path: &str, text: &str) -> Vec<String> {
    let mut found = Vec::new();
    for link in Regex::new(r"\]\(([^)\s:#]*)#?([^)\s:]*)\)").unwrap().captures_iter(text) {
        let file = match &link[1] {
            "" => root.join(path),
            other => root.join(path).with_file_name(other),
        };
        let has_anchor = |page: String| anchors(&page).contains(&link[2].to_owned());
        if !file.exists() || !link[2].is_empty() && !fs::read_to_string(file).is_ok_and(has_anchor)
        {
            found.push(format!("{path}: {} leads nowhere", &link[0][1..]));
        }
    }

    for source in Regex::new(r"`(\w+/[\w/]+\.rs)`").unwrap().captures_iter(text) {
        if !["", "src"].iter().any(|dir| root.join(dir).join(&source[1]).exists()) {
            found.push(format!("{path}: there is no {}", &source[1]));
        }
    }
    found
}

#[test]
fn pages_follow_their_rules() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut pages = files(root, "docs", ".md");
    for dir in ["tests/released", "tests/system"] {
        pages.extend(files(root, dir, ".md"));
    }
    for path in ["README.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md", "src/lib.rs"] {
        pages.push((path.to_owned(), fs::read_to_string(root.join(path)).unwrap()));
    }

    let found: Vec<_> =
        pages.iter().flat_map(|(path, text)| broken_links(root, path, text)).collect();
    assert!(found.is_empty(), "{} rules broken:\n{}", found.len(), found.join("\n"));
}

#[test]
fn broken_links_and_paths_are_found() {
    let page = "[a](limits.md#nodes) [b](limits.md#none) [c](none.md) [d](https://a/b) `no/ne.rs`";
    assert_eq!(
        broken_links(Path::new(env!("CARGO_MANIFEST_DIR")), "docs/limits.md", page).len(),
        3
    );
}

/// Removes indentation, so that a method can be quoted without its `impl` block.
fn unindented(text: &str) -> String {
    text.lines().flat_map(|line| [line.trim(), "\n"]).collect()
}

/// Finds the excerpts and function names on a page that no longer match the code.
///
/// An excerpt is a code block followed by a `Source:` link, and every Rust block must be one.
fn stale_quotes(root: &Path, path: &str, text: &str) -> Vec<String> {
    let read = |link: &str| fs::read_to_string(root.join(path).with_file_name(link));
    let mut found = Vec::new();

    let blocks = Regex::new(r"(?s)```(\w*)\n(.*?)```(?:\s+Source: \[.*?\]\((.*?)\))?").unwrap();
    for block in blocks.captures_iter(text) {
        let excerpt = unindented(&block[2]);
        let matches = match block.get(3) {
            Some(link) => read(link.as_str()).is_ok_and(|s| unindented(&s).contains(&excerpt)),
            None => &block[1] != "rust",
        };
        if !matches {
            found.push(format!("{path}: no linked source contains this excerpt:\n{}", &block[2]));
        }
    }

    let functions = Regex::new(r"\[`(?:\w+::)?([a-z_]+)`\]\(([^)]+\.rs)\)").unwrap();
    for link in functions.captures_iter(text) {
        let definitions = ["(", "<"].map(|next| format!("fn {}{next}", &link[1]));
        if !read(&link[2]).is_ok_and(|source| definitions.iter().any(|d| source.contains(d))) {
            found.push(format!("{path}: {} has no function {}", &link[2], &link[1]));
        }
    }
    found
}

#[test]
fn guide_quotes_the_current_code() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut pages = files(root, "docs/internals", ".md");
    pages.extend(files(root, "docs", "/architecture.md"));
    let found: Vec<_> =
        pages.iter().flat_map(|(path, text)| stale_quotes(root, path, text)).collect();
    assert!(found.is_empty(), "the guide is out of date:\n{}", found.join("\n"));
}

#[test]
fn stale_excerpts_and_function_names_are_found() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let count = |page: &str| stale_quotes(root, "docs/page.md", page).len();
    assert_eq!(count("```rust\npub mod cli;\n```\n\nSource: [lib](../src/lib.rs)"), 0);
    assert_eq!(count("```rust\npub mod gone;\n```\n\nSource: [lib](../src/lib.rs)"), 1);
    assert_eq!(count("```rust\npub mod cli;\n```"), 1);
    assert_eq!(count("[`main`](../src/main.rs) [`gone`](../src/main.rs)"), 1);
}
