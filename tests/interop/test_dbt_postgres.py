"""dbt-postgres builds the same project on the PostgreSQL port and on PostgreSQL, with the same results."""

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.clusters.postgres_cluster import PostgresCluster
from harness.clusters.secured_cluster import PASSWORD
from harness.paths import FOREIGN
from harness.peers.postgres_drivers import connect
from harness.servers.postgres import Postgres

pytest.importorskip("psycopg")
pytestmark = [pytest.mark.nightly, pytest.mark.needs("dbt-postgres", "postgres")]

RIDES = "id,zone,fare,day,paid,started\n1,1,12.5,2024-01-01,true,2024-01-01 08:00:00\n2,2,4,2024-01-01,false,2024-01-01 09:00:00\n"
LATER_RIDES = RIDES.replace("4,2024-01-01,false,2024-01-01 09", "6,2024-01-01,true,2024-01-01 10") + "3,1,,2024-01-02,true,2024-01-02 07:00:00\n"


def model(query: str, **config: object) -> str:
    return "{{ config(" + ", ".join(f"{key}={value!r}" for key, value in config.items()) + ") }}\n" + query


def columns(name: str, /, **tests: list[object]) -> dict[str, object]:
    listed = [{"name": column, "description": f"It's the {column}.", "data_tests": checks} for column, checks in tests.items()]
    return {"name": name, "description": f"All {name}.", "columns": listed}


DEFAULT_PROJECT = {
    "dbt_project.yml": json.dumps({"name": "taxi", "version": "1.0.0", "profile": "taxi"}),
    "seeds/rides.csv": RIDES,
    "seeds/zones.csv": "id,name\n1,O'Hare\n2,Loop\n",
    "models/staged.sql": "with source as (select * from {{ ref('rides') }}) -- all rides\nselect * from source",
    "models/named.sql": model("select s.*, z.name from {{ ref('staged') }} s join {{ ref('zones') }} z on z.id = s.zone", materialized="table"),
    "models/daily.sql": model("select day, count(*) as rides, sum(fare) as total from {{ ref('staged') }} group by 1", materialized="table"),
    "models/report.sql": "select named.id, daily.total from {{ ref('named') }} join {{ ref('daily') }} using (day)",
    "models/appended.sql": model("select id, fare from {{ ref('staged') }} {% if is_incremental() %} where id > (select max(id) from {{ this }}) {% endif %}",
                                 materialized="incremental"),
    "models/merged.sql": model("select id, fare, name from {{ ref('named') }}", materialized="incremental", unique_key="id"),
    "models/paired.sql": model("select id, day, paid from {{ ref('rides') }}", materialized="incremental", unique_key=["id", "day"]),
    # The first is dropped with its table in each build, and the second is refreshed.
    "models/by_name.sql": model("select name, count(*) as rides from {{ ref('named') }} group by name", materialized="materialized_view"),
    "models/by_zone.sql": model("select zone, max(fare) as fare from {{ ref('rides') }} group by zone", materialized="materialized_view"),
    "models/schema.yml": json.dumps({"version": 2, "models": [
        columns("named", id=["unique", "not_null"], zone=[{"relationships": {"arguments": {"to": "ref('zones')", "field": "id"}}}]),
        columns("by_name", name=["unique", {"accepted_values": {"arguments": {"values": ["Loop"]}, "config": {"severity": "warn"}}}]),
        columns("staged", id=["unique"]),
    ]}),
    "tests/all_rides_are_counted.sql": "select 1 where (select coalesce(sum(rides), 0) from {{ ref('by_name') }}) <> (select count(*) from {{ ref('rides') }})",
}

CONFIGURED_PROJECT = DEFAULT_PROJECT | {
    "dbt_project.yml": json.dumps({"name": "taxi", "version": "1.0.0", "profile": "taxi", "data_tests": {"+store_failures": True},
                                   "models": {"+persist_docs": {"relation": True, "columns": True}}}),
    "models/evolving.sql": model("select id, {% if is_incremental() %} zone::bigint, day {% else %} zone, paid {% endif %} from {{ ref('rides') }}",
                                 materialized="incremental", unique_key="id", on_schema_change="sync_all_columns", indexes=[{"columns": ["id"]}]),
    "snapshots/history.sql": "{% snapshot history %}"
        + model("select id, fare, started from {{ ref('rides') }}", unique_key="id", strategy="timestamp", updated_at="started") + "{% endsnapshot %}",
}

RELATIONS = """SELECT tablename, 'table' FROM pg_tables WHERE schemaname = %(schema)s
    UNION ALL SELECT viewname, 'view' FROM pg_views WHERE schemaname = %(schema)s
    UNION ALL SELECT matviewname, 'materialized view' FROM pg_matviews WHERE schemaname = %(schema)s"""


class Project:
    """A dbt project in a directory of its own, with a profile for one server."""

    def __init__(self, directory: Path, files: dict[str, str], port: int, user: str, **profile: object) -> None:
        self.directory = directory
        self.schema = profile["schema"]
        self.login = {"host": "127.0.0.1", "port": port, "user": user, "password": PASSWORD, "dbname": "postgres"}
        output = {"type": "postgres", **self.login, **profile}
        self.write(files | {"profiles.yml": json.dumps({"taxi": {"target": "dev", "outputs": {"dev": output}}})})

    def write(self, files: dict[str, str]) -> None:
        for name, text in files.items():
            (self.directory / name).parent.mkdir(parents=True, exist_ok=True)
            (self.directory / name).write_text(text)

    def run(self, *command: str) -> dict[str, object]:
        """Runs dbt, and returns the status and the number of failing rows of each node."""
        done = subprocess.run([FOREIGN / "dbt-postgres-venv/bin/dbt", "--no-use-colors", *command], cwd=self.directory, text=True, check=False,
                              capture_output=True, timeout=600, env={**os.environ, "DO_NOT_TRACK": "1", "PYTHONDONTWRITEBYTECODE": ""})
        assert done.returncode == 0, done.stdout + done.stderr
        results = json.loads((self.directory / "target/run_results.json").read_text())["results"]
        return {result["unique_id"]: (result["status"], result["failures"]) for result in results}

    def contents(self) -> dict[tuple[str, str], object]:
        found: dict[tuple[str, str], object] = {}
        with connect("", **self.login) as connection:
            for name, kind in connection.execute(RELATIONS, {"schema": self.schema}).fetchall():
                cursor = connection.execute(f"SELECT * FROM {self.schema}.{name} ORDER BY 1, 2")
                found[name, kind] = ([column.name for column in cursor.description], cursor.fetchall())
        return found


@pytest.fixture(scope="module")
def host(binary: str, module_directory: str) -> Iterator[PostgresCluster]:
    cluster = PostgresCluster(binary, f"{module_directory}/cluster", task_managers=1, slots=2)
    try:
        cluster.start_all()
        yield cluster
    finally:
        cluster.stop_all()


@pytest.mark.parametrize(("files", "profile", "later_commands"), [
    pytest.param(DEFAULT_PROJECT, {"schema": "analytics"}, ["build"], id="defaults"),
    pytest.param(CONFIGURED_PROJECT, {"schema": "public", "threads": 4}, ["build", "build --full-refresh", "docs generate"], id="configured"),
])
def test_builds_have_postgresqls_results(host: PostgresCluster, postgres: Postgres, tmp_path: Path, files: dict[str, str],
                                         profile: dict[str, object], later_commands: list[str]) -> None:
    control = Project(tmp_path / "control", files, postgres.port, "postgres", **profile)
    project = Project(tmp_path / "project", files, host.ports["jm1"], "operate", **profile)
    for command in ["build", *later_commands]:
        assert project.run(*command.split()) == control.run(*command.split()), command
        expected = control.contents()
        assert len(expected) == sum(name.endswith((".sql", ".csv")) and not name.startswith("tests") for name in files)
        assert project.contents() == expected, command

        control.write({"seeds/rides.csv": LATER_RIDES})
        project.write({"seeds/rides.csv": LATER_RIDES})
