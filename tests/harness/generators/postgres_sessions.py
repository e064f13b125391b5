"""Draws a client's query strings from a seed: DDL and writes on a few similar names, under changing search paths."""

import random
from collections.abc import Callable
from typing import NamedTuple

SCHEMAS = ["app", '"APP"', "shared"]
# `Tab` is `tab`, and `"TAB"` is another name.
TABLES = ["tab", "Tab", '"TAB"', "other", "more"]
VIEWS = ["shown", "Shown", '"SHOWN"']
COLUMNS = ["val", "Val", '"VAL"']
FAILURES = ["SELECT 1 / 0", "SELECT * FROM missing", "DROP TABLE missing"]


class Relation(NamedTuple):
    """The names are quoted where necessary."""

    schema: str
    name: str
    kind: str
    is_visible: bool


class SessionGenerator:
    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.serial = 0
        self.relations: list[Relation] = []

    def query_string(self, relations: list[Relation], is_in_block: bool) -> list[str]:
        self.relations = relations
        if not relations and self.chance(0.7):
            return [*(f"CREATE SCHEMA IF NOT EXISTS {schema}" for schema in SCHEMAS), self.create_table()]
        if not is_in_block and self.chance(0.04):
            return ["DISCARD ALL"]

        weights: dict[Callable[[], str], float] = {
            self.create_table: 3 if len(relations) > 3 else 15, self.create_view: 2, self.write: 7, self.alter: 3, self.drop: 2,
            self.change_schema: 1.5, self.set_path: 4, self.read: 2, self.end_or_begin: 1.5,
        }
        statements = [draw() for draw in self.random.choices(list(weights), list(weights.values()), k=self.random.choice([1, 1, 2, 3, 4]))]
        if is_in_block and self.chance(0.3):
            statements[:0] = ["SAVEPOINT s", self.set_path(), self.random.choice(["ROLLBACK TO s", "RELEASE s"])]
        if self.chance(0.15):
            statements.append(self.random.choice(FAILURES))
        return statements

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def maybe(self, text: str, probability: float = 0.3) -> str:
        return text if self.chance(probability) else ""

    def number(self) -> int:
        """A new value, which shows where a row or default came from. It also makes each definition unique."""
        self.serial += 1
        return self.serial

    def any_name(self, names: list[str]) -> str:
        return self.maybe(self.random.choice([*SCHEMAS, "public", "public", "pg_temp"]) + ".") + self.random.choice(names)

    def new_name(self, names: list[str], is_temporary: bool) -> str:
        """A name that is probably free in its schema. Another schema often has it."""
        for _ in range(5):
            name = self.random.choice(names) if is_temporary else self.any_name(names)
            schema, _, last = name.rpartition(".")
            schema = "pg_temp" if is_temporary else schema
            namesakes = [other for other in self.relations if other.name in (last, last.lower())]
            if not any(other.schema == schema if schema else other.is_visible and other.schema != "pg_temp" for other in namesakes):
                break
        return name

    def existing_name(self, *kinds: str) -> str:
        candidates = [relation for relation in self.relations if relation.kind in kinds]
        if not candidates or self.chance(0.05):
            return self.any_name(TABLES if "TABLE" in kinds else VIEWS)
        relation = self.random.choice(candidates)
        # Without its quotes, a name means another relation.
        spelled = self.random.choice([relation.name] * 7 + [relation.name.upper().strip('"')])
        return self.maybe(relation.schema + ".", 0.2 if relation.is_visible else 0.8) + spelled

    def create_table(self) -> str:
        temporary = self.maybe("TEMP", 0.25)
        name = self.new_name(TABLES, bool(temporary))
        if self.chance(0.25):
            return f"CREATE {temporary} TABLE {name} AS SELECT * FROM {self.existing_name('TABLE')}"
        return f'CREATE {temporary} TABLE {self.maybe("IF NOT EXISTS")} {name} (Id int, Val int DEFAULT {self.number()}, "VAL" int)'

    def create_view(self) -> str:
        left, right = self.existing_name("TABLE"), self.existing_name("TABLE", "VIEW")
        query = f"SELECT id FROM {left} UNION ALL SELECT id + {self.number()} FROM {right}"
        temporary = self.maybe("TEMP", 0.2)
        return f"CREATE {temporary} VIEW {self.new_name(VIEWS, bool(temporary))} AS {query}"

    def write(self) -> str:
        table, column = self.existing_name("TABLE"), self.random.choice(COLUMNS)
        return self.random.choice([
            f"INSERT INTO {table} (ID) VALUES ({self.number()})",
            f"INSERT INTO {table} (id, {column}) VALUES ({self.number()}, 0)",
            f"INSERT INTO {table} (id) VALUES ({self.number()}) RETURNING *",
            f"INSERT INTO {table} (id) SELECT max(id) + 1000 FROM {self.existing_name('TABLE', 'VIEW')}",
            f"UPDATE {table} SET {column} = {self.number()}",
            self.random.choice([f"DELETE FROM {table} WHERE id % 2 = 0", f"TRUNCATE {table}"]),
        ])

    def alter(self) -> str:
        column = self.random.choice(COLUMNS)
        action = self.random.choice([
            f"DROP COLUMN IF EXISTS {column}",
            f"ADD COLUMN IF NOT EXISTS {column} int DEFAULT {self.number()}",
            f"ADD c{self.number()} int {self.maybe('DEFAULT 1', 0.6)}, ALTER c{self.serial} SET DEFAULT 2",
            f"RENAME TO {self.random.choice(TABLES)}",
        ])
        return f"ALTER TABLE {self.maybe('IF EXISTS')} {self.existing_name('TABLE')} {action}"

    def drop(self) -> str:
        if self.chance(0.1):
            return "DISCARD TEMP"
        kind = self.random.choice(["TABLE", "TABLE", "VIEW"])
        return f"DROP {kind} {self.maybe('IF EXISTS', 0.5)} {self.existing_name(kind)} {self.maybe('CASCADE', 0.5)}"

    def change_schema(self) -> str:
        schema = self.random.choice([*SCHEMAS, "App"])
        if self.chance(0.75):
            return f"CREATE SCHEMA IF NOT EXISTS {schema}"
        return f"DROP SCHEMA IF EXISTS {schema} {self.maybe('CASCADE', 0.7)}"

    def set_path(self) -> str:
        path = ", ".join(self.random.sample([*SCHEMAS, "APP", "public", "public", "pg_temp", "absent"], self.random.randint(1, 4)))
        return self.random.choice([
            f"SET search_path = {path}", f"SET search_path TO {path}", f"SET LOCAL search_path = {path}", "RESET search_path",
            f"SELECT set_config('search_path', '{path}', {self.chance(0.5)})",
        ])

    def read(self) -> str:
        name = self.existing_name("TABLE", "VIEW")
        return self.random.choice([f"SELECT * FROM {name}", f"SELECT to_regclass('{name}') IS NULL", "SHOW search_path"])

    def end_or_begin(self) -> str:
        return self.random.choice(["BEGIN", "BEGIN", "COMMIT", "COMMIT", "ROLLBACK"])
