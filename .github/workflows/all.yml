# The steps that `.ci/run --all` adds to the gate. Together they could outlast the six hours of one job.
name: All checks

on:
  schedule:
    - cron: "17 3 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  step:
    strategy:
      fail-fast: false
      matrix:
        step: [clippy-default, new-inputs, newest-runtimes, long-tests, seeds, plants, experiments, under-load]
    uses: ./.github/workflows/gate.yml
    with:
      step: ${{ matrix.step }}

  # Builds the previous release, unless it is cached.
  releases:
    uses: ./.github/workflows/gate.yml
    with:
      step: releases

  system:
    needs: releases
    strategy:
      fail-fast: false
      matrix:
        cases: [not alone and not builds, alone, builds]
    uses: ./.github/workflows/gate.yml
    with:
      step: system
      cases: ${{ matrix.cases }}
      may-skip: kubernetes # It needs a test cluster.
