"""Draws three tables with unique and foreign keys, and transactions that reuse their few values all the time."""

import random
import uuid
from typing import Any

from harness.jobs.runner import with_clause
from harness.servers.postgres import Postgres

TABLES = ["users", "orders", "items"]
ROWS = 14
VALUES = 20
# Each type of the unique column, with the pattern of its values.
UNIQUE_TYPES = {"varchar(30)": "'m{}@x'", "varchar(3)": "'v{}'", "int": "{}", "date": "'2020-01-{:02}'"}


def jdbc_options(server: Any, table: str) -> dict[str, object]:
    return {"connector": "jdbc", "url": server.url, "username": server.user, "password": "secret", "table-name": table}


class ConstrainedMirror:
    """Each table refers to the one before it. The first may refer to any."""

    def __init__(self, seed: int, source: Postgres, target: Any) -> None:
        self.rng = rng = random.Random(seed)
        self.source = source
        self.target = target
        self.name = f"m{seed}_{uuid.uuid4().hex[:4]}"
        self.types = {table: rng.choice(list(UNIQUE_TYPES)) for table in TABLES}

        statements = []
        for table, data_type in self.types.items():
            statements.append(f"CREATE TABLE @{table} (id int PRIMARY KEY, u {data_type} {rng.choice(['', 'NOT NULL'])} UNIQUE, parent int)")
        for table, parent in zip(TABLES, [rng.choice([None, *TABLES]), *TABLES], strict=False):
            action = rng.choice(["NO ACTION", "RESTRICT", "CASCADE", "SET NULL"])
            if parent:
                statements.append(f"ALTER TABLE @{table} ADD FOREIGN KEY (parent) REFERENCES @{parent} (id) ON DELETE {action}")
        self.ddl = ";\n".join(statements)
        target.ask(self.ddl.replace("@", f"{self.name}_copy_"))
        source.ask(";".join([self.ddl, *(f"ALTER TABLE @{table} REPLICA IDENTITY FULL" for table in TABLES)]).replace("@", f"{self.name}_"))

    def script(self) -> str:
        """Declares no columns, and lists the tables in any order."""
        declarations = []
        for table in TABLES:
            cdc = {"connector": "postgres-cdc", "hostname": "127.0.0.1", "port": self.source.port, "username": "postgres", "password": "secret",
                   "database-name": "postgres", "schema-name": "public", "table-name": f"{self.name}_{table}", "slot.name": f"{self.name}_{table}"}
            sink = jdbc_options(self.target, f"{self.name}_copy_{table}") | {"sink.buffer-flush.max-rows": self.rng.choice([None, None, 3])}
            declarations.append(f"CREATE TEMPORARY TABLE {table} {with_clause(cdc)}; CREATE TEMPORARY TABLE copy_{table} {with_clause(sink)};")
        inserts = [f"INSERT INTO copy_{table} SELECT * FROM {table};" for table in self.rng.sample(TABLES, len(TABLES))]
        return "\n".join([*declarations, "EXECUTE STATEMENT SET BEGIN", *inserts, "END;"])

    def draw_change(self) -> str:
        rng = self.rng
        index = rng.randrange(len(TABLES))
        table = f"{self.name}_{TABLES[index]}"
        pattern = UNIQUE_TYPES[self.types[TABLES[index]]]
        key, other = rng.sample(range(ROWS), 2)
        value = pattern.format(rng.randint(1, VALUES))
        match rng.randrange(10):
            case 0:
                return f"DELETE FROM {table} WHERE id = {key}"
            case 1:
                return f"UPDATE {table} SET u = {value} WHERE id = {key}"
            case 2:
                return f"UPDATE {table} SET parent = {other} WHERE id = {key}"
            case 3:
                return f"UPDATE {table} SET id = {other} WHERE id = {key}"
            case 4 if index + 1 < len(TABLES):
                return f"UPDATE {self.name}_{TABLES[index + 1]} SET parent = {other} WHERE parent = {key}; DELETE FROM {table} WHERE id = {key}"
            case 5 | 6:
                return (f"SELECT a.u AS a, b.u AS b INTO STRICT pair FROM {table} a, {table} b WHERE a.id = {key} AND b.id = {other}; "
                        f"UPDATE {table} SET u = {pattern.format(VALUES + 1)} WHERE id = {key}; "
                        f"UPDATE {table} SET u = pair.a WHERE id = {other}; UPDATE {table} SET u = pair.b WHERE id = {key}")
            case _:
                return f"INSERT INTO {table} VALUES ({key}, {value}, {rng.choice([other, other, 'NULL'])})"

    def change(self, count: int) -> None:
        """Commits those of `count` transactions that the source accepts."""
        handler = "EXCEPTION WHEN integrity_constraint_violation OR no_data_found THEN"
        blocks = [f"BEGIN {self.draw_change()}; {handler} END; COMMIT;" for _ in range(count)]
        self.source.ask(f"DO $$ DECLARE pair record; BEGIN {' '.join(blocks)} END $$")

    def difference(self) -> set[str]:
        query = " UNION ALL ".join(f"SELECT CONCAT_WS(' ', '{table}', id, u, parent) FROM @{table}" for table in TABLES)
        return set(self.source.ask(query.replace("@", f"{self.name}_"))) ^ set(self.target.ask(query.replace("@", f"{self.name}_copy_")))

    def drop_slots(self) -> None:
        self.source.ask_anyway("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE NOT active")
