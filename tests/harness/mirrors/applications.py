"""The commands with which real applications migrate an empty database to their current schema."""

import os
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from harness.checks import check
from harness.paths import FOREIGN

MIGRATION_TIMEOUT_S = 1800
CLIENT_MULTI_STATEMENTS = 1 << 16

WAGTAIL_SETTINGS = """
import pymysql

# Django asks for the version of mysqlclient, which needs a C library.
pymysql.version_info = (2, 2, 1)
pymysql.install_as_MySQLdb()

SECRET_KEY = "test"
STATIC_URL = "/static/"
DATABASES = {{"default": {database!r}}}
INSTALLED_APPS = ["wagtail", "taggit", *(f"django.contrib.{{name}}" for name in ("auth", "contenttypes", "sessions")),
                  *(f"wagtail.{{name}}" for name in ("admin", "documents", "embeds", "images", "search", "users", "contrib.forms",
                                                    "contrib.redirects", "contrib.search_promotions"))]
"""


@dataclass(frozen=True)
class Address:
    # `postgres` or `mysql`.
    kind: str
    port: int
    user: str
    password: str
    database: str

    def url(self) -> str:
        location = f"{self.user}:{self.password}@127.0.0.1:{self.port}/{self.database}"
        if self.kind == "postgres":
            return f"postgresql+psycopg2://{location}"
        # Airflow's migrations send several statements at once, which mysqlclient permits by default.
        return f"mysql+pymysql://{location}?client_flag={CLIENT_MULTI_STATEMENTS}"


def run(application: str, program: str, arguments: list[str], directory: Path, **variables: str) -> None:
    command = [FOREIGN / f"{application}-venv/bin/{program}", *arguments]
    environment = os.environ | {"PYTHONPATH": str(directory)} | variables
    done = subprocess.run(command, cwd=directory, env=environment, check=False, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
                          stderr=subprocess.STDOUT, text=True, timeout=MIGRATION_TIMEOUT_S)
    check(done.returncode == 0, f"the migrations of {application} failed: {done.stdout[-3000:]}")


def migrate_wagtail(address: Address, directory: Path) -> None:
    database = {"ENGINE": f"django.db.backends.{'postgresql' if address.kind == 'postgres' else 'mysql'}", "HOST": "127.0.0.1",
                "PORT": address.port, "USER": address.user, "PASSWORD": address.password, "NAME": address.database}
    (directory / "wagtail_settings.py").write_text(WAGTAIL_SETTINGS.format(database=database))
    run("wagtail", "django-admin", ["migrate", "--skip-checks", "--settings=wagtail_settings"], directory)


def migrate_airflow(address: Address, directory: Path) -> None:
    # Without this flag, Airflow creates the final schema of an empty database at once.
    run("airflow", "airflow", ["db", "migrate", "--use-migration-files"], directory, AIRFLOW_HOME=str(directory),
        AIRFLOW__DATABASE__SQL_ALCHEMY_CONN=address.url())


def migrate_superset(address: Address, directory: Path) -> None:
    (directory / "superset_config.py").write_text(f"SECRET_KEY = {'s' * 42!r}\nSQLALCHEMY_DATABASE_URI = {address.url()!r}\n")
    run("superset", "superset", ["db", "upgrade"], directory, SUPERSET_HOME=str(directory))


APPLICATIONS: dict[str, Callable[[Address, Path], None]] = {"wagtail": migrate_wagtail, "airflow": migrate_airflow, "superset": migrate_superset}
