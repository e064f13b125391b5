# Runs .ci/run on pushes and pull requests. The nightly and release workflows call it with their own commands.
name: ci
on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
    inputs:
      command:
        type: string
        required: true
      cache:
        description: Jobs with the same value share their compiled dependencies.
        type: string
        default: ci
permissions:
  contents: read
jobs:
  checks:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.command && 360 || 90 }}
    # The tests install Debian 12's ZooKeeper, PostgreSQL and MariaDB, and create network namespaces.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
      volumes:
        - /usr/local/lib/android:/unused/android
        - /usr/share/dotnet:/unused/dotnet
    steps:
      # A hosted runner guarantees only 14 GB, which the builds and the test servers exceed.
      - name: Free disk space
        if: runner.environment == 'github-hosted'
        run: rm -rf /unused/android/* /unused/dotnet/*
      - uses: actions/checkout@v4
        with:
          # The nightly run builds the previous release from the history.
          fetch-depth: 0
      - name: Install tools
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          rustup component add clippy rustfmt
          apt-get update -qq
          apt-get install -qq --yes --no-install-recommends procps
          curl -fsSL https://conda.anaconda.org/conda-forge/linux-64/micromamba-2.9.0-0.tar.bz2 | tar -xj -C /usr/local bin/micromamba
      # conda-forge has no Maven 3.10 yet. The build also works with 3.9.
      - name: Install Python, Java, Maven and Node.js
        run: |
          micromamba create -y -q -p /opt/tools -c conda-forge "python=$(cat .python-version)" openjdk=25 maven nodejs=26
          echo /opt/tools/bin >>"$GITHUB_PATH"
      - uses: Swatinem/rust-cache@v2
        with:
          shared-key: ${{ inputs.cache || 'ci' }}
          save-if: ${{ github.ref == 'refs/heads/main' && (!inputs.command || inputs.cache != 'ci') }}
      - name: Run the checks
        env:
          # Outside `target`, which the cache prunes.
          FOREIGN_DIR: /opt/foreign
          COMMAND: ${{ inputs.command || '.ci/run' }}
        run: $COMMAND
      - name: Upload logs
        if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: logs-${{ job.check_run_id }}
          path: |
            target/ci/*.log
            target/ci/*.tsv
            target/fuzz/*.log
            target/fuzz/failures
            /tmp/streamkeeper-test-*/**/*.log
