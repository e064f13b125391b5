#!/bin/sh
# Installs the clients that served_gateway.py uses into $FOREIGN_DIR (default target/foreign): Flink with its SQL client, as flink_setup.sh does; its
# JDBC driver from Maven; and dbt with its adapter for Flink from PyPI. Running it again does nothing.
set -eu
here=$(cd "$(dirname "$0")" && pwd)
mkdir -p "${FOREIGN_DIR:=$here/../../../../target/foreign}"
dir=$(cd "$FOREIGN_DIR" && pwd)
. "$here/../../../keeper/tests/foreign/install.sh"

"$here/flink_setup.sh"
for artifact in org.apache.flink:flink-sql-jdbc-driver-bundle:2.3.0 org.slf4j:slf4j-api:1.7.36; do
    [ -e "$dir/flink/jdbc/$(echo "${artifact#*:}" | tr : -).jar" ] ||
        again mvn -q -B dependency:copy -Dartifact="$artifact" -DoutputDirectory="$dir/flink/jdbc"
done

# The adapter does not start with Python 3.11 or later.
[ ! -e "$dir/dbt-venv/complete-1.3.11" ] || exit 0
for python in python3.10 python3.9 "$HOME"/.pyenv/versions/3.10.*/bin/python; do
    if "$python" -m venv --clear "$dir/dbt-venv" 2>/dev/null; then
        again "$dir/dbt-venv/bin/pip" install -q --disable-pip-version-check --timeout 60 wheel
        again "$dir/dbt-venv/bin/pip" install -q --disable-pip-version-check --timeout 60 --no-compile dbt-flink-adapter==1.3.11
        touch "$dir/dbt-venv/complete-1.3.11"
        exit 0
    fi
done
echo "dbt-flink-adapter needs Python 3.9 or 3.10, and neither is here" >&2
