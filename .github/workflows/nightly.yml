# Long rounds of all system tests, ten minutes of each fuzz target, and a check for new security advisories.
name: nightly
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  long-rounds:
    uses: ./.github/workflows/ci.yml
    with:
      command: .ci/nightly
  fuzz:
    uses: ./.github/workflows/ci.yml
    with:
      command: crates/fuzz/run.sh 600
  advisories:
    uses: ./.github/workflows/ci.yml
    with:
      command: .ci/run --strict advisories
