//! Finds dependency cycles between files and between directories, because no part of a cycle can be
//! understood on its own. A `mod.rs` and its children may use each other, since a directory is read
//! as a whole.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::code::{code_of, module_of, paths, production_length, tokens};

/// The modules that each module uses, outside its tests.
type Uses<'a> = BTreeMap<Vec<&'a str>, BTreeSet<Vec<&'a str>>>;

/// Returns a message for each cycle between files.
pub(crate) fn cycles(sources: &[(String, String)]) -> Vec<String> {
    messages(&uses_of(&codes_of(sources)), "files")
}

/// Returns a message for each cycle between the entries of a directory.
pub(crate) fn directory_cycles(sources: &[(String, String)]) -> Vec<String> {
    let codes = codes_of(sources);
    let files = uses_of(&codes);

    let mut directories: Uses<'_> =
        files.keys().map(|file| (file.clone(), BTreeSet::new())).collect();
    for (file, used) in files.iter().flat_map(|(file, all)| all.iter().map(move |u| (file, u))) {
        if let Some(fork) = file.iter().zip(used).position(|(a, b)| a != b) {
            directories.entry(used[..=fork].to_vec()).or_default();
            directories.entry(file[..=fork].to_vec()).or_default().insert(used[..=fork].to_vec());
        }
    }

    messages(&directories, "folders")
}

fn codes_of(sources: &[(String, String)]) -> Vec<(&str, String)> {
    sources.iter().map(|(path, text)| (path.as_str(), code_of(text))).collect()
}

fn uses_of<'a>(codes: &'a [(&'a str, String)]) -> Uses<'a> {
    let mut uses = Uses::new();
    for (path, _) in codes {
        uses.insert(module_of(path), BTreeSet::new());
    }

    for (path, code) in codes {
        let tokens = tokens(code);
        let production = without_reexports(&tokens[..production_length(path, &tokens)]);
        let module = module_of(path);
        let used = paths(&module, &production).into_iter().filter_map(|path| file_of(&path, &uses));
        let used = used.filter(|used| !module.starts_with(used)).collect();
        uses.insert(module, used);
    }
    uses
}

fn messages(uses: &Uses<'_>, what: &str) -> Vec<String> {
    // The set removes duplicates, since a cycle is found once from each of its modules.
    let found: BTreeSet<_> = uses.keys().filter_map(|module| cycle(module, uses)).collect();
    found.iter().map(|cycle| format!("these {what} use each other: {}", cycle.join(", "))).collect()
}

/// Removes `pub use ...;`, because a re-export is not a dependency.
fn without_reexports<'a>(tokens: &[&'a str]) -> Vec<&'a str> {
    let mut remaining = Vec::with_capacity(tokens.len());
    let mut at = 0;
    while at < tokens.len() {
        let visibility_length = if tokens.get(at + 1) == Some(&"(") {
            2 + tokens[at + 1..].iter().take_while(|token| **token != ")").count()
        } else {
            1
        };
        if tokens[at] == "pub" && tokens.get(at + visibility_length) == Some(&"use") {
            at += tokens[at..].iter().take_while(|token| **token != ";").count();
        }

        remaining.extend(tokens.get(at));
        at += 1;
    }
    remaining
}

/// Returns the module that defines an item, which is the longest known prefix of its path. The
/// crate root is never returned, because it only declares modules.
fn file_of<'a>(path: &[&'a str], uses: &Uses<'a>) -> Option<Vec<&'a str>> {
    let lengths = (1..=path.len()).rev();
    lengths.map(|length| path[..length].to_vec()).find(|module| uses.contains_key(module))
}

/// Returns the modules on the shortest cycle through `module`, sorted by name.
fn cycle(module: &Vec<&str>, uses: &Uses<'_>) -> Option<Vec<String>> {
    let mut came_from = BTreeMap::new();
    let mut queue = VecDeque::from([module]);

    while let Some(at) = queue.pop_front() {
        for used in &uses[at] {
            if used == module {
                let back = std::iter::successors(Some(at), |at| came_from.get(at).copied());
                let mut names: Vec<_> = back.map(|module| module.join("::")).collect();
                names.sort();
                return Some(names);
            }
            if !came_from.contains_key(used) {
                came_from.insert(used, at);
                queue.push_back(used);
            }
        }
    }
    None
}

#[test]
fn cycles_are_found_but_reexports_and_tests_are_ignored() {
    let found = |files: &[(&str, &str)]| {
        cycles(
            &files.iter().map(|(path, code)| ((*path).into(), (*code).into())).collect::<Vec<_>>(),
        )
    };

    let two = [("src/a/b.rs", "use super::c::X;"), ("src/a/c.rs", "fn f() { crate::a::b::g() }")];
    assert_eq!(found(&two), ["these files use each other: a::b, a::c"]);

    let three = [
        ("src/a.rs", "use crate::{x, b::{self, B}};"),
        ("src/b.rs", "use super::c as other;"),
        ("src/c.rs", "use crate::a::A;"),
    ];
    assert_eq!(found(&three), ["these files use each other: a, b, c"]);

    let reexports = [
        ("src/a/mod.rs", "mod b; mod c; fn f() { c::g() } pub(crate) use b::B; pub use c::C;"),
        ("src/a/b.rs", "use super::C; pub(in crate::a) struct B;"),
        (
            "src/a/c.rs",
            "use std::fs; use super::A; #[cfg(test)] mod tests { use super::super::b::B; }",
        ),
    ];
    assert_eq!(found(&reexports), Vec::<String>::new());
}

#[test]
fn directory_cycle_is_found_without_a_file_cycle() {
    let files = [
        ("src/a/b.rs", "use crate::c::d::D;"),
        ("src/a/e.rs", ""),
        ("src/c/d.rs", "use crate::a::e::E;"),
    ];
    let files = files.map(|(path, code)| (path.to_owned(), code.to_owned()));
    assert_eq!(cycles(&files), Vec::<String>::new());
    assert_eq!(directory_cycles(&files), ["these folders use each other: a, c"]);
}
