#!/bin/sh
# Creates the tests' Python environment in $FOREIGN_DIR/venv (default: target/foreign). It needs the Python of .python-version.
# The tests install their servers themselves (harness/install.py).
set -eu
here=$(cd "$(dirname "$0")" && pwd)
venv=${FOREIGN_DIR:-$here/../target/foreign}/venv

cmp -s "$here/requirements.txt" "$venv/requirements.txt" && exit
[ -x "$venv/bin/pip" ] || python3 -m venv "$venv"
# Without this marker, the keeper's setup.sh would recreate the environment under a running pytest.
touch "$venv/complete"

pip_install() { "$venv/bin/pip" install -q --disable-pip-version-check --no-compile --timeout 60 "$@"; }
if pip_install -r "$here/requirements.txt"; then
    cp "$here/requirements.txt" "$venv/requirements.txt"
else
    # One unavailable package must skip only the tests that import it.
    grep -v '^#' "$here/requirements.txt" | while read -r package; do
        pip_install "$package" || echo "cannot install $package" >&2
    done
fi
