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
        step: [clippy-default, new-inputs, long-tests, seeds, plants, experiments, system, under-load]
    uses: ./.github/workflows/gate.yml
    with:
      step: ${{ matrix.step }}
      may-skip: kubernetes # It needs a test cluster.
