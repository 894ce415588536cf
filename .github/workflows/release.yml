# Makes a release from a tag such as v1.2.3: two programs and a Debian package for amd64 and arm64, with checksums, and
# an image for both at ghcr.io.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: write
  packages: write

env:
  IMAGE: ghcr.io/${{ github.repository }}

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  build:
    needs: ci
    strategy:
      matrix:
        include:
          - { arch: amd64, runner: ubuntu-24.04 }
          - { arch: arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    steps:
      - uses: actions/checkout@v4
      - name: The tag is the version of Cargo.toml
        run: grep -qxF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      # Builds in Debian 12, like the image, because a program runs only where the C library is the same or newer.
      - name: Build the programs and the Debian package
        run: |
          docker run --rm -v "$PWD:/src" -w /src "rust:$(sed -n 's/^channel = "\([0-9]*\.[0-9]*\).*/\1/p' rust-toolchain.toml)-bookworm" \
            sh -c 'deploy/package && strip -o aklight target/release/aklight &&
              cargo build --release --locked --manifest-path crates/jobs/Cargo.toml && cp crates/jobs/target/release/aklight-jobs .'
          mkdir dist
          tar -czf "dist/aklight-$GITHUB_REF_NAME-linux-${{ matrix.arch }}.tar.gz" aklight README.md LICENSE
          tar -czf "dist/aklight-jobs-$GITHUB_REF_NAME-linux-${{ matrix.arch }}.tar.gz" aklight-jobs LICENSE
          cp target/debian/aklight_*.deb dist/
      - name: Build the image
        run: |
          echo "${{ secrets.GITHUB_TOKEN }}" | docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin
          image=$(echo "$IMAGE" | tr '[:upper:]' '[:lower:]')
          docker build --tag "$image:$GITHUB_REF_NAME-${{ matrix.arch }}" .
          docker push "$image:$GITHUB_REF_NAME-${{ matrix.arch }}"
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.arch }}
          path: dist/*

  release:
    needs: build
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/download-artifact@v4
        with:
          path: dist
          merge-multiple: true
      - name: One image for both architectures
        run: |
          echo "${{ secrets.GITHUB_TOKEN }}" | docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin
          image=$(echo "$IMAGE" | tr '[:upper:]' '[:lower:]')
          docker buildx imagetools create --tag "$image:$GITHUB_REF_NAME" --tag "$image:latest" \
            "$image:$GITHUB_REF_NAME-amd64" "$image:$GITHUB_REF_NAME-arm64"
      - name: Publish with checksums
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          cd dist
          sha256sum -- * >SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --generate-notes -- *
