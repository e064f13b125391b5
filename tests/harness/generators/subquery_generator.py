"""Generates random correlated subqueries from a seed, in Flink SQL or in SQLite's dialect.

Every relation has the two INT columns `x` and `y`, and any expression may read the columns of all enclosing queries.
A seed yields the same query in both dialects. SQLite evaluates a subquery once per outer row, which is its definition,
so it shares no rewrite with the planner.
"""

import random
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")
Row = tuple[int | None, ...]
Columns = list[str]
TABLES = ["a", "b", "c"]
COMPARISONS = ["=", "=", "<>", "<", "<=", ">", ">="]


def rows(seed: int, table: str) -> list[Row]:
    """A few rows with duplicates and NULLs. The table `c` may be empty."""
    choose = random.Random(f"{seed} {table}")
    values = [None, 0, 1, 1, 2, 2, 3, 4]
    return [(choose.choice(values), choose.choice(values)) for _ in range(choose.randint(0 if table == "c" else 4, 7))]


class SubqueryGenerator:
    def __init__(self, seed: int, *, sqlite: bool) -> None:
        self.random, self.sqlite, self.aliases = random.Random(seed), sqlite, 0
        # In streaming mode, an uncorrelated aggregation without keys has no row while its input is empty.
        self.same_in_streaming = True

    def one(self, *choices: T) -> T:
        return self.random.choice(choices)

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def alias(self) -> tuple[str, Columns]:
        self.aliases += 1
        return f"t{self.aliases}", [f"t{self.aliases}.x", f"t{self.aliases}.y"]

    def query(self) -> str:
        source, own = self.source([], self.one(0, 0, 0, 1))
        depth = self.one(1, 1, 2, 2, 3)
        return self.one(
            lambda: f"SELECT {', '.join(own)} FROM {source} WHERE {self.predicate(own, [], depth)}",
            lambda: f"SELECT {', '.join(own)}, {self.subquery_value(own, [], depth)} FROM {source}",
            lambda: f"SELECT {', '.join(own)}, {self.subquery_value(own, [], depth)}, {self.subquery_value(own, [], 1)} FROM {source}",
            lambda: self.lateral([], depth + 1),
            lambda: self.grouped([], depth + 1),
            lambda: self.join([], depth + 1),
        )()

    # Expressions. `own` are the columns of the current query, and `outer` those of the enclosing ones.

    def value(self, own: Columns, outer: Columns, depth: int = 0) -> str:
        if depth > 0 and self.chance(0.25):
            return self.subquery_value(own, outer, depth)
        column, other = self.one(*own), self.one(*own, *outer, *outer, "1")
        return self.one(column, column, column, other, f"({column} + {other})", f"COALESCE({column}, {other})")

    def comparison(self, own: Columns, outer: Columns) -> str:
        left, right = self.one(*own), self.one(*(outer or [*own, "1", "2"]))
        distinct = "IS" if self.sqlite else "IS NOT DISTINCT FROM"
        return self.one(
            f"{left} = {right}",
            f"{left} = {right}",
            f"{left} + 1 = {right}",
            f"{left} {self.one(*COMPARISONS)} {right}",
            f"({left} {distinct} {right})",
            f"({self.one(left, right)} IS {self.one('', 'NOT ')}NULL)",
            f"{self.one(left, right)} {self.one(*COMPARISONS)} 2",
        )

    def condition(self, own: Columns, outer: Columns, depth: int) -> str:
        first, second, third = (self.comparison(own, outer) for _ in range(3))
        if depth > 0 and self.chance(0.4):
            predicate = self.predicate(own, outer, depth)
            return self.one(predicate, f"{first} AND {predicate}", f"({first} OR {predicate})")
        return self.one(first, first, f"{first} AND {second}", f"({first} OR {second})", f"(({first} AND {second}) OR ({third} AND {first}))")

    def predicate(self, own: Columns, outer: Columns, depth: int) -> str:
        """A condition with a subquery."""
        left, negated = self.value(own, outer, depth - 1), self.one("", "NOT ")
        if self.chance(0.2):
            return f"{left} {self.one(*COMPARISONS)} {self.scalar([*own, *outer], depth)}"
        relation, (alias, (x, y)) = self.relation([*own, *outer], depth), self.alias()
        source, operator, word = f"FROM ({relation}) AS {alias}", self.one(*COMPARISONS), self.one("ANY", "ALL")
        quantified = f"({left} {operator} {word} (SELECT {y} {source}))"
        if self.sqlite:
            decisive, result, otherwise = ("TRUE", "TRUE", "FALSE") if word == "ANY" else ("FALSE", "FALSE", "TRUE")
            where = f"EXISTS (SELECT 1 {source} WHERE ({left} {operator} {y}) IS"
            quantified = f"CASE WHEN {where} {decisive}) THEN {result} WHEN {where} NULL) THEN NULL ELSE {otherwise} END"
        return self.one(
            f"{negated}EXISTS ({relation})",
            f"({left} {negated}IN (SELECT {y} {source}))",
            f"({left} {negated}IN (SELECT {x} {source}))",
            f"(({left}, {self.one(*own)}) {negated}IN ({relation}))",
            quantified,
        )

    def subquery_value(self, own: Columns, outer: Columns, depth: int) -> str:
        if self.chance(0.5):
            return self.scalar([*own, *outer], depth)
        return f"CAST({self.predicate(own, outer, depth)} AS INT)"

    def scalar(self, outer: Columns, depth: int) -> str:
        source, own = self.source(outer, depth - 1)
        where = f"FROM {source} WHERE {self.condition(own, outer, depth - 1)}"
        if self.chance(0.25):
            return f"(SELECT {own[1]} {where} ORDER BY {own[0]}{self.one(' NULLS FIRST', ' DESC NULLS LAST')}, {own[1]} NULLS FIRST LIMIT 1)"
        value = self.aggregate(own, outer) + self.one("", "", f" + {self.one(*outer)}")
        return f"(SELECT {value} {where}{self.having(own, outer) if self.chance(0.25) else ''})"

    def aggregate(self, own: Columns, outer: Columns) -> str:
        argument = self.one(*own) + self.one("", "", f" + {self.one('1', *outer)}")
        return self.one("COUNT(*)", f"COUNT({argument})", f"SUM({argument})", f"MAX({argument})", f"MIN({argument})")

    def having(self, own: Columns, outer: Columns) -> str:
        self.same_in_streaming = False
        return f" HAVING {self.aggregate(own, outer)} {self.one(*COMPARISONS)} {self.one('0', '2', *outer)}"

    # Relations

    def source(self, outer: Columns, depth: int) -> tuple[str, Columns]:
        text = self.one(*TABLES) if depth <= 0 or self.chance(0.3) else f"({self.relation(outer, depth)})"
        alias, columns = self.alias()
        return f"{text} AS {alias}", columns

    def relation(self, outer: Columns, depth: int) -> str:
        kinds: list[Callable[[Columns, int], str]] = [self.selection, self.selection, self.grouped, self.total, self.join, self.join]
        kinds += [self.set_operation, self.limit, self.over, self.top, self.lateral, self.unnest, self.values]
        return self.one(*kinds)(outer, depth)

    def filtered(self, outer: Columns, depth: int) -> tuple[str, Columns]:
        source, own = self.source(outer, depth - 1)
        return f"FROM {source} WHERE {self.condition(own, outer, depth - 1)}", own

    def selection(self, outer: Columns, depth: int) -> str:
        source, own = self.filtered(outer, depth)
        return f"SELECT {self.one('', '', 'DISTINCT ')}{self.value(own, outer)} AS x, {self.value(own, outer, depth - 1)} AS y {source}"

    def grouped(self, outer: Columns, depth: int) -> str:
        source, own = self.filtered(outer, depth)
        call = self.aggregate(own, outer)
        if depth > 1 and self.chance(0.2):
            call = f"SUM({own[1]} + {self.subquery_value(own, outer, 1)})"
        having = f" HAVING {self.condition(own[:1], outer, depth - 1)}" if self.chance(0.6) else ""
        if depth > 1 and self.chance(0.3):
            rest, other = self.filtered([own[0], *outer], 1)
            having = f" HAVING {self.aggregate(own, [])} {self.one('', 'NOT ')}IN (SELECT {other[1]} {rest})"
        return f"SELECT {own[0]} AS x, {call} AS y {source} GROUP BY {own[0]}{having}"

    def total(self, outer: Columns, depth: int) -> str:
        self.same_in_streaming = False
        source, own = self.filtered(outer, depth)
        having = self.having(own, outer) if self.chance(0.3) else ""
        return f"SELECT {self.aggregate(own, outer)} AS x, {self.aggregate(own, outer)} AS y {source}{having}"

    def join(self, outer: Columns, depth: int) -> str:
        (left, of_left), (right, of_right) = self.source(outer, depth - 1), self.source(outer, depth - 1)
        kind, own = self.one("INNER", "LEFT", "RIGHT", "FULL"), [*of_left, *of_right]
        on = f"{self.one(*of_left)} {self.one('=', '=', '<')} {self.one(*of_right)}"
        if self.chance(0.6):
            on += f" AND {self.condition(own, outer, 0 if kind == 'FULL' else depth - 1)}"
        where = f" WHERE {self.condition(own, outer, 0)}" if self.chance(0.5) else ""
        return f"SELECT {self.one(*of_left)} AS x, {self.one(*of_right)} AS y FROM {left} {kind} JOIN {right} ON {on}{where}"

    def set_operation(self, outer: Columns, depth: int) -> str:
        operator = self.one("UNION ALL", "UNION", "INTERSECT", "EXCEPT")
        return f"{self.selection(outer, depth)} {operator} {self.selection(self.one(outer, []), depth - 1)}"

    def limit(self, outer: Columns, depth: int) -> str:
        source, (x, y) = self.filtered(outer, depth)
        return f"SELECT {x} AS x, {y} AS y {source} ORDER BY {y}{self.one(' NULLS FIRST', ' DESC NULLS LAST')}, {x} NULLS FIRST LIMIT {self.one(1, 2)}{self.one('', ' OFFSET 1')}"

    def over(self, outer: Columns, depth: int) -> str:
        self.same_in_streaming = False
        source, (x, y) = self.filtered(outer, depth)
        window = self.one(f"PARTITION BY {x}", f"ORDER BY {x} NULLS FIRST", f"PARTITION BY {x} ORDER BY {y} NULLS FIRST")
        return f"SELECT {x} AS x, {self.one('COUNT', 'SUM', 'MAX')}({y}) OVER ({window}) AS y {source}"

    def top(self, outer: Columns, depth: int) -> str:
        source, (x, y) = self.filtered(outer, depth)
        numbered = f"SELECT {x} AS x, {y} AS y, ROW_NUMBER() OVER (PARTITION BY {x} ORDER BY {y} DESC NULLS LAST) AS n {source}"
        alias, (x, y) = self.alias()
        return f"SELECT {x} AS x, {y} AS y FROM ({numbered}) AS {alias} WHERE {alias}.n <= {self.one(1, 2)}"

    def lateral(self, outer: Columns, depth: int) -> str:
        left, own = self.source(outer, depth - 2)
        relation, (alias, columns) = self.relation([*own, *outer], depth - 1), self.alias()
        right = f"LATERAL ({relation})"
        if self.sqlite:
            right = f"json_each((SELECT json_group_array(json_array(r.x, r.y)) FROM ({relation}) AS r))"
            columns = [f"json_extract({alias}.value, '$[{at}]')" for at in range(2)]
        on = self.one("TRUE", "TRUE", self.comparison(columns, own))
        return f"SELECT {self.one(*own)} AS x, {self.one(*columns)} AS y FROM {left} {self.one('', 'LEFT ')}JOIN {right} AS {alias} ON {on}"

    def unnest(self, outer: Columns, depth: int) -> str:
        source, own = self.source(outer, depth - 1)
        elements, (alias, _) = f"{self.value(own, outer)}, {self.value(own, outer)}", self.alias()
        right = f"json_each(json_array({elements})) AS {alias}" if self.sqlite else f"UNNEST(ARRAY[{elements}]) AS {alias} (`value`)"
        return f"SELECT {own[0]} AS x, {alias}.`value` AS y FROM {source} CROSS JOIN {right} WHERE {self.condition(own, outer, 0)}"

    def values(self, outer: Columns, depth: int) -> str:
        if not outer:
            return self.selection(outer, depth)
        first, second = (f"{self.value(outer, [])} AS x, {self.value(outer, [])} AS y" for _ in range(2))
        return self.one(f"SELECT {first}", f"SELECT {first} UNION ALL SELECT {second}")
