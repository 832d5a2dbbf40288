//! Rules of the pages: their links and paths lead somewhere.

use std::fs;
use std::path::Path;

use regex::Regex;

use crate::files;

/// Returns the names by which links address the headings of a page.
fn anchors(page: &str) -> Vec<String> {
    let headings = page.lines().filter_map(|line| line.strip_prefix('#'));
    let anchor = |heading: &str| {
        let mut name = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        name.retain(|c| c.is_alphanumeric() || c == '-' || c == '_');
        name
    };
    headings.map(anchor).collect()
}

fn faults(root: &Path, path: &str, text: &str) -> Vec<String> {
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
        if !["", "src"].iter().any(|folder| root.join(folder).join(&source[1]).exists()) {
            found.push(format!("{path}: there is no {}", &source[1]));
        }
    }
    found
}

#[test]
fn pages_follow_their_rules() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut pages = files(root, "docs", ".md");
    for folder in ["tests/released", "tests/system"] {
        pages.extend(files(root, folder, ".md"));
    }
    for path in ["README.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md", "src/lib.rs"] {
        pages.push((path.to_owned(), fs::read_to_string(root.join(path)).unwrap()));
    }
    let found: Vec<_> = pages.iter().flat_map(|(path, text)| faults(root, path, text)).collect();
    assert!(found.is_empty(), "{} rules broken:\n{}", found.len(), found.join("\n"));
}

#[test]
fn broken_links_and_paths_are_found() {
    let page = "[a](limits.md#nodes) [b](limits.md#none) [c](none.md) [d](https://a/b) `no/ne.rs`";
    assert_eq!(faults(Path::new(env!("CARGO_MANIFEST_DIR")), "docs/limits.md", page).len(), 3);
}
