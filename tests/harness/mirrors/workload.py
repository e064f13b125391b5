"""Draws a schema, transactions across its tables, and DDL, and runs them on the source.

Invariant: between transactions, the `amount` columns of the ledger tables add up to `TOTAL`.
"""

import itertools
import random
from collections.abc import Callable
from dataclasses import dataclass, field, replace

from harness.mirrors.circumstances import Circumstances
from harness.mirrors.databases import Key, SqlDatabase
from harness.mirrors.values import NATIVE_TYPES, PORTABLE_TYPES

TOTAL = 1_000_000
# The target table into which the shards are merged.
MERGED = "merged"
KEYS = [{"id": "int"}, {"id": "bigint"}, {"code": "varchar(40)"}, {"region": "smallint", "id": "int"}]
TEXT_KEYS = [{"code": "varchar(40)"}, {"code": "varchar(40)", "region": "smallint"}, {"id": "int"}]


@dataclass
class ForeignKey:
    """MySQL's binlog omits the rows that its actions change."""

    parent: Table
    on_delete: str
    on_update: str
    # The number of each row's parent, unless the key is NULL.
    parents: dict[int, int] = field(default_factory=dict)

    def types(self) -> dict[str, str]:
        return {f"parent_{name}": type_name for name, type_name in self.parent.key.items()}

    def sql(self) -> str:
        return (f"FOREIGN KEY ({', '.join(self.types())}) REFERENCES {self.parent.name} ({', '.join(self.parent.key)}) "
                f"ON DELETE {self.on_delete} ON UPDATE {self.on_update}")

    def draw_parent(self, number: int, rng: random.Random) -> list[str]:
        """Returns the literals of the row's new key."""
        if not self.parent.amounts or rng.random() < 0.1:
            self.parents.pop(number, None)
            return ["NULL"] * len(self.parent.key)
        self.parents[number] = rng.choice(list(self.parent.amounts))
        return list(map(repr, self.parent.key_values(self.parents[number])))


@dataclass(eq=False)
class Table:
    name: str
    key: dict[str, str]
    # The types of the columns that DDL may change.
    columns: dict[str, str]
    # The characters with which a text key can start.
    key_letters: str
    is_ledger: bool = False
    is_shard: bool = False
    foreign_key: ForeignKey | None = None
    # The amount of each row, by the number from which its key is derived.
    amounts: dict[int, int] = field(default_factory=dict)

    @property
    def target(self) -> str:
        return MERGED if self.is_shard else self.name

    def types(self) -> dict[str, str]:
        return self.key | {"amount": "bigint"} | self.columns | (self.foreign_key.types() if self.foreign_key else {})

    def key_of(self, number: int) -> Key:
        values = {"id": number, "code": f"{self.key_letters[number % len(self.key_letters)]}{number}", "region": number % 3}
        return {column: values[column] for column in self.key}

    def key_values(self, number: int) -> list[str]:
        return list(map(str, self.key_of(number).values()))

    def key_sql(self, number: int, separator: str = " AND ") -> str:
        return separator.join(f"{column} = '{value}'" for column, value in zip(self.key, self.key_values(number), strict=True))


class Workload:
    def __init__(self, seed: int, source: SqlDatabase, note: Callable[[str], None], foreign_key_share: float, circumstances: Circumstances) -> None:
        # The number of transactions depends on timing, so they must not consume the schema's random numbers.
        self.schema_rng = random.Random(f"schema {seed}")
        self.rng = random.Random(f"rows {seed}")
        self.letters = circumstances.encoding.letters
        self.keys = TEXT_KEYS if "text_keys" in circumstances else KEYS
        self.key_letters = f"aB_ -{self.letters}" if "text_keys" in circumstances else "aBc"
        self.types = PORTABLE_TYPES | (NATIVE_TYPES[source.kind] if "native_types" in circumstances else {})
        self.has_automatic_values = "restored_target" in circumstances
        self.shard_key = random.Random(f"shard key {seed}").choice(self.keys)
        self.foreign_key_rng = random.Random(f"foreign keys {seed}")
        self.has_foreign_keys = self.foreign_key_rng.random() < foreign_key_share
        self.source = source
        self.note = note
        self.tables: list[Table] = []
        self.name_numbers = itertools.count()
        # Keys are unique across tables, and new ones fall between the old ones.
        self.row_numbers = (number * 7919 % 1_000_003 for number in itertools.count())

        self.ledgers = [self.draw_table() for _ in range(self.schema_rng.randint(2, 4))]
        for table in self.ledgers:
            table.is_ledger = True
            self.create(table)
        source.execute(self.insert(self.ledgers[0], [TOTAL]))

        if self.schema_rng.random() < 0.4:
            self.new_shard()
            self.new_shard()
        table_count = circumstances.table_count or self.schema_rng.choice([4, 5, 6, 8, 12, 20])
        while len(self.tables) < table_count:
            self.new_table()

    def literal(self, type_name: str) -> str:
        return "NULL" if self.rng.random() < 0.1 else self.types[type_name].draw(self.rng, self.letters)

    def insert(self, table: Table, amounts: list[int]) -> str:
        rows = []
        for amount in amounts:
            number = next(self.row_numbers)
            table.amounts[number] = amount
            parent = table.foreign_key.draw_parent(number, self.rng) if table.foreign_key else []
            rows.append(", ".join([*map(repr, table.key_values(number)), str(amount), *map(self.literal, table.columns.values()), *parent]))
        return f"INSERT INTO {table.name} ({', '.join(table.types())}) VALUES ({'), ('.join(rows)})"

    def move_row(self, table: Table, number: int, new_number: int | None) -> None:
        """Records a row's new key, or its deletion, and the actions of the foreign keys that refer to it."""
        amount = table.amounts.pop(number)
        if new_number:
            table.amounts[new_number] = amount
        if table.foreign_key and (parent := table.foreign_key.parents.pop(number, None)) is not None and new_number:
            table.foreign_key.parents[new_number] = parent

        for child in self.tables:
            key = child.foreign_key
            if not key or key.parent is not table:
                continue
            for row in [row for row in child.amounts if key.parents.get(row) == number]:
                if (key.on_update if new_number else key.on_delete) == "SET NULL":
                    del key.parents[row]
                elif new_number:
                    key.parents[row] = new_number
                else:
                    self.move_row(child, row, None)

    def change(self, table: Table) -> str:
        kind = self.rng.choices(["insert", "delete", "amount", "value", "key", "all"], [5, 5, 4, 4, 2, 0.2])[0]
        if kind == "insert" or not table.amounts:
            return self.insert(table, [self.rng.randint(1, 99)])
        if kind == "all":
            table.amounts = {number: amount + 1 for number, amount in table.amounts.items()}
            return f"UPDATE {table.name} SET amount = amount + 1"

        number = self.rng.choice(list(table.amounts))
        if kind == "delete":
            self.move_row(table, number, None)
            return f"DELETE FROM {table.name} WHERE {table.key_sql(number)}"
        if kind == "key":
            new_number = next(self.row_numbers)
            self.move_row(table, number, new_number)
            return f"UPDATE {table.name} SET {table.key_sql(new_number, ', ')} WHERE {table.key_sql(number)}"
        if kind == "value" and table.foreign_key and self.rng.random() < 0.3:
            assignments = zip(table.foreign_key.types(), table.foreign_key.draw_parent(number, self.rng), strict=True)
            return f"UPDATE {table.name} SET {', '.join(map(' = '.join, assignments))} WHERE {table.key_sql(number)}"
        if kind == "value" and table.columns:
            column = self.rng.choice(list(table.columns))
            return f"UPDATE {table.name} SET {column} = {self.literal(table.columns[column])} WHERE {table.key_sql(number)}"
        return self.deposit(table, self.rng.randint(1, 99))

    def deposit(self, table: Table, amount: int) -> str:
        if not table.amounts:
            return self.insert(table, [amount])
        number = self.rng.choice(list(table.amounts))
        table.amounts[number] += amount
        return f"UPDATE {table.name} SET amount = amount + {amount} WHERE {table.key_sql(number)}"

    def transaction(self) -> None:
        if self.rng.random() < 0.05:
            self.source.execute(f"BEGIN; DELETE FROM {self.rng.choice(self.tables).name}; ROLLBACK")
            return

        first, last = self.rng.sample(self.ledgers, 2)
        statements = [self.change(table) for table in [first, *self.rng.choices(self.tables, k=self.rng.randint(1, 4))]]
        statements.append(self.deposit(last, TOTAL - sum(sum(table.amounts.values()) for table in self.ledgers)))
        self.source.execute(f"BEGIN; {'; '.join(statements)}; COMMIT")

    def run_ddl(self, statement: str) -> None:
        self.note(statement)
        self.source.execute(statement)

    def new_name(self, prefix: str) -> str:
        return f"{prefix}{next(self.name_numbers)}"

    def sql_type(self, type_name: str) -> str:
        return self.source.timestamp_type if type_name == "timestamp" else type_name

    def draw_table(self) -> Table:
        rng = self.schema_rng
        name, key = self.new_name("t"), rng.choice(self.keys)
        # With more types to choose from, tables are wider.
        column_count = rng.randint(1, 4 * len(self.types) // len(PORTABLE_TYPES))
        return Table(name, key, {self.new_name("c"): rng.choice(list(self.types)) for _ in range(column_count)}, self.key_letters)

    def draw_foreign_key(self) -> ForeignKey | None:
        """Only ledgers are parents, because they are never dropped or truncated. They can form a chain."""
        rng = self.foreign_key_rng
        parents = [table for table in self.tables if table.is_ledger]
        if not self.has_foreign_keys or not parents or rng.random() < 0.5:
            return None
        return ForeignKey(rng.choice(parents), *rng.choices(["CASCADE", "SET NULL"], [3, 1], k=2))

    def create(self, table: Table) -> None:
        table.foreign_key = None if table.is_shard else self.draw_foreign_key()
        columns = ", ".join(f"{name} {self.sql_type(type_name)}" for name, type_name in table.types().items())
        if table.foreign_key:
            columns += f", {table.foreign_key.sql()}"
        statement = f"CREATE TABLE {table.name} ({columns}, PRIMARY KEY ({', '.join(table.key)}))"
        if self.source.kind == "postgres" and (table.is_ledger or self.schema_rng.random() < 0.5):
            statement += f"; ALTER TABLE {table.name} REPLICA IDENTITY FULL"
        if self.has_automatic_values and not table.is_shard:
            statement += self.source.automatic_values(table.name, table.key)
        self.run_ddl(statement)

        self.tables.append(table)
        if pair_count := self.schema_rng.choice([0, 3, 10, 30, 150]):
            self.source.execute(self.insert(table, [1] * pair_count + [-1] * pair_count))

    def shards(self) -> list[Table]:
        return [table for table in self.tables if table.is_shard]

    def alter(self, table: Table, clause: str, removed: str | None, added: dict[str, str]) -> None:
        """Alters all shards alike, with transactions while they are at different versions."""
        for altered in self.shards() if table.is_shard else [table]:
            self.run_ddl(f"ALTER TABLE {altered.name} {clause}")
            altered.columns = {name: type_name for name, type_name in altered.columns.items() if name != removed} | added
            self.transaction()

    def draw_column(self, is_eligible: Callable[[str], object] = lambda type_name: True) -> tuple[Table, str]:
        while not (columns := [(table, name) for table in self.tables for name, type_name in table.columns.items() if is_eligible(type_name)]):
            self.add_column()
        return self.schema_rng.choice(columns)

    def draw_plain_table(self) -> Table:
        while not (tables := [table for table in self.tables if not table.is_ledger and not table.is_shard]):
            self.create(self.draw_table())
        return self.schema_rng.choice(tables)

    def new_table(self) -> None:
        self.create(self.draw_table())

    def new_shard(self) -> None:
        model = (self.shards() or [self.draw_table()])[0]
        self.create(Table(self.new_name("shard"), self.shard_key, dict(model.columns), self.key_letters, is_shard=True))

    def drop_table(self) -> Table:
        table = self.draw_plain_table()
        self.tables.remove(table)
        self.run_ddl(f"DROP TABLE {table.name}")
        return table

    def recreate_table(self) -> None:
        table = self.drop_table()
        self.create(Table(table.name, table.key, table.columns, self.key_letters))

    def rename_table(self) -> None:
        table = self.draw_plain_table()
        name = self.new_name("t")
        self.run_ddl(f"ALTER TABLE {table.name} RENAME TO {name}")
        table.name = name

    def replace_key(self) -> None:
        """Adds and fills the columns of another key, switches to it, and drops those of the old one."""
        table = self.draw_plain_table()
        old_key = table.key
        drawn = self.schema_rng.choice([key for key in self.keys if set(key) != set(old_key)])
        rekeyed = replace(table, key={name: old_key.get(name, type_name) for name, type_name in drawn.items()})
        for name, type_name in rekeyed.key.items():
            if name not in old_key:
                self.run_ddl(f"ALTER TABLE {table.name} ADD {name} {type_name}")

        updates = [f"UPDATE {table.name} SET {rekeyed.key_sql(number, ', ')} WHERE {table.key_sql(number)}" for number in table.amounts]
        self.source.execute("; ".join(["BEGIN", *updates, "COMMIT"]))
        self.run_ddl(f"ALTER TABLE {table.name} {self.source.drop_key_clause(table.name)}, ADD PRIMARY KEY ({', '.join(rekeyed.key)})")
        for name in old_key:
            if name not in rekeyed.key:
                self.run_ddl(f"ALTER TABLE {table.name} DROP {name}")
        table.key = rekeyed.key

    def truncate(self) -> None:
        table = self.schema_rng.choice([self.draw_plain_table(), *self.shards()[:1]])
        table.amounts.clear()
        self.run_ddl(f"TRUNCATE TABLE {table.name}")

    def add_column(self) -> None:
        rng = self.schema_rng
        name = self.new_name("c")
        type_name = rng.choice(list(self.types))
        clause = f"ADD {name} {self.sql_type(type_name)}"
        if self.types[type_name].can_have_default and rng.random() < 0.6:
            clause += f" DEFAULT {self.types[type_name].draw(rng, self.letters)}"
        if self.source.kind == "mysql":
            clause += rng.choice(["", " FIRST", " AFTER amount"])
        self.alter(rng.choice(self.tables), clause, None, {name: type_name})

    def drop_column(self) -> None:
        table, name = self.draw_column()
        self.alter(table, f"DROP {name}", name, {})

    def replace_column(self) -> None:
        """The catalog looks the same afterwards, but the values are gone."""
        table, name = self.draw_column()
        self.alter(table, f"DROP {name}, ADD {name} {self.sql_type(table.columns[name])}", None, {})

    def rename_column(self) -> None:
        table, name = self.draw_column()
        new_name = self.new_name("c")
        self.alter(table, f"RENAME COLUMN {name} TO {new_name}", name, {new_name: table.columns[name]})

    def widen_column(self) -> None:
        table, name = self.draw_column(lambda type_name: self.types[type_name].wider)
        wider = self.types[table.columns[name]].wider
        self.alter(table, self.source.retype_clause(name, wider), None, {name: wider})
