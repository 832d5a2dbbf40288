//! Rules of the source tree that the compiler does not check: which layer may use which, and where
//! a crate may be used. If this test fails, move the code and keep the rule.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod circles;
mod code;
mod pages;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use circles::{circles, folder_circles};
use code::{code_of, module_of, paths, product_length, tokens};

/// The folders of `src/` that are crates. Their manifests say what they may use.
const CRATES: &[&str] = &["types", "protocol", "ports", "node", "storage", "timeline"];

/// Each module of the root crate, and the other ones that it may use.
const LAYERS: &[(&str, &[&str])] = &[
    ("rest", &[]),
    ("system", &[]),
    ("security", &[]),
    ("mesh", &["security"]),
    ("http", &["rest", "security"]),
    ("config", &["mesh", "http"]),
    ("server", &["security", "system", "mesh", "http", "config"]),
    ("cli", &["rest", "security", "system", "mesh", "http", "config", "server"]),
];

/// The layers that do real I/O.
const ADAPTERS: &[&str] = &["mesh", "http"];

/// Crates that only some modules of the root crate may use.
const OWNED: &[(&str, &[&str])] = &[
    ("a3_storage", &["config", "server", "cli"]),
    ("a3_node", &["http", "config", "server", "cli"]),
    ("a3_timeline", &["http", "server", "cli"]),
    ("tonic", &["mesh"]),
    ("tonic_prost", &["mesh"]),
    ("prost", &["mesh"]),
    ("axum", &["http"]),
    ("utoipa", &["rest", "http"]),
    ("utoipa_axum", &["http"]),
    ("utoipa_swagger_ui", &["http"]),
    ("rustls", &["security"]),
    ("tokio_rustls", &["security"]),
    ("rcgen", &["security"]),
    ("webpki", &["security"]),
    ("pem", &["security"]),
    ("hyper_rustls", &["cli"]),
    ("clap", &["config", "cli", "main"]),
    ("opentelemetry", &["server"]),
    ("opentelemetry_sdk", &["server"]),
    ("opentelemetry_otlp", &["server"]),
    ("tracing_opentelemetry", &["server"]),
];

/// Names that some layers must not use, each with the reason.
const BANNED: &[(&[&str], &[&str], &str)] = &[
    (
        &["types", "protocol", "ports", "node"],
        &["std::fs", "std::net", "std::thread"],
        "its world comes by the ports",
    ),
    (&["types", "protocol"], &["SystemTime", "Instant"], "time is an argument"),
    (
        &["protocol", "node"],
        &["HashMap", "HashSet"],
        "a seed must replay: use an ordered collection",
    ),
];

/// Returns the layer of a file: the first name below `src/`.
fn layer_of(path: &str) -> &str {
    let below = path.strip_prefix("src/").unwrap_or(path);
    below.split('/').next().unwrap_or(below).trim_end_matches(".rs")
}

/// Whether the code uses a path such as `std::fs`, or a single name. A path within this crate does
/// not count.
fn mentions(tokens: &[&str], path: &str) -> bool {
    let wanted = self::tokens(path);
    tokens.windows(wanted.len()).enumerate().any(|(at, window)| {
        let ours = at >= 2
            && tokens[at - 1] == "::"
            && matches!(tokens[at - 2], "crate" | "super" | "self");
        window == wanted && !ours
    })
}

/// Returns every violation in one file.
fn violations(path: &str, text: &str) -> Vec<String> {
    let layer = layer_of(path);
    let code = code_of(text);
    let tokens = tokens(&code);
    let mut found = Vec::new();

    let allowed = LAYERS.iter().find(|(name, _)| *name == layer).map(|(_, allowed)| *allowed);
    if allowed.is_none() && !CRATES.contains(&layer) && !matches!(layer, "lib" | "main") {
        found.push(format!(
            "{path}: `{layer}` is no layer of the house; give it its place in LAYERS"
        ));
    }
    if let Some(allowed) = allowed {
        let (product, tests) = tokens.split_at(product_length(path, &tokens));
        let module = module_of(path);
        let looked_at = |tokens| paths(&module, tokens).into_iter().map(|path| path[0]);
        let of_product = looked_at(product);
        // Tests of an adapter may use the real system.
        let of_tests =
            looked_at(tests).filter(|head| *head != "system" || !ADAPTERS.contains(&layer));
        for head in of_product.into_iter().chain(of_tests).collect::<BTreeSet<_>>() {
            let is_layer = LAYERS.iter().any(|(name, _)| *name == head);
            if is_layer && head != layer && !allowed.contains(&head) {
                found.push(format!(
                    "{path}: {layer} must not look at {head}; it may use {}",
                    allowed.join(", ")
                ));
            }
        }
    }
    for (owned, owners) in OWNED.iter().filter(|_| allowed.is_some()) {
        if !owners.contains(&layer)
            && tokens.windows(2).any(|w| w == [*owned, "::"])
            && mentions(&tokens, owned)
        {
            found.push(format!("{path}: {owned} is used in {} only", owners.join(", ")));
        }
    }
    // Scenarios read their scripts.
    for (layers, banned, reason) in BANNED.iter().filter(|_| !path.contains("/scenarios/")) {
        for name in banned.iter().filter(|name| layers.contains(&layer) && mentions(&tokens, name))
        {
            found.push(format!("{path}: {layer} does without {name}: {reason}"));
        }
    }
    let is_plain_line = |w: &[&str]| {
        w[0] == "tracing" && matches!(w[2], "debug" | "info" | "warn" | "error") && w[5] != "target"
    };
    if CRATES.contains(&layer) && tokens.windows(6).any(is_plain_line) {
        found.push(format!("{path}: log with `a3_ports::log`, which keeps the targets"));
    }
    if layer == "node" {
        let unbiased = |w: &&[&str]| w[0] == "select" && w[1] == "!" && w[3] != "biased";
        let count = tokens.windows(4).filter(unbiased).count();
        if count > 0 {
            found.push(format!("{path}: {count} select! without `biased;`: a seed must replay"));
        }
    }
    if !text.starts_with("//!") {
        found.push(format!("{path}: a module opens with //! and says what it is for"));
    }
    found
}

/// Returns a message for each public module that the `//!` comment of `lib.rs` does not mention.
fn missing_in_map(lib: &str) -> Vec<String> {
    let map: Vec<&str> =
        lib.lines().filter_map(|line| line.strip_prefix("//!")).flat_map(tokens).collect();
    let code = code_of(lib);
    let modules = tokens(&code)
        .windows(2)
        .filter(|w| w[0] == "mod")
        .map(|w| w[1].to_owned())
        .collect::<Vec<_>>();
    modules
        .into_iter()
        .filter(|module| !map.contains(&module.as_str()))
        .map(|module| format!("src/lib.rs: the map does not say what `{module}` is for"))
        .collect()
}

fn sources(root: &Path, dir: &str) -> Vec<(String, String)> {
    files(root, dir, ".rs")
}

/// Returns the files below `dir` in order, as their path from the repository's root and their text.
fn files(root: &Path, dir: &str, ending: &str) -> Vec<(String, String)> {
    let mut entries: Vec<_> = fs::read_dir(root.join(dir)).unwrap().map(|e| e.unwrap()).collect();
    entries.sort_by_key(|e| e.file_name());
    let mut all = Vec::new();
    for entry in entries {
        let path = format!("{dir}/{}", entry.file_name().to_string_lossy());
        if entry.file_type().unwrap().is_dir() {
            all.extend(files(root, &path, ending));
        } else if path.ends_with(ending) {
            let text = fs::read_to_string(root.join(&path)).unwrap();
            all.push((path, text));
        }
    }
    all
}

#[test]
fn sources_follow_the_architecture_rules() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let all = sources(root, "src");
    assert!(all.len() > 20, "the sources were not found");
    let mut found: Vec<String> =
        all.iter().flat_map(|(path, text)| violations(path, text)).collect();
    let lib =
        all.iter().find(|(path, _)| path == "src/lib.rs").map(|(_, text)| text.as_str()).unwrap();
    found.extend(missing_in_map(lib));
    found.extend(circles(&all));
    found.extend(folder_circles(&all));
    assert!(found.is_empty(), "{} rules broken:\n{}", found.len(), found.join("\n"));
}

#[test]
fn only_the_server_names_the_ports_that_inject_faults() {
    let all = sources(Path::new(env!("CARGO_MANIFEST_DIR")), "src");
    let naming = |name: &str| -> Vec<&str> {
        let files = all.iter().filter(|(_, text)| tokens(&code_of(text)).contains(&name));
        files.map(|(path, _)| path.as_str()).collect()
    };
    for name in ["FaultyPeers", "FaultyClock"] {
        assert_eq!(naming(name), ["src/server/faults.rs"], "{name}");
    }
    // Only the pipe from `a3 dev` can give a node faults.
    let wired = [
        "src/cli/serve/parent.rs",
        "src/server/dev_hooks.rs",
        "src/server/faults.rs",
        "src/server/mod.rs",
    ];
    assert_eq!(naming("InjectedFaults"), wired);
    assert_eq!(naming("NetworkFaults"), ["src/protocol/faults.rs", "src/server/faults.rs"]);
}

#[test]
fn every_rule_reports_its_violations() {
    let bad = [
        ("src/mesh/a.rs", "fn f() { crate :: http::run() }", "mesh must not look at http"),
        ("src/rest/a.rs", "use super::super::{mesh::{a, b}};", "rest must not look at mesh"),
        (
            "src/mesh/a.rs",
            "use crate::system::Tasks;\n#[cfg(test)]\nmod tests {}",
            "mesh must not look at system",
        ),
        ("src/cellar/a.rs", "fn f() {}", "`cellar` is no layer"),
        ("src/mesh/a.rs", "use a3_node::Node;", "a3_node is used in http"),
        ("src/http/a.rs", "fn f(s: tonic::Status) {}", "tonic is used in mesh only"),
        ("src/server.rs", "use axum::Router;", "axum is used in http only"),
        ("src/node/a.rs", "fn f() { tracing::warn!(%e); }", "log with `a3_ports::log`"),
        ("src/node/a.rs", "use std::collections::HashMap;", "node does without HashMap"),
        ("src/node/a.rs", "fn f() { std::fs::read(p); }", "node does without std::fs"),
        ("src/node/a.rs", "async fn f() { tokio::select! { _ = a => {} } }", "without `biased;`"),
    ];
    for (path, code, complaint) in bad {
        let found = violations(path, &format!("//! A sample.\n{code}\n"));
        assert!(found.iter().any(|f| f.contains(complaint)), "{path}: {code}\ngave {found:?}");
        assert_eq!(found.len(), 1, "{found:?}");
    }
    assert_eq!(violations("src/node/a.rs", "fn f() {}\n").len(), 1, "no //!");
    assert_eq!(missing_in_map("//! `types` only.\npub mod types;\npub mod attic;\n").len(), 1);
}

#[test]
fn comments_and_strings_break_no_rule() {
    let fine = r##"//! Unlike rusqlite::Connection and crate::storage, this is fine.
use crate::types::Key;
use super::storage_of_words;
/* crate::mesh::X /* nested */ tonic::Y */
const A: &str = "crate::storage::\" tokio::select! {";
const B: &str = r#"HashMap "quoted" axum::Router"#;
const C: &[u8] = br#"{"a": "HashMap"}"#;
fn f<'a>(c: char, s: &'a str) -> bool { c == '"' || c == '\'' || s == "HashSet" }
async fn g() { tokio::select! { biased; _ = a => {} } }
use crate::metrics;
"##;
    assert_eq!(violations("src/node/a.rs", fine), Vec::<String>::new());
    for (path, code) in [
        ("src/storage/a.rs", "use rusqlite::Connection;"),
        ("src/mesh/a.rs", "#[cfg(test)]\nmod tests { use crate::system::Tasks; }"),
        ("src/mesh/tests/mod.rs", "use crate::system::Tasks;"),
    ] {
        assert_eq!(violations(path, &format!("//! A sample.\n{code}\n")), Vec::<String>::new());
    }
}
