version: 2
updates:
  - package-ecosystem: cargo
    directories: [/, /crates/jobs]
    schedule: { interval: monthly }
    groups:
      compatible: { update-types: [minor, patch] }
  - package-ecosystem: pip
    directory: /tests/e2e
    schedule: { interval: monthly }
    groups:
      all: { patterns: ["*"] }
  - package-ecosystem: github-actions
    directory: /
    schedule: { interval: monthly }
