#!/usr/bin/env bash
# Changes a running job's threshold, kills the leading JobManager, and checks the job's rows.
# It uses the binary in $STREAMKEEPER, or builds one. All processes listen on free ports of 127.0.0.1.
set -euo pipefail
example=$(cd "$(dirname "$0")" && pwd)
if [ -z "${STREAMKEEPER:-}" ]; then
    cargo build --manifest-path "$example/../../Cargo.toml" --bin streamkeeper
    STREAMKEEPER=${CARGO_TARGET_DIR:-$example/../../target}/debug/streamkeeper
fi
streamkeeper=$(realpath "$(command -v "$STREAMKEEPER")")

directory=$(mktemp -d)
cd "$directory"
export STREAMKEEPER_CONF=$directory/streamkeeper.yaml
processes=()
finish() {
    local code=$?
    kill -9 "${processes[@]}" 2> /dev/null || true
    if [ "$code" = 0 ]; then rm -rf "$directory"; else echo "Failed. The logs are in $directory." >&2; fi
}
trap finish EXIT

# start NAME COMMAND...: runs a streamkeeper command in the background, with its output in NAME.log.
start() {
    "$streamkeeper" "${@:2}" > "$1.log" 2>&1 &
    processes+=($!)
    disown
}

# retry COMMAND...: repeats a command until it succeeds, for at most two minutes.
retry() {
    local deadline=$((SECONDS + 120))
    until "$@" > /dev/null 2>&1; do
        [ "$SECONDS" -lt "$deadline" ] || { echo "Timed out: $*" >&2; return 1; }
        sleep 0.5
    done
}

committed_rows() { find checked -type f -name 'part-*' -exec cat {} +; }
has_rows_with() { committed_rows | awk -F, -v threshold="$1" '$3 == threshold { found = 1 } END { exit !found }'; }
has_event() { "$streamkeeper" events | grep "$1"; }
set_threshold() {
    "$streamkeeper" config set rules "threshold=$1" > /dev/null
    retry has_rows_with "$1"
    echo "The job has committed rows with the threshold $1."
}

echo "Starting a keeper, two JobManagers and a TaskManager."
touch streamkeeper.yaml
start keeper keeper --data-dir zookeeper --listen 127.0.0.1 --client-port 0
retry grep '127\.0\.0\.1:[1-9]' keeper.log
quorum=$(grep -o '127\.0\.0\.1:[1-9][0-9]*' keeper.log | sed -n 1p)
cat > streamkeeper.yaml <<END
high-availability.zookeeper.quorum: $quorum
execution.checkpointing.dir: checkpoints
execution.checkpointing.interval: 500 ms
jobmanager.rpc.port: 0
rest.port: 0
END
start leader jobmanager
leader=$!
retry "$streamkeeper" list
start standby jobmanager
start taskmanager taskmanager

"$streamkeeper" config set rules threshold=900 > /dev/null
"$streamkeeper" run -f "$example/flag.sql" --detached
retry has_rows_with 900
echo "The job has committed rows with the threshold 900."
set_threshold 500

echo "Killing the leader."
kill -9 "$leader"
retry has_event job-taken-over
set_threshold 100

if has_event job-restarting; then exit 1; fi
echo "The standby has become the leader, and no task was restarted."

# Rows are id,amount,threshold,flagged. The threshold only ever falls.
committed_rows | sort -n | awk -F, '
    $1 != NR || $4 != ($2 > $3 ? "true" : "false") || (NR > 1 && $3 > threshold) { print "Wrong row: " $0; wrong = 1; exit }
    { threshold = $3 }
    END { if (wrong) exit 1; print "Each of " NR " payments was checked exactly once, against the threshold of its time." }'
