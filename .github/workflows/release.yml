# Tests, builds and publishes a tag such as v0.2.0. dist/build does the packaging, and runs on any machine.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
env:
  RUSTUP_TOOLCHAIN: 1.100.1
jobs:
  checks:
    uses: ./.github/workflows/ci.yml
    with:
      command: .ci/run --strict
  rustdoc:
    uses: ./.github/workflows/ci.yml
    with:
      command: .ci/run --strict doc benches
  release:
    needs: [checks, rustdoc]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      # PyPI knows this workflow as the project's trusted publisher.
      id-token: write
    steps:
      - uses: actions/checkout@v4
        with:
          # The API check compares with earlier releases.
          fetch-depth: 0
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Install the build tools
        run: |
          rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --target x86_64-unknown-linux-musl,aarch64-unknown-linux-musl,aarch64-unknown-linux-gnu
          python3 -m venv "$RUNNER_TEMP/zig" && "$RUNNER_TEMP/zig/bin/pip" install ziglang==0.17.1 cargo-zigbuild==0.24.1
          echo "$RUNNER_TEMP/zig/bin" >> "$GITHUB_PATH"
          python3 -m pip install PyYAML
          sudo apt-get update -qq
          sudo apt-get install --yes rpm binutils-aarch64-linux-gnu
      - name: Check that the tag is the version
        run: grep -qx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - run: dist/build --machine x86_64
      # It mounts file systems and creates network namespaces.
      - run: sudo "$(command -v python3)" dist/try
      # Only this build has musl and link-time optimization.
      - name: Run the SQL cases with the published binary
        run: STREAMKEEPER_BINARY=$PWD/target/dist/streamkeeper .ci/run --strict system tests/sql/test_{query_cases,expressions,random_queries}.py
      - run: dist/build --machine aarch64 archive wheel deb rpm image glibc
      - name: Publish
        env:
          GH_TOKEN: ${{ github.token }}
        run: find target/dist -maxdepth 1 -type f ! -name streamkeeper ! -name '.*' -exec gh release create "$GITHUB_REF_NAME" --generate-notes {} +
      - name: Collect the wheels
        run: mkdir wheels && cp target/dist/*.whl wheels/
      - uses: pypa/gh-action-pypi-publish@release/v1
        with:
          packages-dir: wheels
