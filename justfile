# The project's commands. `just` lists them; each is also plain to run without just.

_list:
    @just --list --unsorted

# A cluster of three nodes on this machine; Ctrl-C stops it
dev *args:
    cargo run --locked -- dev {{args}}

# Build (debug)
build:
    cargo build --locked

# The tests
test *args:
    cargo test --locked {{args}}

# Simulated clusters: a range of seeds e.g. 0..100000; goes on from where it was stopped
seeds *args:
    tests/sim/run-seeds {{args}}

# Bugs planted on purpose: each must be found by the simulator
plants *args:
    tests/sim/run-plants {{args}}

# Lints, warnings denied
lint:
    cargo clippy --all-targets --locked -- -D warnings

# Format the code
fmt:
    cargo fmt

# Is the code formatted?
fmt-check:
    cargo fmt --check

# The gate that each change must pass, or some of its steps; `just ci --all` before a release
ci *args:
    bash .ci/run {{args}}

# A check of the built program, such as `just system faults`; without a name, the list
system *args:
    tests/system/run {{args}}

# A benchmark of whole clusters, such as `just bench vs-etcd`; without a name, the list
bench *args:
    benches/run {{args}}

# Packages, such as `just package wheel npm`; without a name, the Debian package and the archive
package *args:
    packaging/build {{args}}
