//! Just enough Rust parsing for the rules: strips comments and literals, splits the remaining code
//! into tokens, and finds the paths in it.

/// Returns Rust code without comments and without the contents of literals.
pub(crate) fn code_of(text: &str) -> String {
    let mut code = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(c) = rest.chars().next() {
        let raw = rest.strip_prefix("br").or_else(|| rest.strip_prefix('r'));
        let raw = raw.map(|raw| (raw, raw.len() - raw.trim_start_matches('#').len()));
        let after_word = code.ends_with(|c: char| c.is_alphanumeric() || c == '_');

        let skipped = if rest.starts_with("//") {
            rest.find('\n').unwrap_or(rest.len())
        } else if rest.starts_with("/*") {
            block_comment_length(rest)
        } else if let Some((raw, hashes)) =
            raw.filter(|(raw, hashes)| !after_word && raw[*hashes..].starts_with('"'))
        {
            let open = rest.len() - raw.len() + hashes + 1;
            let end = format!("\"{}", "#".repeat(hashes));
            rest[open..].find(&end).map_or(rest.len(), |at| open + at + end.len())
        } else if c == '"' {
            1 + quoted_length(&rest[1..], '"')
        } else if c == '\'' && is_char_literal(rest) {
            1 + quoted_length(&rest[1..], '\'')
        } else {
            code.push(c);
            rest = &rest[c.len_utf8()..];
            continue;
        };

        code.push(' ');
        rest = &rest[skipped..];
    }
    code
}

/// Returns the length of the text up to and including the closing quote.
fn quoted_length(text: &str, quote: char) -> usize {
    let mut escaped = false;
    for (at, c) in text.char_indices() {
        match c {
            _ if escaped => escaped = false,
            '\\' => escaped = true,
            c if c == quote => return at + c.len_utf8(),
            _ => {}
        }
    }
    text.len()
}

/// Whether a quote starts a character literal rather than a lifetime.
fn is_char_literal(text: &str) -> bool {
    let mut chars = text.chars().skip(1);
    chars.next() == Some('\\') || chars.next() == Some('\'')
}

fn block_comment_length(text: &str) -> usize {
    let mut depth = 0usize;
    let mut at = 0;
    while at < text.len() {
        if text[at..].starts_with("/*") {
            depth += 1;
            at += 2;
        } else if text[at..].starts_with("*/") {
            depth -= 1;
            at += 2;
            if depth == 0 {
                return at;
            }
        } else {
            at += text[at..].chars().next().map_or(1, char::len_utf8);
        }
    }
    at
}

/// Splits code into words and single characters. `::` is one token.
pub(crate) fn tokens(code: &str) -> Vec<&str> {
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    let mut all = Vec::new();
    let mut rest = code.trim_start();
    while let Some(first) = rest.chars().next() {
        let length = match first {
            c if is_word(c) => rest.find(|c| !is_word(c)).unwrap_or(rest.len()),
            _ if rest.starts_with("::") => 2,
            c => c.len_utf8(),
        };
        all.push(&rest[..length]);
        rest = rest[length..].trim_start();
    }
    all
}

/// Returns a file's module path, relative to `src/`.
pub(crate) fn module_of(path: &str) -> Vec<&str> {
    let below = path.trim_start_matches("src/").trim_end_matches(".rs");
    let mut names: Vec<_> = below.split('/').collect();
    names.pop_if(|last| matches!(*last, "mod" | "lib" | "main"));
    names
}

/// Returns every path that a module mentions, relative to `src/`. Resolves `crate`, `self`, `super`
/// and groups such as `{a::b, c}`. Any other path could refer to a child module, so it is treated
/// as one: `std::fs` in `storage` becomes `storage::std::fs`.
pub(crate) fn paths<'a>(module: &[&'a str], tokens: &[&'a str]) -> Vec<Vec<&'a str>> {
    let is_in_crate = module.first().is_some_and(|name| crate::CRATES.contains(name));
    let mut all = Vec::new();
    let mut at = 0;

    while at + 1 < tokens.len() {
        // `pub(in a::b)` does not depend on `a::b`.
        let starts_path =
            tokens[at + 1] == "::" && !(at > 0 && matches!(tokens[at - 1], "::" | "in"));
        if !starts_path {
            at += 1;
            continue;
        }

        let mut start = module.to_vec();
        match tokens[at] {
            "crate" => start.truncate(usize::from(is_in_crate)),
            "self" => {}
            "super" => {
                start.pop();
                while tokens[at + 2..].starts_with(&["super", "::"]) {
                    start.pop();
                    at += 2;
                }
            }
            _ => start.push(tokens[at]),
        }
        at = collect_paths(start, tokens, at + 2, &mut all);
    }
    all
}

/// Collects the paths that start with `path` and continue at token `at`. Returns the index of the
/// next token.
fn collect_paths<'a>(
    mut path: Vec<&'a str>,
    tokens: &[&'a str],
    mut at: usize,
    all: &mut Vec<Vec<&'a str>>,
) -> usize {
    while let Some(token) = tokens.get(at) {
        at += 1;
        if *token == "{" {
            while tokens.get(at).is_some_and(|token| *token != "}") {
                at = collect_paths(path.clone(), tokens, at, all);
                at += usize::from(tokens.get(at) == Some(&","));
            }
            return at + 1;
        }

        path.push(token);
        if tokens.get(at) != Some(&"::") {
            break;
        }
        at += 1;
    }

    all.push(path);
    at
}

/// Returns the number of tokens before the tests: up to `#[cfg(test)] mod ... {`, or zero in a test
/// file.
pub(crate) fn production_length(path: &str, tokens: &[&str]) -> usize {
    if path
        .split('/')
        .any(|part| matches!(part, "tests" | "tests.rs" | "testing" | "testing.rs" | "scenarios"))
    {
        return 0;
    }

    let opening = ["#", "[", "cfg", "(", "test", ")", "]", "mod"];
    let opens = |at: &usize| {
        tokens[*at..].starts_with(&opening) && tokens.get(at + opening.len() + 1) == Some(&"{")
    };
    (0..tokens.len()).find(opens).unwrap_or(tokens.len())
}
