"""Generates random queries over small tables from a seed.

A query is a tree of relations, each a SELECT over others. Results depend only on the input rows: every ORDER BY is total,
no row is late, and all arithmetic is exact. A seed's query can be written in several `STYLES`, which all have the same rows.
"""

import datetime
import random
import re
from collections.abc import Sequence
from dataclasses import dataclass

MINUTE = 60
KEYS = ["ada", "bob", "cy", "dee", ""]
ZONES = ["UTC", "Europe/Berlin", "America/St_Johns", "Asia/Kathmandu"]
STYLES = ["unqualified columns", "qualified tables", "quoted aliases", "subqueries", "views", "wider types"]
# The nested columns of the views `nested_a` and `nested_b`, and the accesses that yield their plain values.
NESTED = (
    "ARRAY[id, n] AS ns, MAP['k', k, 'u', UPPER(k)] AS ks, CAST(ROW(k, ROW(p)) AS ROW<k STRING, inside ROW<p DECIMAL(6, 2)>>) AS r, "
    "ARRAY[CAST(ROW(n, ARRAY[id]) AS ROW<_n INT, ids ARRAY<INT>>)] AS rs"
)
ACCESSES = [("ns[1]", "int"), ("ns[2]", "int"), ("ns[3]", "int"), ("ks['k']", "text"), ("ks['u']", "text"), ("r.k", "text"), ("r['k']", "text")]
ACCESSES += [("r.inside.p", "decimal"), ("rs[1]._n", "int"), ("rs[1].ids[1]", "int")]


@dataclass
class Relation:
    """A query with its columns; of an `append` one no row changes, and `rowtime` names its time attribute."""

    sql: str
    columns: list
    append: bool = True
    rowtime: str = ""
    accesses: Sequence[tuple[str, str]] = ()

    def values(self):
        """The columns, and the elements and fields of nested columns, with their types."""
        return [*self.columns, *self.accesses]

    def of(self, *types):
        return [name for name, kind in self.values() if kind in types]


def rows(seed, table):
    """The rows of a table, as lines of CSV. The times of a table are all different."""
    choose = random.Random(f"{seed} {table}")
    some = lambda value: "" if choose.random() < 0.12 else value
    lines, second = [], 0
    for number in range(choose.randint(1, 40)):
        second += choose.randint(1, 5 * MINUTE)
        at = f"2024-03-01 {10 + second // 3600:02}:{second // 60 % 60:02}:{second % 60:02}.{number:03}"
        price = f"{choose.randint(-300, 900) / 100:.2f}"
        lines.append(f"{some(choose.randint(1, 12))},{some(choose.choice(KEYS[:4]))},{some(choose.randint(-5, 20))},{some(price)},{at}")
    # Out of order, within what the watermark allows.
    return sorted(lines, key=lambda line: (line[-12:-7], choose.random()))


def many_rows(seed, table, count):
    """`count` rows of a table, in the order of their times. Keys grow with the count, so that joins grow no faster."""
    choose = random.Random(f"{seed} {table}")
    for number in range(count):
        at = datetime.datetime(2024, 3, 1, 10) + datetime.timedelta(milliseconds=number * (180 * MINUTE * 1000 // count))
        key, price = f"{choose.choice(KEYS[:4])}{choose.randrange(count // 8)}", f"{choose.randint(-300, 900) / 100:.2f}"
        values = [choose.randint(1, count // 2), key, choose.randint(-5, count // 2), price]
        fields = ["" if choose.random() < 0.002 else str(value) for value in values]
        yield ",".join([*fields, at.isoformat(" ", "milliseconds")])


def tables(directory, style=""):
    """The statements that declare the tables `a` and `b`, and `local_a`, which has the rows of `a` with a TIMESTAMP_LTZ."""
    columns = "id INT, k STRING, n INT, p DECIMAL(6, 2), ts TIMESTAMP(3)"
    of_a = columns.replace("INT", "BIGINT").replace("(6, 2)", "(12, 2)") if style == "wider types" else columns
    watermark = "WATERMARK FOR ts AS ts - INTERVAL '1' HOUR"
    local = f"{of_a.replace('ts TIMESTAMP', 'wall TIMESTAMP')}, ts AS CAST(wall AS TIMESTAMP_LTZ(3))"
    options = "'connector' = 'filesystem', 'format' = 'csv', 'csv.null-literal' = ''"
    declared = [("a", of_a, "a"), ("b", columns, "b"), ("local_a", local, "a")]
    return [f"CREATE TABLE {name} ({of}, {watermark}) WITH ({options}, 'path' = '{directory}/{files}')" for name, of, files in declared]


class Generator:
    """`flink`: without what Flink 2.3.0 gets wrong in streaming mode: INTERSECT ALL and EXCEPT ALL, Top-1 below others, and what a subquery
    without rows says as a value, for which it gives no rows at all."""

    def __init__(self, seed, flink=False, style=""):
        self.random, self.names, self.flink, self.style = random.Random(seed), 0, flink, style
        self.views, self.last_alias = [], ""
        # Windows over rows that change have those that were there when the window ended: a batch knows of no such moment.
        self.same_in_batch = True

    def name(self, letter="c"):
        self.names += 1
        return f"`from {letter}.{self.names}`" if self.style == "quoted aliases" else f"{letter}{self.names}"

    def one(self, *choices):
        return self.random.choice(choices)

    def statements(self, directory):
        """The settings, the declarations and the query."""
        zone, query = self.one(*ZONES), self.relation(self.random.randint(1, 3)).sql
        nested = [f"CREATE VIEW nested_{name} AS SELECT *, {NESTED} FROM {name}" for name in "ab"]
        return [f"SET 'table.local-time-zone' = '{zone}'", *tables(directory, self.style), *nested, *self.views, query]

    def view(self, query):
        self.views.append(f"CREATE VIEW v{len(self.views)} AS {query}")
        return f"v{len(self.views) - 1}"

    def table(self, nested=False):
        columns = [("id", "int"), ("k", "text"), ("n", "int"), ("p", "decimal"), ("ts", "time")]
        nested = nested or self.random.random() < 0.4
        name = "default_catalog.default_database." * (self.style == "qualified tables") + "nested_" * nested + self.one("a", "b")
        return Relation(name, columns, rowtime="ts", accesses=ACCESSES if nested else ())

    def relation(self, depth):
        if depth == 0:
            return self.table()
        kinds = [self.projection, self.aggregation, self.join, self.set_operation, self.top, self.member, self.distinct]
        kinds += [self.window, self.changing_window, self.over, self.grouping_sets, self.scalar_subquery, self.qualify, self.told]
        kinds += [self.nested_grouping, self.unnest, self.having_subquery, self.correlated, self.lookup_join, self.temporal_join]
        kinds += [self.interval_join, self.window_join, self.using_join, self.local_window, self.pattern, self.limit]
        kinds += [self.updating_over, self.top_with_ties]
        kind = self.random.choice(kinds)
        relation = kind(depth - 1)
        has_one_source = kind in (self.projection, self.aggregation, self.distinct, self.grouping_sets, self.qualify, self.nested_grouping)
        if self.style == "unqualified columns" and has_one_source:
            relation.sql = re.sub(rf"\b{self.last_alias}\.", "", relation.sql)
        return relation

    def source(self, relation, alias=None):
        """A relation in FROM."""
        alias = alias or self.name("t")
        text = relation.sql if " " not in relation.sql else f"({relation.sql})"
        if self.style == "subqueries":
            text = f"(SELECT * FROM {text})"
        if self.style == "views":
            text = self.view(f"SELECT * FROM {text}")
        self.last_alias = alias
        return f"{text} AS {alias}", alias

    # Expressions

    def literal(self, kind):
        return {
            "int": str(self.random.randint(-3, 15)),
            "decimal": f"{self.random.randint(-200, 800) / 100:.2f}",
            "text": f"'{self.random.choice(KEYS)}'",
            "time": f"TIMESTAMP '2024-03-01 1{self.random.randint(0, 2)}:{self.random.randint(10, 59)}:00'",
        }[kind]

    def value(self, relation, alias, kind, depth=1):
        columns = relation.of(kind)
        if depth == 0 or self.random.random() < 0.4:
            return f"{alias}.{self.random.choice(columns)}" if columns and self.random.random() < 0.85 else self.literal(kind)
        inner = lambda of: self.value(relation, alias, of, depth - 1)
        general = [
            lambda: f"COALESCE({inner(kind)}, {self.literal(kind)})",
            lambda: f"CASE WHEN {self.condition(relation, alias, depth - 1)} THEN {inner(kind)} ELSE {inner(kind)} END",
            lambda: f"NULLIF({inner(kind)}, {self.literal(kind)})",
        ]
        own = {
            "int": [
                lambda: f"({inner('int')} {self.one('+', '-', '*')} {self.literal('int')})",
                lambda: f"CHAR_LENGTH({inner('text')})",
                lambda: f"MOD({inner('int')}, {self.random.randint(2, 7)})",
                lambda: f"ABS({inner('int')})",
            ],
            "decimal": [
                lambda: f"CAST({inner('decimal')} {self.one('+', '-')} {self.literal('decimal')} AS DECIMAL(6, 2))",
                lambda: f"TRY_CAST({inner('int')} AS DECIMAL(6, 2))",
            ],
            "text": [
                lambda: f"UPPER({inner('text')})",
                lambda: f"SUBSTRING({inner('text')}, {self.random.randint(1, 3)})",
                lambda: f"CONCAT({inner('text')}, {self.literal('text')})",
                lambda: f"CAST({inner(self.one('int', 'decimal'))} AS STRING)",
            ],
            "time": [lambda: f"({inner('time')} + INTERVAL '{self.random.randint(1, 50)}' MINUTE)"],
        }[kind]
        return self.random.choice(general + own * 2)()

    def condition(self, relation, alias, depth=1):
        kind = self.random.choice([kind for _, kind in relation.columns])
        left = self.value(relation, alias, kind, depth)
        if depth > 0 and self.random.random() < 0.25:
            words = self.one("AND", "OR")
            return f"({self.condition(relation, alias, 0)} {words} {self.condition(relation, alias, 0)})"
        return self.random.choice([
            lambda: f"{left} {self.one('=', '<>', '<', '<=', '>', '>=')} {self.value(relation, alias, kind, 0)}",
            lambda: f"{left} IS {self.one('', 'NOT ')}NULL",
            lambda: f"{left} BETWEEN {self.literal(kind)} AND {self.literal(kind)}",
            lambda: f"{left} {self.one('', 'NOT ')}IN ({self.literal(kind)}, {self.literal(kind)})",
            lambda: f"NOT ({left} = {self.literal(kind)})",
        ])()

    def aggregate(self, relation, alias):
        """An aggregate with its type. Those of a text are by order, not by what came first."""
        kind = self.random.choice([kind for _, kind in relation.columns])
        value = self.value(relation, alias, kind, self.random.randint(0, 1))
        distinct = self.one("", "", "DISTINCT ")
        choices = [("COUNT(*)", "int"), (f"COUNT({distinct}{value})", "int"), (f"{self.one('MIN', 'MAX')}({value})", kind)]
        if kind == "int":
            choices += [(f"SUM({distinct}{value})", "int")] * 2
        if kind == "decimal":
            choices += [(f"CAST(SUM({value}) AS DECIMAL(6, 2))", "decimal")]
        call, kind = self.random.choice(choices)
        if self.random.random() < 0.15 and not call.startswith("CAST"):
            call += f" FILTER (WHERE {self.condition(relation, alias, 0)})"
        return call, kind

    # Relations

    def projection(self, depth):
        inner = self.relation(depth)
        source, alias = self.source(inner)
        items, columns = [], []
        for name, kind in inner.columns:
            if name == inner.rowtime or self.random.random() < 0.6:
                items.append(f"{alias}.{name}")
                columns.append((name, kind))
        for _ in range(self.random.randint(0 if items else 1, 2)):
            kind, name = self.one("int", "text", "decimal"), self.name()
            items.append(f"{self.value(inner, alias, kind, 2)} AS {name}")
            columns.append((name, kind))
        where = f" WHERE {self.condition(inner, alias)}" if self.random.random() < 0.7 else ""
        return Relation(f"SELECT {', '.join(items)} FROM {source}{where}", columns, inner.append, inner.rowtime)

    def aggregation(self, depth):
        # Of rows that are all taken back, a stream has no total, but a batch has one.
        total = self.random.random() < 0.15
        inner = self.table() if total else self.relation(depth)
        source, alias = self.source(inner)
        keys = [] if total else self.random.sample([c for c in inner.columns if c[1] != "time"] or inner.columns, 1)
        items, columns = [f"{alias}.{name}" for name, _ in keys], list(keys)
        for _ in range(self.random.randint(1, 3)):
            (call, kind), name = self.aggregate(inner, alias), self.name()
            items.append(f"{call} AS {name}")
            columns.append((name, kind))
        group = f" GROUP BY {alias}.{keys[0][0]}" if keys else ""
        having = f" HAVING COUNT(*) > {self.random.randint(0, 4)}" if keys and self.random.random() < 0.3 else ""
        return Relation(f"SELECT {', '.join(items)} FROM {source}{group}{having}", columns, False)

    def grouping_sets(self, depth):
        sets = self.one("ROLLUP ({0}, {1})", "CUBE ({0}, {1})", "GROUPING SETS (({0}), ({1}))", "GROUPING SETS (({0}, {1}), ({1}))")
        # The others have the set (), which is a total as well.
        inner = self.relation(depth) if sets.startswith("G") else self.table()
        source, alias = self.source(inner)
        if len(inner.columns) < 2:
            return self.aggregation(depth)
        (a, a_kind), (b, b_kind) = self.random.sample(inner.columns, 2)
        sets = sets.format(f"{alias}.{a}", f"{alias}.{b}")
        (call, kind), name, of_a, of_b = self.aggregate(inner, alias), self.name(), self.name(), self.name()
        items = f"{alias}.{a} AS {of_a}, {alias}.{b} AS {of_b}, {call} AS {name}"
        return Relation(f"SELECT {items} FROM {source} GROUP BY {sets}", [(of_a, a_kind), (of_b, b_kind), (name, kind)], False)

    def distinct(self, depth):
        inner = self.relation(depth)
        source, alias = self.source(inner)
        columns = self.random.sample(inner.columns, self.random.randint(1, len(inner.columns)))
        return Relation(f"SELECT DISTINCT {', '.join(f'{alias}.{name}' for name, _ in columns)} FROM {source}", columns, False)

    def join(self, depth):
        left, right = self.relation(depth), self.relation(self.random.randint(0, depth))
        pairs = [(a, b) for a, kind in left.values() for b, other in right.values() if kind == other and kind in ("int", "text")]
        if not pairs:
            return self.projection(depth)
        (a, b), (l, x), (r, y) = self.random.choice(pairs), self.source(left), self.source(right)
        kind = self.one("JOIN", "JOIN", "LEFT JOIN", "RIGHT JOIN", "FULL JOIN")
        on = f"{x}.{a} = {y}.{b}"
        if kind != "FULL JOIN" and self.random.random() < 0.3:
            on += f" AND {self.condition(left, x, 0)}"
        items, columns = [], []
        for alias, inner in ((x, left), (y, right)):
            for name, of in self.random.sample(inner.columns, self.random.randint(1, min(3, len(inner.columns)))):
                renamed = self.name()
                # A time attribute is none behind a join.
                items.append(f"{f'CAST({alias}.{name} AS TIMESTAMP(3))' if of == 'time' else f'{alias}.{name}'} AS {renamed}")
                columns.append((renamed, of))
        return Relation(f"SELECT {', '.join(items)} FROM {l} {kind} {r} ON {on}", columns, False)

    def set_operation(self, depth):
        sides, kinds = [], [self.one("int", "text") for _ in range(self.random.randint(1, 2))]
        names = [self.name() for _ in kinds]
        for _ in range(2):
            inner = self.relation(self.random.randint(0, depth))
            source, alias = self.source(inner)
            items = [f"{self.value(inner, alias, kind)} AS {name}" for kind, name in zip(kinds, names)]
            sides.append(f"SELECT {', '.join(items)} FROM {source}")
        words = self.one("UNION ALL", "UNION", "INTERSECT", "EXCEPT", "INTERSECT ALL", "EXCEPT ALL")
        words = words if self.flink is False or words == "UNION ALL" else words.removesuffix(" ALL")
        return Relation(f"{sides[0]} {words} {sides[1]}", list(zip(names, kinds)), False)

    def top(self, depth):
        inner = self.relation(depth)
        source, alias = self.source(inner)
        partition = self.random.choice(inner.values())[0]
        order = ", ".join(f"{alias}.{name}{self.one('', ' DESC')}" for name, _ in self.random.sample(inner.columns, len(inner.columns)))
        number, outer = self.name("r"), self.name("t")
        by = f"PARTITION BY {alias}.{partition} " if self.random.random() < 0.8 else ""
        inside = f"SELECT {alias}.*, ROW_NUMBER() OVER ({by}ORDER BY {order}) AS {number} FROM {source}"
        columns = inner.columns + ([(number, "int")] if self.random.random() < 0.5 else [])
        items = ", ".join(f"{outer}.{name}" for name, _ in columns)
        return Relation(f"SELECT {items} FROM ({inside}) AS {outer} WHERE {number} <= {self.random.randint(2 if self.flink else 1, 3)}", columns, False)

    def qualify(self, depth):
        inner = self.relation(depth)
        source, alias = self.source(inner)
        partition = self.random.choice(inner.values())[0]
        order = ", ".join(f"{alias}.{name}{self.one('', ' DESC')}" for name, _ in self.random.sample(inner.columns, len(inner.columns)))
        number = f"ROW_NUMBER() OVER (PARTITION BY {alias}.{partition} ORDER BY {order})"
        return Relation(f"SELECT {alias}.* FROM {source} QUALIFY {number} <= {self.random.randint(2 if self.flink else 1, 3)}", inner.columns, False)

    def told(self, depth):
        """What a subquery says as a value; it may have no rows."""
        inner, other = self.relation(depth), self.table()
        (source, x), (others, y), name = self.source(inner), self.source(other), self.name()
        numbers = [column for column, kind in inner.columns if kind == "int"]
        rows = f"FROM {others}"
        if not self.flink:
            rows += f" WHERE {y}.id {self.one('>', '<')} {self.one(0, 3, 100)}"
        value = f"EXISTS (SELECT 1 {rows})"
        if numbers:
            left = f"{x}.{self.random.choice(numbers)}"
            value = self.one(value, *(f"{left} {word} (SELECT {y}.n {rows})" for word in ("IN", "NOT IN", "> ANY", "<= ALL")))
        return Relation(f"SELECT {x}.*, CAST({value} AS INT) AS {name} FROM {source}", [*inner.columns, (name, "int")], False)

    def member(self, depth):
        inner, other = self.relation(depth), self.relation(self.random.randint(0, depth))
        pairs = [(a, b) for a, kind in inner.values() for b, of in other.values() if kind == of and kind in ("int", "text")]
        if not pairs:
            return self.projection(depth)
        (a, b), (source, x), (others, y) = self.random.choice(pairs), self.source(inner), self.source(other)
        where = self.one(
            f"{x}.{a} IN (SELECT {y}.{b} FROM {others})",
            f"{x}.{a} NOT IN (SELECT {y}.{b} FROM {others} WHERE {y}.{b} IS NOT NULL)",
            f"EXISTS (SELECT 1 FROM {others} WHERE {y}.{b} = {x}.{a})",
            f"NOT EXISTS (SELECT 1 FROM {others} WHERE {y}.{b} = {x}.{a})",
        )
        return Relation(f"SELECT {x}.* FROM {source} WHERE {where}", inner.columns, False)

    def scalar_subquery(self, depth):
        inner, other = self.relation(depth), self.table()
        (source, x), (others, y) = self.source(inner), self.source(other)
        (call, kind), name = self.aggregate(other, y), self.name()
        if self.random.random() < 0.5:
            left = self.value(inner, x, kind, 0)
            return Relation(f"SELECT {x}.* FROM {source} WHERE {left} <= (SELECT {call} FROM {others})", inner.columns, False)
        return Relation(f"SELECT {x}.*, (SELECT {call} FROM {others}) AS {name} FROM {source}", [*inner.columns, (name, kind)], False)

    def window(self, depth):
        table = self.table()
        function = self.one("TUMBLE({}, INTERVAL '20' MINUTE)", "HOP({}, INTERVAL '10' MINUTE, INTERVAL '30' MINUTE)",
                            "CUMULATE({}, INTERVAL '10' MINUTE, INTERVAL '1' HOUR)", "SESSION({}, INTERVAL '3' MINUTE)")
        alias, key = self.name("t"), self.one("k", "id", "")
        items, columns, group = [], [], ["window_start", "window_end"]
        if key:
            group.append(key)
            items.append(key)
            columns.append((key, dict(table.columns)[key]))
        for _ in range(self.random.randint(1, 2)):
            (call, kind), name = self.aggregate(table, alias), self.name()
            items.append(f"{call} AS {name}")
            columns.append((name, kind))
        start = self.name()
        items.append(f"window_start AS {start}")
        columns.append((start, "time"))
        of = function.format(f"TABLE {table.sql}, DESCRIPTOR(ts)")
        return Relation(f"SELECT {', '.join(items)} FROM TABLE({of}) AS {alias} GROUP BY {', '.join(group)}", columns)

    def changing_window(self, depth):
        """Windows over the last row of each key, Top-N, or rows whose time went through a grouping."""
        self.same_in_batch = False
        table, alias, number = self.table(), self.name("t"), self.name("r")
        order = self.one("ts DESC", "n DESC, ts", "p, ts")
        # As the others, without Top-1 by another order than time.
        ranks = 1 if order == "ts DESC" else self.random.randint(2, 3)
        ranked = f"SELECT *, ROW_NUMBER() OVER (PARTITION BY {self.one('k', 'id')} ORDER BY {order}) AS {number} FROM {table.sql}"
        source = self.one(
            f"SELECT ts, k, n FROM ({ranked}) WHERE {number} <= {ranks}",
            f"SELECT ts, k, n FROM ({ranked}) WHERE {number} <= {ranks}",
            f"SELECT DISTINCT ts, k, n FROM {table.sql}",
            f"SELECT ts, k, COUNT(*) AS n FROM {table.sql} GROUP BY ts, k",
        )
        window = self.one("TUMBLE(ts, INTERVAL '20' MINUTE)", "HOP(ts, INTERVAL '10' MINUTE, INTERVAL '30' MINUTE)")
        start = window.replace("(", "_START(", 1)
        names = [self.name(), self.name(), self.name()]
        items = f"{start} AS {names[0]}, COUNT(*) AS {names[1]}, SUM({alias}.n) AS {names[2]}"
        return Relation(f"SELECT {items} FROM ({source}) AS {alias} GROUP BY {window}", [(names[0], "time"), (names[1], "int"), (names[2], "int")])

    def over(self, depth):
        table = self.table()
        alias, name = self.name("t"), self.name()
        frame = self.one(f"ROWS BETWEEN {self.random.randint(1, 5)} PRECEDING AND CURRENT ROW", "ROWS UNBOUNDED PRECEDING",
                         f"RANGE BETWEEN INTERVAL '{self.random.randint(1, 30)}' MINUTE PRECEDING AND CURRENT ROW")
        call, kind = self.one(("COUNT(*)", "int"), (f"SUM({alias}.n)", "int"), (f"MAX({alias}.k)", "text"), (f"MIN({alias}.p)", "decimal"))
        by = self.one("PARTITION BY k ", "PARTITION BY id ", "")
        items = f"{alias}.id, {alias}.k, {call} OVER ({by}ORDER BY ts {frame}) AS {name}"
        return Relation(f"SELECT {items} FROM {table.sql} AS {alias}", [("id", "int"), ("k", "text"), (name, kind)])

    def updating_over(self, depth):
        """An OVER window whose results change, which Flink runs only in batch mode."""
        if self.flink:
            return self.projection(depth)
        inner = self.relation(depth)
        (source, x), name = self.source(inner), self.name()
        first, *others = (f"{x}.{column}" for column, _ in self.random.sample(inner.columns, len(inner.columns)))
        by = self.one("", f"PARTITION BY {x}.{self.one(*inner.columns)[0]}")
        ties = f"{by} ORDER BY {first} DESC"
        total = ", ".join([ties, *(column + self.one("", " DESC") for column in others)])
        column, kind = self.one(*inner.columns)
        rows = f"ROWS BETWEEN {self.one('UNBOUNDED', 1, 3)} PRECEDING AND {self.one('CURRENT ROW', '2 FOLLOWING', 'UNBOUNDED FOLLOWING')}"
        call, kind = self.one(
            (f"COUNT({x}.{column}) OVER ({self.one(by, ties)})", "int"),
            (f"MAX({x}.{column}) OVER ({self.one(by, ties, f'{total} {rows}')})", kind),
            (f"{self.one('LAG', 'LEAD')}({x}.{column}) OVER ({total})", kind),
            (f"{self.one('RANK', 'DENSE_RANK')}() OVER ({ties})", "int"),
            (f"{self.one('ROW_NUMBER()', 'NTILE(3)')} OVER ({total})", "int"),
        )
        items = ", ".join(f"{x}.{column}" for column, _ in inner.columns)
        return Relation(f"SELECT {items}, {call} AS {name} FROM {source}", [*inner.columns, (name, kind)], False)

    def top_with_ties(self, depth):
        if self.flink:
            return self.projection(depth)
        inner = self.relation(depth)
        source, x = self.source(inner)
        window = f"PARTITION BY {x}.{self.one(*inner.columns)[0]} ORDER BY {x}.{self.one(*inner.columns)[0]}{self.one('', ' DESC')}"
        rank = f"{self.one('RANK', 'DENSE_RANK')}() OVER ({window})"
        return Relation(f"SELECT {x}.* FROM {source} QUALIFY {rank} <= {self.random.randint(1, 3)}", inner.columns, False)

    def nested_grouping(self, depth):
        """Groups by a nested value, and selects parts of it."""
        table = self.table(nested=True)
        source, alias = self.source(table)
        key, part, kind = self.one(("r", "r.inside.p", "decimal"), ("ns", "ns[2]", "int"), ("rs[1]", "rs[1]._n", "int"), ("ks['u']", "ks['u']", "text"))
        (call, of_call), names = self.aggregate(table, alias), [self.name(), self.name()]
        having = self.one("", f" HAVING {alias}.{part} IS NOT NULL")
        items = f"{alias}.{part} AS {names[0]}, {call} AS {names[1]}"
        return Relation(f"SELECT {items} FROM {source} GROUP BY {alias}.{key}{having}", [(names[0], kind), (names[1], of_call)], False)

    def unnest(self, depth):
        table = self.table(nested=True)
        (source, x), y, name = self.source(table), self.name("t"), self.name()
        join = self.one("CROSS JOIN UNNEST({}) AS {} ({})", "LEFT JOIN UNNEST({}) AS {} ({}) ON TRUE")
        join = join.format(f"{x}.{self.one('ns', 'rs[1].ids', 'rs[2].ids')}", y, name)
        return Relation(f"SELECT {x}.k, {y}.{name} FROM {source} {join}", [("k", "text"), (name, "int")])

    def having_subquery(self, depth):
        inner, other = self.relation(depth), self.table()
        (source, x), (others, y), (key, kind) = self.source(inner), self.source(other), self.one(*inner.values())
        if kind == "time":
            return self.projection(depth)
        names, column = [self.name(), self.name()], self.one(*other.of(kind))
        having = self.one(
            f"{x}.{key} IN (SELECT {y}.{column} FROM {others})",
            f"{x}.{key} NOT IN (SELECT {y}.{column} FROM {others} WHERE {y}.{column} IS NOT NULL)",
            f"COUNT(*) IN (SELECT {y}.id FROM {others})",
            f"COUNT(*) >= (SELECT MIN({y}.id) FROM {others})",
        )
        items = f"{x}.{key} AS {names[0]}, COUNT(*) AS {names[1]}"
        return Relation(f"SELECT {items} FROM {source} GROUP BY {x}.{key} HAVING {having}", [(names[0], kind), (names[1], "int")], False)

    def correlated(self, depth):
        inner, other = self.relation(depth), self.table()
        pairs = [(a, b) for a, kind in inner.values() for b, of in other.values() if kind == of != "time"]
        if not pairs:
            return self.projection(depth)
        (source, x), (others, y), lateral, name = self.source(inner), self.source(other), self.name("t"), self.name()
        (a, b), (c, d), (call, kind) = self.one(*pairs), self.one(*pairs), self.aggregate(other, y)
        rest = self.one("", f" AND {y}.{d} {self.one('<', '<>')} {x}.{c}", f" AND {self.condition(other, y, 0)}")
        rows = f"FROM {others} WHERE {y}.{b} = {x}.{a}{rest}"
        top = f"SELECT {y}.n AS {name} {rows} ORDER BY {y}.n DESC LIMIT 2"
        return self.one(
            Relation(f"SELECT {x}.*, (SELECT {call} {rows}) AS {name} FROM {source}", [*inner.columns, (name, kind)], False),
            Relation(f"SELECT {x}.* FROM {source} WHERE {self.one('', 'NOT ')}EXISTS (SELECT 1 {rows} GROUP BY {y}.k)", inner.columns, False),
            Relation(f"SELECT {x}.*, {lateral}.* FROM {source}, LATERAL ({top}) AS {lateral}", [*inner.columns, (name, "int")], False),
        )

    def joined(self, sides, text, append):
        """A join of these relations and aliases, with some of their values."""
        items, columns = [], []
        for inner, alias in sides:
            values = [value for value in inner.values() if value[1] != "time"]
            for value, kind in self.random.sample(values, min(2, len(values))):
                columns.append((self.name(), kind))
                items.append(f"{alias}.{value} AS {columns[-1][0]}")
        return Relation(f"SELECT {', '.join(items)} FROM {text}", columns, append)

    def lookup_join(self, depth):
        inner, other = self.relation(depth), self.table()
        # Flink's files are no lookup tables.
        if self.flink or not inner.of("int"):
            return self.projection(depth)
        (source, timed), x, y, clock = self.source(inner), self.name("t"), self.name("t"), self.name()
        on = f"{x}.{self.one(*inner.of('int'))} = {y}.id" + self.one("", f" AND {self.condition(other, y, 0)}")
        left = f"(SELECT {timed}.*, PROCTIME() AS {clock} FROM {source}) AS {x}"
        text = f"{left} {self.one('', 'LEFT ')}JOIN {other.sql} FOR SYSTEM_TIME AS OF {x}.{clock} AS {y} ON {on}"
        return self.joined([(inner, x), (other, y)], text, inner.append)

    def temporal_join(self, depth):
        self.same_in_batch = False
        left, right = self.table(), self.table()
        (source, x), y, number = self.source(left), self.name("t"), self.name("r")
        numbered = f"SELECT *, ROW_NUMBER() OVER (PARTITION BY id ORDER BY ts {self.one('DESC', 'DESC', 'ASC')}) AS {number} FROM {right.sql}"
        if self.flink:
            # Flink's temporal join matches a NULL key with a NULL key.
            numbered += " WHERE id IS NOT NULL"
        versions = self.view(f"SELECT * FROM ({numbered}) WHERE {number} = 1")
        on = f"{x}.{self.one(*left.of('int'))} = {y}.id"
        text = f"{source} {self.one('', 'LEFT ')}JOIN {versions} FOR SYSTEM_TIME AS OF {x}.ts AS {y} ON {on}"
        return self.joined([(left, x), (right, y)], text, True)

    def interval_join(self, depth):
        left, right = self.table(), self.table()
        (l, x), (r, y), kind = self.source(left), self.source(right), self.one("int", "text")
        bounds = f"{y}.ts - INTERVAL '{self.random.randint(0, 30)}' MINUTE AND {y}.ts + INTERVAL '{self.random.randint(1, 30)}' MINUTE"
        on = f"{x}.{self.one(*left.of(kind))} = {y}.{self.one(*right.of(kind))} AND {x}.ts BETWEEN {bounds}"
        return self.joined([(left, x), (right, y)], f"{l} {self.one('', 'LEFT ', 'RIGHT ', 'FULL ')}JOIN {r} ON {on}", True)

    def window_join(self, depth):
        left, right, x, y = self.table(), self.table(), self.name("t"), self.name("t")
        l, r = (f"(SELECT * FROM TABLE(TUMBLE(TABLE {table.sql}, DESCRIPTOR(ts), INTERVAL '20' MINUTE)))" for table in (left, right))
        on = f"{x}.k = {y}.{self.one(*right.of('text'))} AND {x}.window_start = {y}.window_start AND {x}.window_end = {y}.window_end"
        return self.joined([(left, x), (right, y)], f"{l} AS {x} {self.one('', 'LEFT ', 'FULL ')}JOIN {r} AS {y} ON {on}", True)

    def using_join(self, depth):
        (l, x), (r, y), names = self.source(self.table()), self.source(self.table()), [self.name(), self.name()]
        text = f"SELECT k, {x}.n AS {names[0]}, {y}.p AS {names[1]} FROM {l} {self.one('', 'LEFT ', 'RIGHT ', 'FULL ')}JOIN {r} USING (k, id)"
        return Relation(text, [("k", "text"), (names[0], "int"), (names[1], "decimal")], False)

    def local_window(self, depth):
        """Windows of a TIMESTAMP_LTZ in the session's time zone, possibly aggregated again."""
        names = [self.name(), self.name()]
        function = self.one("TUMBLE({}, INTERVAL '1' HOUR)", "TUMBLE({}, INTERVAL '1' DAY)", "CUMULATE({}, INTERVAL '30' MINUTE, INTERVAL '2' HOUR)")
        source = f"TABLE({function.format('TABLE local_a, DESCRIPTOR(ts)')})"
        if self.random.random() < 0.5:
            source = f"(SELECT window_start, window_end, k, SUM(n) AS n FROM {source} GROUP BY window_start, window_end, k)"
        text = f"SELECT window_end AS {names[0]}, SUM(n) AS {names[1]} FROM {source} GROUP BY window_start, window_end"
        return Relation(text, [(names[0], "time"), (names[1], "int")])

    def pattern(self, depth):
        table, alias, names = self.table(), self.name("t"), [self.name(), self.name()]
        value = self.one(*table.of("int"))
        measures = f"MEASURES LOW.{value} AS {names[0]}, COUNT(RISE.{value}) AS {names[1]}"
        define = f"DEFINE RISE AS RISE.{value} >= LOW.{value}, FALL AS FALL.{value} < LOW.{value}"
        clauses = f"PARTITION BY k ORDER BY ts {measures} AFTER MATCH SKIP PAST LAST ROW PATTERN (LOW RISE+ FALL) {define}"
        columns = [("k", "text"), (names[0], "int"), (names[1], "int")]
        return Relation(f"SELECT {alias}.* FROM {table.sql} MATCH_RECOGNIZE ({clauses}) AS {alias}", columns)

    def limit(self, depth):
        inner, common = self.relation(depth), self.name("w")
        (source, x), y = self.source(inner), self.name("t")
        items = ", ".join(f"{x}.{name}" for name, _ in inner.columns)
        order = ", ".join(f"{y}.{name}{self.one('', ' DESC')}" for name, _ in self.random.sample(inner.columns, len(inner.columns)))
        rows = f"SELECT * FROM {common} AS {y} ORDER BY {order} LIMIT {self.random.randint(2, 9)}"
        return Relation(f"WITH {common} AS (SELECT {items} FROM {source}) {rows}", inner.columns, False)
