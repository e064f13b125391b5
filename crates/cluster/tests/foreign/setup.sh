#!/bin/sh
# Installs what the tours of the REST API need into $FOREIGN_DIR (default target/foreign), from PyPI:
#   flink/       Flink's distribution as PyPI has it: the `flink` script, its configuration, and the jars. Nothing of it is built.
#   rest-venv/   flink-job-manager-api and schemathesis
# Arguments select parts: flink, clients, chromium (default: all).
# Running it again does nothing. Java and Chromium are Debian's: as root they are installed, otherwise they have to be there.
set -eu
here=$(cd "$(dirname "$0")" && pwd)
dir=${FOREIGN_DIR:-$here/../../../../target/foreign}
mkdir -p "$dir"
. "$here/../../../keeper/tests/foreign/install.sh"

parts=" ${*:-flink clients chromium} "
wants() { [ "${parts#* "$1" }" != "$parts" ]; }

missing=
if wants flink && [ -z "${JAVA_HOME:-}" ] && ! command -v java >/dev/null; then
    missing="$missing openjdk-17-jre-headless"
fi
python3 -c 'import ensurepip, venv' 2>/dev/null || missing="$missing python3-venv"
if wants chromium && ! { command -v chromium && command -v chromedriver; } >/dev/null; then
    missing="$missing chromium chromium-driver"
fi
if [ -n "$missing" ]; then
    if [ "$(id -u)" != 0 ] || ! command -v apt-get >/dev/null; then
        echo "Flink's command line needs Java 11 or 17, the clients Python's venv, the page Chromium: install$missing, or what is called so here" >&2
        exit 1
    fi
    # shellcheck disable=SC2086
    again fetch_packages $missing
fi

if wants clients && [ ! -e "$dir/rest-venv/complete-1" ]; then
    python3 -m venv --clear "$dir/rest-venv"
    again "$dir/rest-venv/bin/pip" install -q --timeout 60 --no-compile flink-job-manager-api==1.0.2 schemathesis==4.32.5
    touch "$dir/rest-venv/complete-1"
fi

# The wheel of one Python serves any, since only its scripts are needed; 330 MB of jars need no second copy in pip's cache.
if wants flink && [ ! -e "$dir/flink/complete-2.3.0" ]; then
    rm -rf "$dir/flink"
    [ -x "$dir/venv/bin/pip" ] || python3 -m venv "$dir/venv"
    again "$dir/venv/bin/pip" install -q --timeout 60 --no-cache-dir --no-compile --no-deps --only-binary :all: --python-version 3.11 \
        --platform manylinux2014_x86_64 --target "$dir/flink" apache-flink==2.3.0 apache-flink-libraries==2.3.0
    test -x "$dir/flink/pyflink/bin/flink"
    test -e "$dir/flink/pyflink/lib/flink-dist-2.3.0.jar"
    touch "$dir/flink/complete-2.3.0"
fi
