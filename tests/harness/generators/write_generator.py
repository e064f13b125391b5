"""Draws writes and queries for a table with a key, `keyed`, and one without, `bag`. Many of them violate a constraint."""

import random

TABLES = [
    "CREATE TABLE keyed (id int PRIMARY KEY, n smallint NOT NULL, v varchar(3), d numeric(4, 1))",
    "CREATE TABLE bag (id int, n smallint NOT NULL, v varchar(3), d numeric(4, 1))",
]


class WriteGenerator:
    """The result of each statement does not depend on the order in which rows are stored, and has at most one kind of error."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)

    def key(self) -> int:
        return self.rng.randrange(25)

    def row(self, key: int) -> str:
        n, v, d = self.rng.randrange(4), self.rng.choice(["'a'", "'é''b'", "''", "NULL", "DEFAULT", "12"]), self.rng.choice(["1.25", "'7'", "NULL"])
        return f"({key}, {n}, {v}, {d})"

    def rows(self, is_distinct: bool) -> str:
        count = self.rng.randint(1, 4)
        keys = self.rng.sample(range(25), count) if is_distinct else [self.key() for _ in range(count)]
        return ", ".join(map(self.row, keys))

    def condition(self, table: str) -> str:
        other = self.rng.choice(["keyed", "bag"])
        return self.rng.choice([
            f"id = {self.key()}", f"id IN ({self.key()}, {self.key()})", f"id > {self.key()} AND n <> 1", "v IS NULL", "d > 2", "false",
            f"id IN (SELECT id + 1 FROM {other})", f"NOT EXISTS (SELECT 1 FROM {other} o WHERE o.id = {table}.id - 1)",
        ])

    def invalid(self, table: str) -> str:
        values = self.rng.choice(["NULL, 'a', 1", "40000, 'a', 1", "1, 'long', 1", "1, 'a', 1000", "'x', 'a', 1"])
        return self.rng.choice([f"INSERT INTO {table} VALUES (90, 1, 'a', 1), (91, {values})", f"UPDATE {table} SET n = NULL WHERE id < 12",
                                f"UPDATE {table} SET d = 1 / (n - n)"])

    def upsert(self) -> str:
        action = self.rng.choice([
            "DO NOTHING", "(id) DO NOTHING", "(id) DO UPDATE SET n = (k.n + excluded.n) % 4, v = excluded.v",
            "(id) DO UPDATE SET (n, d) = (3, k.d / 2) WHERE k.v IS DISTINCT FROM excluded.v",
        ])
        alias = " AS k" if "UPDATE" in action else ""
        return f"INSERT INTO keyed{alias} VALUES {self.rows(is_distinct=False)} ON CONFLICT {action}"

    def write(self, table: str) -> str:
        where = self.condition(table)
        choices = [
            f"INSERT INTO {table} VALUES {self.rows(is_distinct=False)}",
            f"INSERT INTO {table} (n, id) VALUES (2, {self.key()})",
            f"INSERT INTO {table} SELECT id + 1, n, v, d FROM {table} WHERE id < 24 AND id % 5 = {self.rng.randrange(5)} AND n = 0",
            f"UPDATE {table} SET n = (n + 1) % 4, v = coalesce(v, 'n') WHERE {where}",
            f"UPDATE {table} SET id = {self.key()} WHERE id = {self.key()}",
            f"UPDATE {table} SET d = (SELECT count(*) % 100 FROM {table}) WHERE {where}",
            f"DELETE FROM {table} WHERE {where}",
            f"DELETE FROM {table} x USING bag b WHERE b.id = x.id + 2 AND b.n = 0",
            self.invalid(table),
        ]
        if table == "keyed":
            choices += [self.upsert(), self.upsert(), "WITH m AS (SELECT id FROM bag) UPDATE keyed SET v = 'hit' FROM m WHERE m.id = keyed.id"]
        return f"TRUNCATE {table}" if self.rng.random() < 0.02 else self.rng.choice(choices)

    def query(self, table: str) -> str:
        return self.rng.choice([f"SELECT * FROM {table}", f"SELECT n, v FROM {table} WHERE id = {self.key()}", f"SELECT count(*) FROM {table}",
                                f"SELECT b.id, k.v FROM bag b JOIN keyed k ON k.id = b.id WHERE b.id = {self.key()}"])

    def statements(self) -> list[str]:
        """One statement, or a transaction block that writes to one table."""
        table = self.rng.choice(["keyed", "keyed", "bag"])
        if self.rng.random() < 0.6:
            return [self.write(table)]
        body = [self.write(table) if self.rng.random() < 0.65 else self.query(table) for _ in range(self.rng.randint(1, 6))]
        return ["BEGIN", *body, self.rng.choice(["COMMIT", "COMMIT", "ROLLBACK"])]
