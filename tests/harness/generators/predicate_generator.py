"""Random filter conditions, and rows whose values lie at and next to the constants of those conditions."""

import datetime
import decimal
import math
import random

COLUMNS = "id INT, i INT, b BIGINT, n DECIMAL(10, 2), f DOUBLE, ok BOOLEAN, d DATE, ms TIMESTAMP(3), us TIMESTAMP(6), tz TIMESTAMP_LTZ(6), s STRING, c CHAR(3)"
# The number of consecutive rows with similar values, so that a file or row group of that size has narrow bounds.
CLUSTER_ROWS = 4

# In New York, the clocks were set back at 06:00 UTC on 2024-11-03, and that day began at 04:00 UTC.
TIMES = [datetime.datetime.fromisoformat(text) for text in [
    "1969-12-31 23:59:59.999500", "1970-01-01 00:00:00", "2024-01-31 23:59:59.999999", "2024-02-01 00:00:00", "2024-11-03 01:30:00",
    "2024-11-03 03:59:59.500", "2024-11-03 04:00:00.000400", "2024-11-03 05:30:00.001", "2024-11-03 06:30:00", "2025-01-01 00:00:00"]]
STRINGS = ["", " ", "A", "AB", "\\N", "a", "a ", "a%", "a'b", "a\\b", "a_b", "ab", "abc", "b" * 70 + "x", "b" * 70 + "y", "ss", "ß", "ä", "äb", "😀"]
VALUES: dict[str, list] = {
    "i": [-2**31, -2**31 + 1, -11, -10, -1, 0, 1, 7, 8, 9, 10, 2**31 - 1],
    "b": [-2**63 + 1, -1, 0, 7, 8, 2**31, 2**53 + 1, 2**63 - 2],
    "n": [decimal.Decimal(text) for text in ["-99999999.99", "-1.01", "-1.00", "-0.01", "0.00", "0.99", "1.00", "7.50", "8.00"]],
    "f": [-math.inf, -1.5, -0.0, 0.0, math.nan, 0.5, 7.0, math.inf],
    "ok": [False, True],
    "d": sorted({time.date() for time in TIMES}),
    "ms": TIMES,
    "us": TIMES,
    "tz": TIMES,
    "s": STRINGS,
    "c": ["A", "a", "a  ", "ab", "ab ", "abc"],
}
NUMBER_CASTS = ["BIGINT", "INT", "TINYINT", "DECIMAL(30, 3)", "DECIMAL(5, 2)", "DECIMAL(20, 0)", "DOUBLE"]
TIME_CASTS = ["DATE", "TIMESTAMP(0)", "TIMESTAMP(3)", "TIMESTAMP(9)", "TIMESTAMP_LTZ(3)", "TIMESTAMP_LTZ(6)"]
STRING_CASTS = ["STRING", "VARCHAR(1)", "VARCHAR(5)", "CHAR(2)"]


def rows(seed: int, count: int) -> list[dict[str, object]]:
    rng = random.Random(seed)
    result: list[dict[str, object]] = []
    while len(result) < count:
        choices = {}
        for column, values in VALUES.items():
            start = rng.randrange(len(values))
            choices[column] = rng.choice([values[start:start + 1], values[start:start + 2], values[start:start + 2], [values[start], None], [None]])
        for _ in range(CLUSTER_ROWS):
            result.append({"id": len(result)} | {column: rng.choice(values) for column, values in choices.items()})
    return result


def quoted(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


class PredicateGenerator:
    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)

    def condition(self, depth: int = 2) -> str:
        kind = self.rng.choice(["test", "test", "AND", "OR", "NOT"]) if depth else "test"
        if kind == "test":
            return f"({self.test()})"
        if kind == "NOT":
            form = self.rng.choice(["NOT {}", "NOT {}", "NOT {}", "{} IS FALSE", "{} IS NOT TRUE"])
            return f"({form.format(self.condition(depth - 1))})"
        return f"({self.condition(depth - 1)} {kind} {self.condition(depth - 1)})"

    def test(self) -> str:
        column = self.rng.choice([*VALUES, "s"])
        operand = self.operand(column)
        negation = self.rng.choice(["", "NOT "])
        comparison = self.rng.choice(["=", "=", "<>", "<", "<=", ">", ">="])
        match self.rng.randrange(8):
            case 0:
                return f"{operand} IS {negation}NULL"
            case _ if column == "ok":
                return self.rng.choice(["ok", "ok = FALSE", "ok <> TRUE", "ok IS TRUE"])
            case 1 | 2 if column in ("s", "c"):
                prefix = self.rng.choice(VALUES[column])[:self.rng.choice([1, 2, 70])].replace("\\", "\\\\")
                return f"{operand} {negation}LIKE {quoted(prefix + self.rng.choice(['%', '%', '', '_', '%b']))}"
            case 3:
                members = [self.constant(column, operand) for _ in range(self.rng.choice([2, 3, 20]))]
                return f"{operand} {negation}IN ({', '.join(members + ['NULL'] * (self.rng.random() < 0.1))})"
            case 4:
                return f"{operand} {negation}BETWEEN {self.constant(column, operand)} AND {self.constant(column, operand)}"
            case 5:
                return f"{self.constant(column, operand)} {comparison} {operand}"
            case _:
                return f"{operand} {comparison} {self.constant(column, operand)}"

    def operand(self, column: str) -> str:
        if column == "ok" or self.rng.random() < 0.6:
            return column
        value = VALUES[column][0]
        casts = STRING_CASTS if isinstance(value, str) else TIME_CASTS if isinstance(value, datetime.date) else NUMBER_CASTS
        target = self.rng.choice(casts)
        # In a database, `d` and `ms` can be infinite, which is an error in a cast to nanoseconds.
        may_be_infinite = column in ("d", "ms") and target == "TIMESTAMP(9)"
        is_wide_enough = target == "DOUBLE" or (column in ("id", "i") and target not in ("TINYINT", "DECIMAL(5, 2)"))
        function = "TRY_CAST" if may_be_infinite or (casts is NUMBER_CASTS and not is_wide_enough) else "CAST"
        return f"{function}({column} AS {target})"

    def constant(self, column: str, operand: str) -> str:
        value = self.rng.choice(VALUES[column])
        if isinstance(value, str):
            return quoted(value)
        if isinstance(value, float):
            return f"CAST('{value}' AS DOUBLE)".replace("inf", "Infinity").replace("nan", "NaN")
        if not isinstance(value, datetime.date):
            return str(value + self.rng.choice([0, 0, 0, 0, 1, decimal.Decimal("0.005"), decimal.Decimal("-0.5")]))

        time = self.rng.choice(TIMES)
        if operand == "d" or operand.endswith("DATE)"):
            return f"DATE '{time.date()}'"
        text = time.isoformat(" ", self.rng.choice(["seconds", "milliseconds", "microseconds"]))
        return f"CAST(TIMESTAMP '{text}' AS TIMESTAMP_LTZ(6))" if column == "tz" and self.rng.random() < 0.7 else f"TIMESTAMP '{text}'"
