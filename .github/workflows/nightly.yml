# Long rounds of all system tests, and a check for new security advisories.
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
  advisories:
    uses: ./.github/workflows/ci.yml
    with:
      command: .ci/run --strict advisories
