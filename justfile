# Project commands. Run `just` to list them. Each one also works without just.

_list:
    @just --list --unsorted

# Start a local three-node cluster (Ctrl-C stops it)
dev *args:
    cargo run --locked -- dev {{args}}

# Build a debug binary
build:
    cargo build --locked

# Run the tests
test *args:
    cargo test --locked {{args}}

# Simulate a range of seeds such as 0..100000, resuming an interrupted run
seeds *args:
    tests/sim/run-seeds {{args}}

# Check that the simulator finds every planted bug
plants *args:
    tests/sim/run-plants {{args}}

# Run Clippy, treating warnings as errors
lint:
    cargo clippy --all-targets --locked -- -D warnings

# Format the code
fmt:
    cargo fmt

# Check the formatting
fmt-check:
    cargo fmt --check

# Run the CI gate or some of its steps; use `just ci --all` before a release
ci *args:
    bash .ci/run {{args}}

# Run a system check such as `just system faults`, or list them all
system *args:
    tests/system/run {{args}}

# Run a cluster benchmark such as `just bench vs-etcd`, or list them all
bench *args:
    benches/run {{args}}

# Build packages, as in `just package wheel npm` (default: the Debian package and the archive)
package *args:
    packaging/build {{args}}
