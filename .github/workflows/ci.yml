# Runs the steps of .ci/run as parallel jobs.
name: ci

on:
  pull_request:
  push:
    branches: [main]
  workflow_call:
    inputs:
      steps:
        description: The steps of .ci/run, as a JSON array
        type: string

permissions:
  contents: read

jobs:
  step:
    strategy:
      fail-fast: false
      matrix:
        step: ${{ fromJSON(inputs.steps || '["style", "test", "e2e", "lint", "simulation", "jobs"]') }}
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the upgrade tests build earlier commits
      - uses: mamba-org/setup-micromamba@v2
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.step }}
          workspaces: |
            .
            crates/jobs
      - run: .ci/run ${{ matrix.step }}
