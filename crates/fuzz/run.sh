#!/usr/bin/env bash
# Builds the fuzzer and runs targets, one per core. Fails if any of them finds a bug.
#
#   crates/fuzz/run.sh SECONDS [TARGET...]    # by default, all targets
#
# Logs, failing inputs and the growing corpus are in target/fuzz. FUZZ_BINARY names a fuzzer that is already built.
set -euo pipefail
cd "$(dirname "$0")/../.."
export seconds=${1:?usage: run.sh SECONDS [TARGET...]} output=${FUZZ_OUTPUT:-target/fuzz}
shift
[ $# -gt 0 ] || set -- $(ls crates/fuzz/corpus)

if [ -z "${FUZZ_BINARY:-}" ]; then
    # The dev profile has overflow checks and debug assertions. Only the workspace's crates are instrumented.
    RUSTC_WORKSPACE_WRAPPER=$PWD/crates/fuzz/instrument.sh CARGO_PROFILE_DEV_OPT_LEVEL=${FUZZ_OPT_LEVEL:-1} \
        cargo build --locked -p streamkeeper-fuzz --features libfuzzer --bin fuzz --target-dir "$output/build"
    export FUZZ_BINARY=$output/build/debug/fuzz
fi

fuzz() {
    local log=$output/$1.log
    mkdir -p "$output/corpus/$1" "$output/failures/$1"
    # The limit also catches an allocation that is never touched.
    ulimit -v 3000000
    if FUZZ_TARGET=$1 "$FUZZ_BINARY" "$output/corpus/$1" "crates/fuzz/corpus/$1" -artifact_prefix="$output/failures/$1/" \
        -max_total_time="$seconds" -timeout="${FUZZ_TIMEOUT:-20}" -max_len=4096 -rss_limit_mb=1500 -print_final_stats=1 >"$log" 2>&1; then
        echo "$1: $(grep '^Done' "$log")"
    else
        echo "$1: FAILED; see $log"
        tail -n 40 "$log"
        return 1
    fi
}
export -f fuzz
printf '%s\n' "$@" | xargs -n 1 -P "$(nproc)" bash -c 'fuzz "$1"' -
