"""The column types, values and encodings that a workload draws."""

import datetime
import random
from collections.abc import Callable
from dataclasses import dataclass
from decimal import Decimal

EDGE_VALUE_SHARE = 0.05


@dataclass(frozen=True)
class Encoding:
    postgres: str
    mysql: str
    # In a legacy encoding, these characters have another order than in Unicode.
    letters: str


UTF8 = Encoding("UTF8", "utf8mb4", "ü東🎈")
LEGACY_ENCODINGS = [Encoding("WIN1251", "cp1251", "ёЁяЖ№"), Encoding("KOI8R", "koi8r", "юабЦё"), Encoding("WIN1252", "latin1", "€œéÿß"),
                    Encoding("EUC_JP", "ujis", "亜愛一あｱ")]


@dataclass(frozen=True)
class ColumnType:
    # Returns a SQL expression. The second argument has the non-ASCII letters that the database can store.
    draw: Callable[[random.Random, str], str]
    # Converts the text of a value from any database into a comparable value.
    parse: Callable[[str], object] = str
    wider: str | None = None
    # MySQL allows no literal default for long types.
    can_have_default: bool = True


def quoted(draw: Callable[[random.Random, str], object], *edge_values: object) -> Callable[[random.Random, str], str]:
    return lambda rng, letters: f"'{rng.choice(edge_values) if rng.random() < EDGE_VALUE_SHARE else draw(rng, letters)}'"


def integer(bits: int, wider: str | None = None) -> ColumnType:
    limit = 2 ** (bits - 1)
    return ColumnType(quoted(lambda rng, _: rng.randrange(-limit, limit), -limit, limit - 1, 0), int, wider)


def varchar(length: int, wider: str) -> ColumnType:
    def draw(rng: random.Random, letters: str) -> str:
        return "".join(rng.choices(f'abZ,"{letters}', k=rng.randint(0, length)))

    return ColumnType(quoted(draw, "", " ", "a ", "null", "x" * length), str, wider)


def decimal(precision: int, wider: str | None = None) -> ColumnType:
    limit = 10**precision - 1
    return ColumnType(quoted(lambda rng, _: Decimal(rng.randint(-limit, limit)) / 100, Decimal(limit) / 100, Decimal(-limit) / 100, 0), Decimal, wider)


def draw_timestamp(rng: random.Random, _letters: str) -> str:
    """Summer time skips this hour in some years and zones."""
    return f"{rng.randint(1950, 2090)}-03-29 02:30:00.{rng.randrange(1000):03}"


# Every source and target has these. The values of a wider type do not fit the narrower one. A long `text` is stored
# out of line by PostgreSQL.
PORTABLE_TYPES = {
    "smallint": integer(16, "int"),
    "int": integer(32, "bigint"),
    "bigint": integer(64),
    "varchar(8)": varchar(8, "varchar(40)"),
    "varchar(40)": varchar(40, "text"),
    "text": ColumnType(quoted(lambda rng, _: rng.randbytes(3000 if rng.random() < 0.05 else 30).hex(), ""), can_have_default=False),
    "decimal(6, 2)": decimal(6, "decimal(14, 2)"),
    "decimal(14, 2)": decimal(14),
    "date": ColumnType(quoted(lambda rng, _: datetime.date.fromordinal(rng.randint(700_000, 750_000)), "1000-01-01", "1582-10-10", "9999-12-31")),
    "timestamp": ColumnType(quoted(draw_timestamp, "1000-01-01 00:00:00", "1969-12-31 23:59:59.999", "9999-12-31 23:59:59.999"),
                            datetime.datetime.fromisoformat),
}


def literals(*values: str) -> ColumnType:
    return ColumnType(lambda rng, _: f"'{rng.choice(values)}'")


def expressions(*values: str) -> ColumnType:
    return ColumnType(lambda rng, _: rng.choice(values), can_have_default=False)


def geometries(*texts: str) -> ColumnType:
    return expressions(*(f"ST_GeomFromText('{text}', {srid})" for text in texts for srid in (0, 3857)))


# Between databases of one kind, the server's text for each of these values must arrive unchanged.
POSTGRES_TYPES = {
    "boolean": literals("t", "f"),
    "real": literals("NaN", "Infinity", "-Infinity", "-0", "1e-45", "3.4028235e38", "0.1"),
    "double precision": literals("NaN", "Infinity", "-0", "5e-324", "1.7976931348623157e308", "0.1"),
    "numeric": literals("NaN", "Infinity", "-Infinity", "1.500", "1e-200", "9" * 90),
    "numeric(10, 2)": literals("NaN", "99999999.99", "-0.01"),
    "numeric(5, -2)": literals("NaN", "9999900", "100"),
    "money": literals("-92233720368547758.08", "0.01"),
    "char(3)": literals("", "a", "abc"),
    '"char"': literals("a", "\\351"),
    "bytea": literals("", "\\x00ff5c", "\\x0a09"),
    "pg_catalog.date": literals("infinity", "-infinity", "4713-01-01 BC", "0001-12-31 BC", "5874897-12-31"),
    "timestamp(6)": literals("infinity", "-infinity", "0044-03-15 12:00 BC", "294276-12-31 23:59:59.999999"),
    "timestamptz": literals("infinity", "-infinity", "1800-01-01 00:00+00:53:28", "2024-10-27 02:30:00.000001+01", "200000-01-01 00:00+00"),
    "time": literals("24:00:00", "00:00:00.000001"),
    "time(0)": literals("24:00:00", "12:00:00"),
    "timetz": literals("24:00:00+15:59", "01:02:03.456789-08"),
    "interval": literals("-178000000 years", "1 mon -2 days 00:00:00.000001", "25:00:00"),
    "uuid": literals("00000000-0000-0000-0000-000000000000", "ffffffff-ffff-ffff-ffff-ffffffffffff"),
    "json": literals('{"b": 1,  "a": 1e400, "b": 2}', "null", '"\\u0000"'),
    "jsonb": literals('{"a": [1.10, null]}', "null", '"\\t\\\\"'),
    "xml": literals("<a b=\"c\"/>", "text"),
    "inet": literals("::ffff:1.2.3.4/120", "10.0.0.1"),
    "cidr": literals("10.0.0.0/8"),
    "macaddr": literals("08:00:2b:01:02:03"),
    "bit(3)": literals("101", "000"),
    "varbit": literals("", "1" * 70),
    "oid": literals("0", "4294967295"),
    "pg_lsn": literals("FFFFFFFF/FFFFFFFF"),
    "point": literals("(1.5,NaN)", "(-0,1e300)"),
    "polygon": literals("((0,0),(1,1),(2,0))"),
    "circle": literals("<(0,0),1>"),
    "tsvector": literals("a:1A b:2", ""),
    "int4range": literals("empty", "(,)", "[1,5)"),
    "tstzrange": literals("[-infinity,infinity]", "[2024-01-01 00:00+01,)"),
    "int4multirange": literals("{}", "{[1,2),[5,7)}"),
    "int[]": literals("{}", "{1,NULL}", "{{1,2},{3,4}}", "[0:1]={5,6}"),
    "text[]": literals('{"",NULL,"NULL","a,b","\\\\"}', "{{a},{b}}"),
    "numeric(4, 1)[]": literals("{NaN,1.0}"),
    "timestamptz[]": literals("{infinity,NULL}"),
}
MYSQL_TYPES = {
    "tinyint(1)": literals("-128", "2", "127"),
    "tinyint unsigned": literals("0", "255"),
    "mediumint": literals("-8388608", "8388607"),
    "int unsigned": literals("4294967295"),
    "bigint unsigned": literals("0", "18446744073709551615"),
    "float": expressions("-3.40282e38", "1.17549e-38", "0.1", "16777215"),
    "double": expressions("1.7976931348623157e308", "5e-324", "0.1"),
    "decimal(65, 30)": literals(f"-{'9' * 35}.{'9' * 30}", "0"),
    "bit(1)": expressions("0", "1"),
    "bit(12)": expressions("1", "2748"),
    "bit(64)": expressions("1", "18446744073709551615"),
    "year": expressions("0", "1901", "2155"),
    "date NULL": literals("0000-00-00", "1985-00-00", "0001-01-01", "2024-02-00"),
    "datetime(6)": literals("0000-00-00 00:00:00", "1985-00-00 01:02:03", "9999-12-31 23:59:59.999999"),
    "timestamp(6) NULL": literals("0000-00-00 00:00:00", "1970-01-01 02:00:01", "2038-01-19 05:14:07.999999"),
    "time(6)": literals("-838:59:59", "838:59:59", "-00:00:00.000001"),
    "char(3)": literals("", "a", " b"),
    "binary(3)": expressions("''", "x'00ff'", "x'610000'"),
    "varbinary(8)": expressions("''", "x'00ff5c27'", "x'2000'"),
    "blob": expressions("''", "x'c328'", "REPEAT(x'00', 65535)"),
    "mediumtext": expressions("CONCAT('a', x'00', 'b')", "'\\\\N'", "'\\t\\n\\r'"),
    "enum('b', 'a', '1')": expressions("'a'", "'b'", "3"),
    "set('x', 'y', 'z')": literals("", "x,z"),
    "json": expressions("'{\"b\": 1, \"a\": [1.5, null]}'", "'null'", "'\"\"'"),
    "point": geometries("POINT(0.1 -1e300)"),
    "geometry": geometries("LINESTRING(0 0, 1 1)", "POLYGON((0 0, 4 0, 4 4, 0 0))", "GEOMETRYCOLLECTION(POINT(1 1))"),
}
NATIVE_TYPES = {"postgres": POSTGRES_TYPES, "mysql": MYSQL_TYPES}
