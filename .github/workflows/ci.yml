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
        step: ${{ fromJSON(inputs.steps || '["style", "test", "e2e", "lint", "simulation", "jobs", "instructions"]') }}
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.step }}
          workspaces: |
            .
            crates/jobs
      # The tests mount file systems and create network namespaces.
      - run: sudo --preserve-env env "PATH=$PATH" .ci/run ${{ matrix.step }}
      - name: Let the cache read the build
        run: sudo chown --recursive "$USER" . ~/.cargo
