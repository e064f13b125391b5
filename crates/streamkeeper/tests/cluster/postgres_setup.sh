#!/bin/sh
# Installs the clients that served_postgres.py uses into $FOREIGN_DIR (default target/foreign): psycopg, asyncpg and SQLAlchemy from PyPI, pgjdbc from
# Maven, node-postgres from npm, and as root Debian's psql. One that cannot be had does not keep the others away. Running it again does nothing.
set -u
here=$(cd "$(dirname "$0")" && pwd)
mkdir -p "${FOREIGN_DIR:=$here/../../../../target/foreign}/postgres"
dir=$(cd "$FOREIGN_DIR" && pwd)
. "$here/../../../keeper/tests/foreign/install.sh"

[ -e "$dir/venv/bin/pip" ] || python3 -m venv "$dir/venv"
again "$dir/venv/bin/pip" install -q --disable-pip-version-check --timeout 60 'psycopg[binary]==3.3.11' asyncpg==0.32.0 SQLAlchemy==2.1.10
if [ ! -e "$dir/postgres/postgresql-42.7.15.jar" ] && command -v mvn >/dev/null; then
    again mvn -q -B dependency:copy -Dartifact=org.postgresql:postgresql:42.7.15 -DoutputDirectory="$dir/postgres"
fi
if [ ! -e "$dir/postgres/node_modules/pg" ] && command -v npm >/dev/null; then
    again npm install --silent --prefix "$dir/postgres" pg@8.23.1
fi
command -v psql >/dev/null || [ "$(id -u)" != 0 ] || fetch_packages postgresql-client
