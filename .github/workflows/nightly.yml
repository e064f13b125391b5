# Long rounds of all tests, rustdoc, ten minutes of each fuzz target, the API check, and new security advisories.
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
      command: .ci/nightly rust
  system:
    uses: ./.github/workflows/ci.yml
    with:
      command: .ci/nightly system
  api:
    uses: ./.github/workflows/ci.yml
    with:
      command: dist/check_api.py
  fuzz:
    uses: ./.github/workflows/ci.yml
    with:
      command: crates/fuzz/run.sh 600
  advisories:
    uses: ./.github/workflows/ci.yml
    with:
      command: .ci/run --strict advisories
