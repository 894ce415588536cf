# Runs the steps of .ci/run --full, and looks for security advisories, which appear without a change to the code.
name: nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  default:
    uses: ./.github/workflows/ci.yml

  full:
    uses: ./.github/workflows/ci.yml
    with:
      steps: '["standalone", "long-test", "long-simulation", "images long-e2e"]'

  advisories:
    strategy:
      matrix:
        manifest: [Cargo.toml, crates/jobs/Cargo.toml]
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          manifest-path: ${{ matrix.manifest }}
          command: check advisories
