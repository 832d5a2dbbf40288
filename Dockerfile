# An a3.store node. The first stage builds the binary, and the second contains only the result.
#   docker build -t a3-store .
#   docker run -p 127.0.0.1:8001:8001 -e HTTP_OPEN=true -v a3:/var/lib/a3 a3-store
# By default the node forms a cluster of one. REST listens on all of the container's addresses, which
# needs HTTP_OPEN or a CA, and the mesh only on loopback. See compose.yaml for a three-node cluster.

FROM rust:1-bookworm AS build
WORKDIR /src
ENV CARGO_TERM_COLOR=never
# Build the dependencies in a separate layer, so that they stay cached when the source changes.
COPY .cargo .cargo
COPY Cargo.toml Cargo.lock ./
COPY src/types/Cargo.toml src/types/
COPY src/protocol/Cargo.toml src/protocol/
COPY src/ports/Cargo.toml src/ports/
COPY src/node/Cargo.toml src/node/
COPY src/storage/Cargo.toml src/storage/
COPY src/timeline/Cargo.toml src/timeline/
COPY tests/sim/Cargo.toml tests/sim/
RUN mkdir benches && touch benches/storage.rs benches/stores.rs tests/sim/main.rs \
    && for test in api architecture cli cluster learn register; do touch tests/$test.rs; done \
    && for crate in src src/*/; do touch $crate/lib.rs; done \
    && echo 'fn main() {}' | tee build.rs > src/main.rs && cargo build --release --locked && rm -r src
RUN cargo install --debug --locked cargo-bundle-licenses --version 5.0.0
COPY build.rs ./
COPY console console
COPY docs docs
COPY proto proto
COPY src src
RUN find build.rs src -name '*.rs' -exec touch {} + && cargo build --release --locked
RUN cargo bundle-licenses --format yaml --output THIRD-PARTY-LICENSES.yml

FROM debian:bookworm-slim
RUN useradd --system --uid 10001 --user-group --home-dir /var/lib/a3 --no-create-home a3 \
    && install --directory --owner a3 --group a3 /var/lib/a3
COPY --from=build /src/target/release/a3 /usr/local/bin/a3
COPY --from=build /src/THIRD-PARTY-LICENSES.yml /usr/share/doc/a3/
USER a3
ENV DATA_DIR=/var/lib/a3
VOLUME /var/lib/a3
# Node N listens on 8000+N (REST) and 50050+N (mesh).
EXPOSE 8001 50051
# `a3 health` reports a failure after 3 s. Connecting to 0.0.0.0 reaches loopback.
HEALTHCHECK --interval=5s --timeout=10s --start-period=60s --retries=3 \
    CMD host=${HTTP_BIND_ADDR:-${BIND_ADDR:-0.0.0.0}}; case $host in *:*) host="[$host]" ;; esac; \
    case $NODE_NUM in '' | *[!0-9]*) node=1 ;; *) node=$NODE_NUM ;; esac; \
    a3 health --ready --host "http://$host:${HTTP_PORT:-$((8000 + node))}"
# Published ports cannot reach loopback, so REST defaults to BIND_ADDR or else 0.0.0.0. This applies
# only to a plain `serve`, because flags or a settings file may specify their own address.
ENTRYPOINT ["/bin/sh", "-c", "[ \"$*\" != serve ] || export HTTP_BIND_ADDR=${HTTP_BIND_ADDR:-${BIND_ADDR:-0.0.0.0}}; exec a3 \"$@\"", "a3"]
CMD ["serve"]
