# Long rounds of all tests, rustdoc, ten minutes of each fuzz target, and new security advisories.
name: nightly
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  rust:
    uses: ./.github/workflows/ci.yml
    with:
      command: .ci/nightly rust --strict
      cache: nightly
  # In parts, so that each fits into a hosted runner's six hours, with its two release builds.
  system:
    strategy:
      fail-fast: false
      matrix:
        part:
          - tests/cluster
          - tests/connectors
          - tests/sql
          - --ignore=tests/cluster --ignore=tests/connectors --ignore=tests/sql
    uses: ./.github/workflows/ci.yml
    with:
      command: .ci/nightly system --strict ${{ matrix.part }}
      cache: nightly
  fuzz:
    uses: ./.github/workflows/ci.yml
    with:
      command: crates/fuzz/run.sh 600
  advisories:
    uses: ./.github/workflows/ci.yml
    with:
      command: .ci/run --strict advisories
