//! Rules of the source tree that the compiler does not check: which layer may use which, and where
//! a crate may be used. If this test fails, move the code and keep the rule.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod code;
mod cycles;
mod figures;
mod pages;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use code::{code_of, module_of, paths, production_length, tokens};
use cycles::{cycles, directory_cycles};

/// The directories in `src/` that are separate crates. Their manifests limit what they may use.
const CRATES: &[&str] = &["types", "protocol", "ports", "node", "storage", "timeline"];

/// Each module of the root crate, with the modules that it may depend on.
const LAYERS: &[(&str, &[&str])] = &[
    ("rest", &[]),
    ("system", &[]),
    ("security", &[]),
    ("formats", &["rest"]),
    ("mesh", &["security"]),
    ("http", &["rest", "security", "formats"]),
    ("config", &["mesh", "http"]),
    ("server", &["security", "system", "mesh", "http", "config"]),
    ("toolkit", &["rest", "security", "system", "mesh", "http", "config"]),
    ("lab", &["rest", "system", "http", "config", "server", "toolkit"]),
    ("cli", &["rest", "security", "system", "mesh", "http", "config", "server", "toolkit", "lab"]),
];

/// The layers that do real I/O.
const ADAPTERS: &[&str] = &["mesh", "http"];

/// Crates that only some modules of the root crate may use.
const RESTRICTED_CRATES: &[(&str, &[&str])] = &[
    ("a3_storage", &["config", "server", "toolkit", "lab", "cli"]),
    ("a3_node", &["http", "config", "server", "lab"]),
    ("a3_timeline", &["http", "server", "lab", "cli"]),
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
    ("hyper_rustls", &["toolkit"]),
    ("clap", &["config", "toolkit", "lab", "cli", "main"]),
    ("opentelemetry", &["server"]),
    ("opentelemetry_sdk", &["server"]),
    ("opentelemetry_otlp", &["server"]),
    ("tracing_opentelemetry", &["server"]),
];

/// Names that some layers must not use, each with the reason.
const BANNED_NAMES: &[(&[&str], &[&str], &str)] = &[
    (
        &["types", "protocol", "ports", "node"],
        &["std::fs", "std::net", "std::thread"],
        "all I/O must go through the ports",
    ),
    (&["types", "protocol"], &["SystemTime", "Instant"], "pass the time as an argument"),
    (
        &["protocol", "node"],
        &["HashMap", "HashSet"],
        "the simulation must be deterministic, so use an ordered collection",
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
    if let Some((_, allowed)) = LAYERS.iter().find(|(name, _)| *name == layer) {
        found.extend(layer_violations(path, &tokens, allowed));
        found.extend(crate_violations(layer, &tokens));
    } else if !CRATES.contains(&layer) && !matches!(layer, "lib" | "main") {
        found.push(format!("`{layer}` is not a known layer; add it to LAYERS"));
    }

    // Scenarios are exempt, because they read their scripts from disk.
    if !path.contains("/scenarios/") {
        found.extend(banned_names(layer, &tokens));
    }
    found.extend(macro_violations(layer, &tokens));
    if !text.starts_with("//!") {
        found.push("the module must start with a //! comment that states its purpose".to_owned());
    }

    found.iter().map(|violation| format!("{path}: {violation}")).collect()
}

/// Reports dependencies on layers that are not in `allowed`.
fn layer_violations(path: &str, tokens: &[&str], allowed: &[&str]) -> Vec<String> {
    let layer = layer_of(path);
    let module = module_of(path);
    let (production, tests) = tokens.split_at(production_length(path, tokens));

    let mut dependencies: BTreeSet<_> = paths(&module, tests).iter().map(|path| path[0]).collect();
    // An adapter's tests may use the real system.
    if ADAPTERS.contains(&layer) {
        dependencies.remove("system");
    }
    dependencies.extend(paths(&module, production).iter().map(|path| path[0]));

    let mut found = Vec::new();
    for other in dependencies {
        let is_layer = LAYERS.iter().any(|(name, _)| *name == other);
        if is_layer && other != layer && !allowed.contains(&other) {
            let allowed = allowed.join(", ");
            found.push(format!("{layer} must not depend on {other}; it may use {allowed}"));
        }
    }
    found
}

/// Reports uses of crates that are reserved for other layers.
fn crate_violations(layer: &str, tokens: &[&str]) -> Vec<String> {
    let mut found = Vec::new();
    for (name, owners) in RESTRICTED_CRATES {
        let starts_path = tokens.windows(2).any(|pair| pair == [*name, "::"]);
        if !owners.contains(&layer) && starts_path && mentions(tokens, name) {
            found.push(format!("{name} may be used in {} only", owners.join(", ")));
        }
    }
    found
}

fn banned_names(layer: &str, tokens: &[&str]) -> Vec<String> {
    let mut found = Vec::new();
    for (layers, names, reason) in BANNED_NAMES {
        for name in *names {
            if layers.contains(&layer) && mentions(tokens, name) {
                found.push(format!("{layer} must not use {name}: {reason}"));
            }
        }
    }
    found
}

/// Reports `select!` without `biased;`.
fn macro_violations(layer: &str, tokens: &[&str]) -> Vec<String> {
    let mut found = Vec::new();

    let is_unbiased = |w: &&[&str]| w[0] == "select" && w[1] == "!" && w[3] != "biased";
    let count = tokens.windows(4).filter(is_unbiased).count();
    if layer == "node" && count > 0 {
        found.push(format!("{count} select! without `biased;`, which breaks determinism"));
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

/// Returns the path and contents of each matching file under `dir`, sorted by path.
fn files(root: &Path, dir: &str, suffix: &str) -> Vec<(String, String)> {
    let mut entries: Vec<_> = fs::read_dir(root.join(dir)).unwrap().map(|e| e.unwrap()).collect();
    entries.sort_by_key(|e| e.file_name());

    let mut all = Vec::new();
    for entry in entries {
        let path = format!("{dir}/{}", entry.file_name().to_string_lossy());
        if entry.file_type().unwrap().is_dir() {
            all.extend(files(root, &path, suffix));
        } else if path.ends_with(suffix) {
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
    found.extend(cycles(&all));
    found.extend(directory_cycles(&all));

    assert!(found.is_empty(), "{} rules broken:\n{}", found.len(), found.join("\n"));
}

#[test]
fn only_the_server_names_the_ports_that_inject_faults() {
    let all = sources(Path::new(env!("CARGO_MANIFEST_DIR")), "src");
    let files_mentioning = |name: &str| -> Vec<&str> {
        let files = all.iter().filter(|(_, text)| tokens(&code_of(text)).contains(&name));
        files.map(|(path, _)| path.as_str()).collect()
    };

    for name in ["FaultyPeers", "FaultyClock"] {
        assert_eq!(files_mentioning(name), ["src/server/faults.rs"], "{name}");
    }

    // Faults can be injected only through the pipe from `a3 dev`.
    let expected_files = [
        "src/cli/serve/parent.rs",
        "src/server/dev_hooks.rs",
        "src/server/faults.rs",
        "src/server/mod.rs",
    ];
    assert_eq!(files_mentioning("InjectedFaults"), expected_files);
    assert_eq!(
        files_mentioning("NetworkFaults"),
        ["src/protocol/faults.rs", "src/server/faults.rs"]
    );
}

#[test]
fn every_rule_reports_its_violations() {
    let bad = [
        ("src/mesh/a.rs", "fn f() { crate :: http::run() }", "mesh must not depend on http"),
        ("src/rest/a.rs", "use super::super::{mesh::{a, b}};", "rest must not depend on mesh"),
        (
            "src/mesh/a.rs",
            "use crate::system::Tasks;\n#[cfg(test)]\nmod tests {}",
            "mesh must not depend on system",
        ),
        ("src/cellar/a.rs", "fn f() {}", "`cellar` is not a known layer"),
        ("src/mesh/a.rs", "use a3_node::Node;", "a3_node may be used in http"),
        ("src/http/a.rs", "fn f(s: tonic::Status) {}", "tonic may be used in mesh only"),
        ("src/server.rs", "use axum::Router;", "axum may be used in http only"),
        ("src/node/a.rs", "use std::collections::HashMap;", "node must not use HashMap"),
        ("src/node/a.rs", "fn f() { std::fs::read(p); }", "node must not use std::fs"),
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
