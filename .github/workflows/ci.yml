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
      image: rust:1.95-bookworm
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
          apt-get install -qq --yes --no-install-recommends python3-venv nodejs npm procps
          curl -fsSL https://conda.anaconda.org/conda-forge/linux-64/micromamba-2.9.0-0.tar.bz2 | tar -xj -C /usr/local bin/micromamba
      # The dbt adapter needs Python 3.10. Only that name goes on the PATH.
      - name: Install Python 3.10
        run: |
          micromamba create -y -q -p /opt/python3.10 -c conda-forge python=3.10
          ln -s /opt/python3.10/bin/python3.10 /usr/local/bin/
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
