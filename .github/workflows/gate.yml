name: Gate

on:
  pull_request:
  push:
    branches: [main]
  workflow_call:
    inputs:
      step:
        description: A step of .ci/run, in place of the gate
        type: string
        required: true
      cases:
        description: The value of CASES
        type: string
      may-skip:
        description: The value of A3_MAY_SKIP
        type: string

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    # The checks install Debian's packages, and create namespaces and containers.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init --volume /var/lib/docker
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # The previous release is built from its commit.
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
      - name: Prepare the container
        run: |
          rustup component add clippy rustfmt
          rustup target add x86_64-unknown-linux-musl
          git config --global --add safe.directory '*'
      # The file in the key names the commit of the previous release.
      - if: inputs.step == 'releases' || inputs.step == 'system'
        uses: actions/cache@v5
        with:
          path: target/releases
          key: releases-${{ hashFiles('tests/system/shared/release.py') }}
      - run: .ci/run ${STEP:+"$STEP"}
        env:
          STEP: ${{ inputs.step }}
          CASES: ${{ inputs.cases }}
          A3_MAY_SKIP: ${{ inputs.may-skip }}
          # The check `compose` starts its own engine: that of the runner sees neither our files nor our ports.
          DOCKER_HOST: unix:///run/checks-docker.sock
