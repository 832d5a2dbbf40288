# Builds all packages of a release, and tries each on its own kind of machine. It publishes nothing: see CONTRIBUTING.md.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  packages:
    strategy:
      fail-fast: false
      matrix:
        include:
          - { target: any, runner: ubuntu-24.04, kinds: wheel npm }
          - { target: x86_64-unknown-linux-gnu, runner: ubuntu-24.04, kinds: wheel npm }
          - { target: x86_64-unknown-linux-musl, runner: ubuntu-24.04, kinds: archive }
          - { target: aarch64-unknown-linux-gnu, runner: ubuntu-24.04-arm, kinds: wheel npm }
          - { target: aarch64-unknown-linux-musl, runner: ubuntu-24.04-arm, kinds: archive }
          - { target: aarch64-apple-darwin, runner: macos-15, kinds: wheel npm archive }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    env:
      TARGET: ${{ matrix.target }}
      OUT: ${{ github.workspace }}/target/package/${{ matrix.target }}
      RUSTUP_TOOLCHAIN: "1.95"
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.11"
      - uses: actions/setup-node@v7
        with:
          node-version: 22
      - name: Compare the version with the tag
        if: github.ref_type == 'tag'
        run: packaging/set-version --check "${GITHUB_REF_NAME#v}"
      - name: Install Rust
        if: matrix.target != 'any'
        run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --target "$TARGET" --component llvm-tools
      - name: Build with profile-guided optimization
        if: endsWith(matrix.target, '-linux-gnu')
        run: |
          program=$(packaging/optimize)
          echo "A3_BINARY=$program" >> "$GITHUB_ENV"
      - run: packaging/build ${{ matrix.kinds }} --target "$TARGET"
      - name: Try the wheel and the npm packages
        if: matrix.target != 'any' && contains(matrix.kinds, 'wheel')
        working-directory: ${{ runner.temp }}
        run: |
          unset A3_BINARY # The packages must find their own program.
          python -m venv venv
          venv/bin/pip install "$OUT"/*.whl
          venv/bin/a3-store dev -- venv/bin/a3 smoke
          npm install --prefix . "$OUT"/*.tgz
          npx --no -- a3-store dev -- a3 smoke
          # This client knows only one platform. That of the target `any` is the one to publish.
          rm "$OUT"/a3-store-[0-9]*.tgz
      - name: Try the archive
        if: contains(matrix.kinds, 'archive')
        working-directory: ${{ runner.temp }}
        run: |
          tar -xzf "$OUT"/*.tar.gz --strip-components=1
          bin/a3 dev -- bin/a3 smoke
      - uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.target }}
          path: ${{ env.OUT }}
          if-no-files-found: error
