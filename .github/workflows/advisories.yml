# New advisories appear without a commit, and checking them needs the network, so this is not in the gate.
name: Advisories

on:
  schedule:
    - cron: "17 5 * * 1"
  pull_request:
    paths: [Cargo.lock]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-24.04
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      # Later versions may need a newer Rust. The check `lints` uses this version too.
      - run: cargo install --locked cargo-deny@0.19.0
      - run: cargo deny --locked check advisories
