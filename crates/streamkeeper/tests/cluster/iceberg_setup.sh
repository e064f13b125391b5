#!/bin/sh
# Installs what iceberg_tables.py needs: into $FOREIGN_DIR (default target/foreign) Iceberg's Java library with its REST server, whose jars Maven
# has, and in venv/ PyIceberg, DuckDB with its extensions, and moto. Running it again does nothing.
set -eu
here=$(cd "$(dirname "$0")" && pwd)
dir=${FOREIGN_DIR:-$here/../../../../target/foreign}
mkdir -p "$dir/iceberg"
. "$here/../../../keeper/tests/foreign/install.sh"

if [ ! -e "$dir/iceberg/complete-1.10.1" ]; then
    cat >"$dir/iceberg/pom.xml" <<'END'
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>streamkeeper</groupId>
  <artifactId>iceberg</artifactId>
  <version>1</version>
  <dependencies>
    <dependency><groupId>org.apache.iceberg</groupId><artifactId>iceberg-core</artifactId><version>1.10.1</version></dependency>
    <dependency><groupId>org.apache.iceberg</groupId><artifactId>iceberg-core</artifactId><version>1.10.1</version><classifier>tests</classifier></dependency>
    <dependency><groupId>org.apache.iceberg</groupId><artifactId>iceberg-data</artifactId><version>1.10.1</version></dependency>
    <dependency><groupId>org.apache.iceberg</groupId><artifactId>iceberg-parquet</artifactId><version>1.10.1</version></dependency>
    <dependency><groupId>org.apache.parquet</groupId><artifactId>parquet-avro</artifactId><version>1.16.0</version></dependency>
    <dependency><groupId>org.apache.hadoop</groupId><artifactId>hadoop-client-api</artifactId><version>3.4.1</version></dependency>
    <dependency><groupId>org.apache.hadoop</groupId><artifactId>hadoop-client-runtime</artifactId><version>3.4.1</version></dependency>
    <dependency><groupId>org.eclipse.jetty</groupId><artifactId>jetty-servlet</artifactId><version>11.0.26</version></dependency>
  </dependencies>
</project>
END
    again mvn -q -B -f "$dir/iceberg/pom.xml" dependency:copy-dependencies -DoutputDirectory="$dir/iceberg/lib"
    touch "$dir/iceberg/complete-1.10.1"
fi
[ -x "$dir/venv/bin/pip" ] || python3 -m venv "$dir/venv"
again "$dir/venv/bin/pip" install -q --no-compile --timeout 60 pyiceberg==0.12.0 pyiceberg-core pyarrow==26.0.1 'moto[server]==5.2.7' boto3 \
    duckdb==1.5.5 duckdb-extension-iceberg==1.5.5 duckdb-extension-avro==1.5.5 duckdb-extension-httpfs==1.5.5
