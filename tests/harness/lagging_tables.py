"""Draws a history of three related tables, and delivers each table's changes with its own lag.

The history satisfies the foreign keys after each transaction, and includes the cascaded changes. It has so few keys that
it reuses them all the time. The expected rows come from a model, not from a database.
"""

import copy
import json
import random
import uuid
from pathlib import Path
from typing import Any

from harness.constrained_mirror import jdbc_options
from harness.postgres import Postgres
from harness.runner import with_clause

TABLES = range(3)
KEY_COUNTS = [6, 15, 40]
INITIAL_TRANSACTIONS = 150
COLUMNS = "(id INT, parent INT, PRIMARY KEY (id) NOT ENFORCED)"
# For each table, the parent of each key.
State = list[dict[int, int | None]]


class History:
    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.parents = [rng.choice([None, None, None, *TABLES]), 0, 1]
        self.actions = rng.choices(["CASCADE", "SET NULL", "RESTRICT"], weights=[4, 1, 1], k=len(TABLES))
        self.states: list[State] = [[{} for _ in TABLES]]

    def draw_parent(self, state: State, table: int) -> int | None:
        parent = self.parents[table]
        if parent is None or not state[parent]:
            return None
        return self.rng.choice(list(state[parent]))

    def delete(self, state: State, table: int, key: int) -> None:
        """Moves most children to another parent, and applies the foreign key's action to the others."""
        state[table].pop(key, None)
        for child in (child for child in TABLES if self.parents[child] == table):
            for child_key in list(state[child]):
                if state[child].get(child_key) != key:
                    continue
                if self.rng.random() < 0.7:
                    state[child][child_key] = self.draw_parent(state, child)
                elif self.actions[child] == "SET NULL":
                    state[child][child_key] = None
                else:
                    self.delete(state, child, child_key)

    def extend(self, transactions: int) -> None:
        for _ in range(transactions):
            state = copy.deepcopy(self.states[-1])
            table = self.rng.choice(TABLES)
            key = self.rng.randrange(KEY_COUNTS[table])
            if key in state[table] and self.rng.random() < 0.6:
                self.delete(state, table, key)
            else:
                state[table][key] = self.draw_parent(state, table)
            self.states.append(state)


class LaggingTables:
    """A table comes from a file or through CDC. A requested snapshot gives its sink a parallelism of 1."""

    def __init__(self, seed: int, directory: str, source: Postgres, target: Any, kinds: list[str] | None = None) -> None:
        self.rng = rng = random.Random(seed)
        self.source = source
        self.target = target
        self.history = history = History(rng)
        self.kinds = kinds or rng.choices(["file", "cdc", "snapshot"], weights=[3, 1, 2], k=len(TABLES))
        self.positions = [0 for _ in TABLES]
        self.home = Path(directory, f"lag{seed}_{uuid.uuid4().hex[:4]}")
        self.names = [f"{self.home.name}_{table}" for table in TABLES]
        print(f"--param seeds={seed}..{seed + 1}: {self.kinds}, parents {history.parents}, {history.actions}")

        statements = [f"CREATE TABLE {name}_copy (id int PRIMARY KEY, parent int)" for name in self.names]
        for name, parent, action in zip(self.names, history.parents, history.actions, strict=True):
            (self.home / name).mkdir(parents=True)
            if parent is not None:
                statements.append(f"ALTER TABLE {name}_copy ADD FOREIGN KEY (parent) REFERENCES {self.names[parent]}_copy (id) ON DELETE {action}")
        target.ask(";".join(statements))
        source.ask(";".join(f"CREATE TABLE {name} (id int PRIMARY KEY, parent int); ALTER TABLE {name} REPLICA IDENTITY FULL" for name in self.names))

        history.extend(INITIAL_TRANSACTIONS)
        del history.states[1:-1]
        self.catch_up()

    def source_options(self, name: str, kind: str) -> dict[str, object]:
        if kind == "file":
            return {"connector": "filesystem", "path": self.home / name, "format": "debezium-json", "source.monitor-interval": "50 ms"}
        return {"connector": "postgres-cdc", "hostname": "127.0.0.1", "port": self.source.port, "username": "postgres", "password": "secret",
                "database-name": "postgres", "schema-name": "public", "table-name": name, "slot.name": name,
                "scan.snapshot.id": "1" if kind == "snapshot" else None}

    def script(self) -> str:
        statements = []
        for name, kind in zip(self.names, self.kinds, strict=True):
            sink = jdbc_options(self.target, f"{name}_copy") | {"sink.buffer-flush.max-rows": self.rng.choice([None, 1, 5])}
            statements.append(f"CREATE TEMPORARY TABLE {name} {COLUMNS} {with_clause(self.source_options(name, kind))};")
            statements.append(f"CREATE TEMPORARY TABLE {name}_copy {COLUMNS} {with_clause(sink)};")
        inserts = [f"INSERT INTO {name}_copy TABLE {name};" for name in self.rng.sample(self.names, len(TABLES))]
        return "\n".join([*statements, "EXECUTE STATEMENT SET BEGIN", *inserts, "END;"])

    def deliver(self, table: int, end: int) -> None:
        """Writes a table's changes up to the state with the index `end`."""
        name = self.names[table]
        events = []
        statements = []
        for position in range(self.positions[table], end):
            old, new = (state[table] for state in self.history.states[position:position + 2])
            for key in sorted({key for key, _ in old.items() ^ new.items()}):
                before, after = ({"id": key, "parent": rows[key]} if key in rows else None for rows in (old, new))
                events.append({"op": "u" if before and after else "d" if before else "c", "before": before, "after": after})
                upsert = f"INSERT INTO {name} VALUES ({key}, {json.dumps(new.get(key))}) ON CONFLICT (id) DO UPDATE SET parent = excluded.parent"
                statements.append(upsert if after else f"DELETE FROM {name} WHERE id = {key}")
        self.positions[table] = end

        if self.kinds[table] == "file":
            with (self.home / name / "changes.json").open("a") as file:
                file.writelines(json.dumps(event) + "\n" for event in events)
        elif statements:
            self.source.ask(";".join(statements))

    def diverge(self) -> None:
        """Extends the history. One table receives all of it, and the others little or nothing."""
        self.history.extend(self.rng.choice([5, 15, 40]))
        end = len(self.history.states) - 1
        leader = self.rng.choice([0, *TABLES])
        for table, position in enumerate(self.positions):
            self.deliver(table, end if table == leader else self.rng.choice([position, self.rng.randint(position, end)]))

    def catch_up(self) -> None:
        for table in self.rng.sample(TABLES, len(TABLES)):
            self.deliver(table, len(self.history.states) - 1)

    def difference(self) -> dict[str, list[str]]:
        state = self.history.states[-1]
        expected = {f"{table},{key},{-1 if parent is None else parent}" for table in TABLES for key, parent in state[table].items()}
        selects = [f"SELECT {table}, id, COALESCE(parent, -1) FROM {name}_copy" for table, name in enumerate(self.names)]
        actual = set(self.target.ask(" UNION ALL ".join(selects)))
        return {} if actual == expected else {"missing": sorted(expected - actual), "unexpected": sorted(actual - expected)}
