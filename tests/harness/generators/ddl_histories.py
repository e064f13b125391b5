"""Draws DDL and writes from a seed. Each statement is drawn for the schema that PostgreSQL has at that moment, so most are valid."""

import random
from dataclasses import dataclass
from typing import Any

SCHEMAS = ["one", "two"]
NAMES = ["p", "q", "r", "s", "t", '"U v"']
COLUMNS = ["a", "b", "c", "d", '"E f"']
KINDS = {"r": "TABLE", "v": "VIEW", "m": "MATERIALIZED VIEW"}

RELATIONS = """SELECT nspname || '.' || quote_ident(relname), relkind::text, array_agg(quote_ident(attname) ORDER BY attnum)
    FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace JOIN pg_attribute ON attrelid = c.oid AND attnum > 0 AND NOT attisdropped
    WHERE nspname = ANY (%s) AND relkind IN ('r', 'v', 'm') GROUP BY c.oid, 1, 2 ORDER BY c.oid"""


@dataclass
class Relation:
    name: str
    kind: str
    columns: list[str]


def relations_of(oracle: Any) -> list[Relation]:
    """PostgreSQL's relations in the order of their creation, so each follows its inputs."""
    return [Relation(name, KINDS[kind], columns) for name, kind, columns in oracle.execute(RELATIONS, [SCHEMAS])]


class DdlGenerator:
    def __init__(self, seed: int, has_materialized_views: bool) -> None:
        self.random = random.Random(seed)
        self.has_materialized_views = has_materialized_views
        self.relations: list[Relation] = []
        self.serial = 0

    def statements(self, relations: list[Relation]) -> list[str]:
        """The statements of one step."""
        self.relations = relations
        if not self.tables():
            return [f"CREATE SCHEMA IF NOT EXISTS {schema}" for schema in SCHEMAS] + self.create_table()
        weights = {self.create_table: 2, self.create_view: 6, self.write: 5, self.alter_columns: 9, self.rename: 4, self.swap: 2, self.drop: 2,
                   self.change_schema: 0.5, self.comment: 1}
        return self.random.choices(list(weights), list(weights.values()))[0]()

    def maybe(self, text: str, probability: float = 0.3) -> str:
        return text if self.random.random() < probability else ""

    def tables(self) -> list[Relation]:
        return [relation for relation in self.relations if relation.kind == "TABLE"]

    def unused_name(self) -> str:
        names = {f"{schema}.{name}" for schema in SCHEMAS for name in NAMES} - {relation.name for relation in self.relations}
        self.serial += 1
        return self.random.choice(sorted(names) or [f"one.n{self.serial}"])

    def insert(self, table: str, columns: list[str]) -> str:
        rows = []
        for _ in range(3):
            self.serial += 1
            rows.append(", ".join([str(self.serial), *(self.random.choice(["1", "2", "3", "1", "2", "NULL"]) for _ in columns[1:])]))
        return f"INSERT INTO {table} ({', '.join(columns)}) VALUES ({'), ('.join(rows)})"

    def create_table(self) -> list[str]:
        name = self.unused_name()
        first, second, third = columns = self.random.sample(COLUMNS, 3)
        create = f"CREATE TABLE {name} ({first} int {self.maybe('PRIMARY KEY', 0.5)}, {second} int, {third} int {self.maybe('DEFAULT 7')})"
        return [create, self.insert(name, columns)] if self.random.random() < 0.85 else [create]

    def create_view(self) -> list[str]:
        left, right = self.random.choices(self.relations, k=2)
        column = self.random.choice(left.columns)
        other = self.random.choice(right.columns)
        bare = left.name.split(".")[1]
        query = self.random.choice([
            f"SELECT * FROM {left.name}",
            f"SELECT {column} FROM {left.name} WHERE {self.random.choice(left.columns)} > 1",
            f"SELECT {bare}.{column} AS a, {left.name}.{column} + 1 AS b FROM {left.name}",
            f"SELECT count(*) AS a FROM {left.name}",
            f"SELECT {column} AS a, count(*) AS b FROM {left.name} GROUP BY 1",
            f"SELECT x.* FROM {left.name} x JOIN {right.name} AS y ON x.{column} = y.{other}",
            f"SELECT * FROM {left.name} x NATURAL JOIN {left.name} y",
            f"SELECT {column} FROM {left.name} WHERE {column} IN (SELECT {other} FROM {right.name})",
            f"WITH {bare} AS (SELECT {column} FROM {left.name}) SELECT * FROM {bare} UNION ALL SELECT {other} FROM {right.name}",
        ])
        materialized = self.maybe("MATERIALIZED") if self.has_materialized_views else ""
        return [f"CREATE {materialized} VIEW {self.unused_name()} AS {query}"]

    def write(self) -> list[str]:
        table, source = self.random.choices(self.tables(), k=2)
        column = self.random.choice(table.columns)
        return [self.random.choice([
            self.insert(table.name, table.columns),
            self.insert(table.name, table.columns[:2]),
            f"DELETE FROM {table.name} WHERE {column} = 2",
            f"UPDATE {table.name} SET {column} = {column} + 1000 WHERE {column} < 3",
            f"UPDATE {table.name} x SET {column} = x.{column} + 2000 FROM {source.name} y WHERE x.{column} = y.{source.columns[-1]} AND x.{column} < 9",
        ])]

    def alter_columns(self) -> list[str]:
        table = self.random.choice(self.tables())
        column = self.random.choice(table.columns if self.random.random() < 0.9 else COLUMNS)
        new = self.random.choice([name for name in COLUMNS if name not in table.columns] * 3 + COLUMNS[:1])
        add = f"ADD {self.maybe('COLUMN', 0.7)} {self.maybe('IF NOT EXISTS')} {new} int {self.maybe('NOT NULL')} {self.maybe('DEFAULT 2', 0.6)}"
        drop = f"DROP COLUMN {self.maybe('IF EXISTS')} {column} {self.maybe('CASCADE')}"
        change = self.random.choice(["SET NOT NULL", "DROP NOT NULL", "SET DEFAULT 5", "DROP DEFAULT", "TYPE bigint", f"TYPE int USING {column} * 2"])

        actions = [add, f"RENAME {self.maybe('COLUMN', 0.7)} {column} TO {new}", f"ALTER COLUMN {column} {change}"]
        # A table without columns is unsupported.
        if len(table.columns) > 1:
            actions += [drop, f"ADD {column} int DEFAULT 3, {drop}"]
        return [f"ALTER TABLE {table.name} {self.random.choice(actions)}"]

    def rename(self) -> list[str]:
        relation = self.random.choice(self.relations)
        kind = self.random.choice([relation.kind, relation.kind, "TABLE", "TABLE", "VIEW"])
        change = self.maybe(f"SET SCHEMA {self.random.choice(SCHEMAS)}", 0.2) or f"RENAME TO {self.random.choice(NAMES)}"
        return [f"ALTER {kind} {relation.name} {change}"]

    def swap(self) -> list[str]:
        table = self.random.choice(self.tables())
        schema, name = table.name.split(".")
        self.serial += 1
        return [f"CREATE TABLE {schema}.new{self.serial} AS SELECT * FROM {table.name} UNION ALL SELECT * FROM {table.name} WHERE {table.columns[-1]} = 1",
                f"ALTER TABLE {table.name} RENAME TO old{self.serial}", f"ALTER TABLE {schema}.new{self.serial} RENAME TO {name}",
                f"DROP TABLE {schema}.old{self.serial} {self.maybe('CASCADE', 0.5)}"]

    def drop(self) -> list[str]:
        kind = self.random.choice(self.relations).kind
        if_exists = self.maybe("IF EXISTS")
        # Unlike PostgreSQL's, our IF EXISTS skips a relation of another kind, as release 0.2.0 did.
        names = [relation.name for relation in self.relations if relation.kind == kind or not if_exists and self.random.random() < 0.1]
        listed = ", ".join(self.random.choices(names * 3 + ["one.missing"], k=self.random.randint(1, 3)))
        return [f"DROP {kind} {if_exists} {listed} {self.random.choice(['', 'RESTRICT', 'CASCADE'])}"]

    def change_schema(self) -> list[str]:
        schema = self.random.choice(SCHEMAS)
        return [f"DROP SCHEMA {schema} {self.maybe('CASCADE', 0.6)}", f"CREATE SCHEMA {schema}"]

    def comment(self) -> list[str]:
        relation = self.random.choice(self.relations)
        return [f"COMMENT ON {relation.kind} {relation.name} IS 'it''s {self.serial}'"]
