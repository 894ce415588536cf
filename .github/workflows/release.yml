# Makes a release from a tag such as v1.2.3, with deploy/release. That script takes the place of the files and of the
# images from GITHUB_REPOSITORY: the releases of this repository, and ghcr.io.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: write
  packages: write

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  build:
    needs: ci
    strategy:
      matrix:
        include:
          # Each server has the agents of both architectures, so one of them is cross-compiled.
          - architecture: amd64
            runner: ubuntu-24.04
            cross-target: aarch64-unknown-linux-gnu
            cross-packages: gcc-aarch64-linux-gnu libc6-dev-arm64-cross
          - architecture: arm64
            runner: ubuntu-24.04-arm
            cross-target: x86_64-unknown-linux-gnu
            cross-packages: gcc-x86-64-linux-gnu libc6-dev-amd64-cross
    runs-on: ${{ matrix.runner }}
    steps:
      - uses: actions/checkout@v4
      - name: Install the tools
        run: |
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends debhelper jq ${{ matrix.cross-packages }}
          rustup toolchain install
          rustup target add ${{ matrix.cross-target }}
      - uses: docker/login-action@v3
        with: { registry: ghcr.io, username: "${{ github.actor }}", password: "${{ github.token }}" }
      - run: deploy/release --output dist archives packages images
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.architecture }}
          path: dist/*

  release:
    needs: build
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          path: dist
          merge-multiple: true
      - uses: azure/setup-helm@v4
      - uses: docker/login-action@v3
        with: { registry: ghcr.io, username: "${{ github.actor }}", password: "${{ github.token }}" }
      - run: deploy/release --output dist deployments index
      # `releases/latest` must not lead to a tag such as v1.2.3-rc.1.
      - name: Publish
        env:
          GH_TOKEN: ${{ github.token }}
          IS_PRERELEASE: ${{ contains(github.ref_name, '-') }}
        run: gh release create "$GITHUB_REF_NAME" --generate-notes --prerelease="$IS_PRERELEASE" dist/*
