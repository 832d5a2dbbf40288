//! Checks that `docs/settings.md` matches the settings table. To regenerate the file, run
//! `A3_WRITE_DOCS=1 cargo test --lib config::doc`.

use std::fmt::Write as _;
use std::fs;

use super::table::{Setting, TABLE};

const PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/settings.md");

const HEAD: &str = "# Settings

Settings come from three sources, in order of precedence:

1. Flags to `a3 serve`, `a3 join`, `a3 replace` or `a3 restore`, such as `--http-port`.
2. Environment variables, such as `HTTP_PORT`. An empty variable counts as unset.
3. Keys in the TOML file passed to `--config`, such as `http_port`.

The file has no sections. For example:

```toml
node_num = 1
seeds = [\"10.0.0.2:50052\", \"10.0.0.3:50053\"]
request_timeout = \"2s\"
```

`a3 config` prints every setting with its value and origin. It does not start a node.

A node validates its settings at startup. If it finds unknown keys in the file, invalid values or
conflicting settings, it reports every problem and exits with code 78.

This page is generated from `src/config/table.rs`.

| name | default | values | meaning |
|---|---|---|---|
";

const TAIL: &str = "
[Client commands](commands.md) such as `a3 get` only need the address of a node, which you set with
`--host` or `A3_HOST` (default: `http://127.0.0.1:8001`). In a [secured cluster](security.md), they
also need either `CLUSTER_CA`, or `A3_TOKEN` and `A3_CA_FILE`.
";

fn page() -> String {
    let mut page = HEAD.to_owned();
    for setting in TABLE {
        let Setting { name, meaning, .. } = setting;
        let default = setting.default_text();
        let values = setting.kind.describe_values();
        writeln!(page, "| `{name}` | {default} | {values} | {meaning} |").unwrap();
    }
    page + TAIL
}

#[test]
fn settings_page_matches_the_table() {
    let page = page();
    if std::env::var_os("A3_WRITE_DOCS").is_some() {
        fs::write(PATH, &page).unwrap();
    }

    let is_current = fs::read_to_string(PATH).unwrap_or_default() == page;
    assert!(is_current, "run `A3_WRITE_DOCS=1 cargo test --lib config::doc`");
}
