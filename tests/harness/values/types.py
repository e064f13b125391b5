"""The column types of the databases and of SQL, with their edge values.

A value is the text that the server prints in UTC with its default settings, or bytes.
"""

from dataclasses import dataclass, replace


@dataclass(frozen=True)
class Type:
    name: str
    family: str
    values: list[str | bytes]
    # The declared type that must hold all values exactly, in both directions.
    fitting: str | None = "STRING"
    # The fractional digits that a number or a time retains.
    digits: int | None = None


def integer(name: str, bits: int, fitting: str) -> Type:
    low = 0 if "unsigned" in name else -2 ** (bits - 1)
    return Type(name, "number", [str(low), "1", str(low + 2 ** bits - 1)], fitting, 0)


STRINGS = ["", " a,\"b'\\N\t\n東🎈 ", "\x01", "NULL", "007", "-1.255", "true", "2024-02-30", "2024-07-01 10:00:00.5", "10:00:00"]
BYTES = [b"", b"\x00\xff\\'", b"12"]
FLOATS = ["0.1", "1.2345679e+06", "-3.4028235e+38", "1.1754944e-38"]
DOUBLES = ["0.30000000000000004", "-1.7976931348623157e+308", "2.2250738585072014e-308", "16777217"]
NON_FINITE = ["NaN", "-Infinity"]
DATES = ["1000-01-01", "1969-12-31", "2024-02-29", "9999-12-31"]
# These include times that Berlin and New York skip or repeat.
LOCAL_TIMES = ["1969-12-31 23:59:59.999999", "2024-03-31 02:30:00.000001", "2024-10-27 02:30:00.123456", "2024-07-01 23:59:59.999999",
               "2024-03-10 02:30:00.000001", "9999-12-30 23:59:59.999999"]
INSTANTS = ["1970-01-01 00:00:01.000001", "2024-10-27 00:30:00.123456", "2024-10-27 01:30:00.123456", "2024-11-03 06:30:00.000001",
            "2038-01-19 03:14:07.499999"]
UUID = "0f8fad5b-d9cb-469f-a165-70867728950e"
WIDE = "-" + "9" * 20 + "." + "9" * 18

DECLARED = [
    Type("BOOLEAN", "boolean", ["true", "false"]),
    *(integer(name, bits, name) for name, bits in [("TINYINT", 8), ("SMALLINT", 16), ("INT", 32), ("BIGINT", 64)]),
    Type("DECIMAL(10, 2)", "number", ["-99999999.99", "0.50"], digits=2),
    Type("DECIMAL(20, 0)", "number", [str(2 ** 64)], digits=0),
    Type("DECIMAL(38, 18)", "number", [WIDE, "0.005"], digits=18),
    Type("FLOAT", "float", FLOATS + NON_FINITE),
    Type("DOUBLE", "double", DOUBLES + NON_FINITE),
    Type("STRING", "text", [*STRINGS, "x" * 70]),
    Type("BYTES", "bytes", BYTES),
    Type("DATE", "date", DATES),
    Type("TIME(3)", "time", ["00:00:00", "23:59:59.999"], digits=3),
    Type("TIMESTAMP(3)", "timestamp", ["2024-02-29 23:59:59.999"], digits=3),
    Type("TIMESTAMP(6)", "timestamp", LOCAL_TIMES, digits=6),
    Type("TIMESTAMP(9)", "timestamp", ["2024-02-29 10:00:00.123456789"], digits=9),
    Type("TIMESTAMP_LTZ(6)", "instant", [*INSTANTS, "1969-12-31 23:00:00", "2038-01-19 05:00:00"], digits=6),
]
# An array has the family and the values of its element type.
ARRAYS = [replace(kind, name=f"ARRAY<{kind.name}>") for kind in DECLARED]

COMMON = [
    integer("smallint", 16, "SMALLINT"), integer("int", 32, "INT"), integer("bigint", 64, "BIGINT"),
    Type("decimal(10, 2)", "number", ["-99999999.99", "0.01", "5.00"], "DECIMAL(10, 2)", 2),
    Type("decimal(38, 18)", "number", [WIDE, "99999999.995000000000000000"], "DECIMAL(38, 18)", 18),
    Type("decimal(65, 1)", "number", ["9" * 64 + ".9", "9" * 64 + ".8"], digits=1),
    Type("text", "text", STRINGS),
    Type("varchar(3)", "text", ["ab ", "1", "01"]),
    Type("date", "date", DATES, "DATE"),
    Type("time(0)", "time", ["00:00:00", "23:59:59"], "TIME(3)", 0),
]

POSTGRES_NOTATIONS = {
    "uuid": UUID, "json": '{"a":  [1.0]}', "jsonb": '{"a": [1.0]}', "jsonpath": '$."a"', "xml": "<a>b</a>", "inet": "127.0.0.1",
    "cidr": "127.0.0.0/8", "macaddr": "08:00:2b:01:02:03", "macaddr8": "08:00:2b:01:02:03:04:05", "bit(3)": "101", "varbit": "1",
    "point": "(0.30000000000000004,2)", "line": "{1,2,3}",
    "lseg": "[(0,0),(1,1)]", "box": "(1,1),(0,0)", "path": "((0,0),(1,1))", "polygon": "((0,0),(1,1),(1,0))", "circle": "<(0,0),1>",
    "tsvector": "'a':1", "tsquery": "'a' & 'b'", "int4range": "[1,5)", "int8multirange": "{[1,5)}", "pg_lsn": "16/B374D848",
    "tstzrange": '["2024-01-01 00:00:00+00",)', "mood": "ok", "pair": '(1,"a b")', "int[]": "{{1,NULL},{3,4}}",
}

POSTGRES = [
    *COMMON,
    Type("boolean", "boolean", ["t", "f"], "BOOLEAN"),
    Type("real", "float", FLOATS + NON_FINITE, "FLOAT"),
    Type("double precision", "double", DOUBLES + NON_FINITE, "DOUBLE"),
    Type("numeric", "number", ["1" + "0" * 400, "0." + "0" * 400 + "1", *NON_FINITE]),
    Type("numeric(5, -2)", "number", ["1200"], "INT", -2),
    Type("price", "number", ["12.5"], "DECIMAL(10, 2)", 1),
    Type("money", "number", ["-$92,233,720,368,547,758.08", "$0.05"], "DECIMAL(38, 18)", 2),
    Type("char(6)", "padded", ["NO    ", "12    "]),
    Type('"char"', "text", ["a"]),
    Type("name", "text", ["n" * 63]),
    Type("bytea", "bytes", BYTES, "BYTES"),
    Type("time(6)", "time", ["23:59:59.999999", "24:00:00"], digits=6),
    Type("timestamp(0)", "timestamp", ["infinity", "2024-02-29 00:00:00"], digits=0),
    Type("timestamp", "timestamp", [*LOCAL_TIMES, "0044-03-15 10:00:00 BC", "12345-01-01 00:00:00"], "TIMESTAMP(6)", 6),
    Type("timestamptz", "instant", [f"{instant}+00" for instant in INSTANTS], "TIMESTAMP_LTZ(6)", 6),
    Type("timetz", "time", ["10:00:00+05:30"], digits=6),
    Type("interval", "notation", ["-1 years +2 days -03:04:05.6"], digits=6),
    Type("oid", "number", ["4294967295"], "BIGINT", 0),
    *(Type(name, "notation", [value]) for name, value in POSTGRES_NOTATIONS.items()),
]

MYSQL = [
    *COMMON,
    integer("tinyint", 8, "TINYINT"), integer("tinyint unsigned", 8, "SMALLINT"), integer("smallint unsigned", 16, "INT"),
    integer("mediumint", 24, "INT"), integer("mediumint unsigned", 24, "INT"), integer("int unsigned zerofill", 32, "BIGINT"),
    integer("bigint unsigned", 64, "DECIMAL(20, 0)"),
    Type("boolean", "number", ["0", "1"], "BOOLEAN", 0),
    Type("bit(1)", "bits", ["0", "1"], "BOOLEAN", 0),
    Type("bit(12)", "bits", ["513"], "BYTES", 0),
    Type("bit(64)", "bits", [str(2 ** 64 - 1)], "DECIMAL(20, 0)", 0),
    Type("year", "number", ["0", "1901", "2155"], "INT", 0),
    Type("float", "float", FLOATS, "FLOAT"),
    Type("double", "double", DOUBLES, "DOUBLE"),
    Type("double(8, 2)", "number", ["1234.56"], "DOUBLE", 2),
    Type("char(6)", "text", ["NO"]),
    Type("varchar(9) CHARACTER SET latin1", "text", ["Zürich"]),
    Type("varchar(9) CHARACTER SET gbk", "text", ["男"]),
    *(Type(f"{size}text", "text", ["é"]) for size in ("tiny", "medium", "long")),
    Type("binary(3)", "bytes", [b"a\0\0"], "BYTES"),
    Type("varbinary(9)", "bytes", BYTES, "BYTES"),
    *(Type(f"{size}blob", "bytes", [b"\xff"], "BYTES") for size in ("", "tiny", "medium", "long")),
    Type("enum('é', '7', '1')", "notation", ["é", "7", "1"]),
    Type("set('a', 'b')", "notation", ["", "a,b"]),
    Type("json", "notation", ['{"a": [1, "é"]}']),
    Type("geometry", "geometry", [bytes.fromhex("000000000101000000000000000000f03f0000000000000040")], "BYTES"),
    Type("time(6)", "time", ["23:59:59.999999", "-838:59:59.000000"], digits=6),
    Type("datetime(0)", "timestamp", ["2024-02-30 10:00:00", "2024-02-29 00:00:00"], None, 0),
    Type("datetime(6)", "timestamp", LOCAL_TIMES, "TIMESTAMP(6)", 6),
    Type("timestamp(0)", "instant", ["2024-07-01 22:30:00", "2024-01-01 22:30:00"], "TIMESTAMP(3)", 0),
    Type("timestamp(6)", "instant", INSTANTS, "TIMESTAMP_LTZ(6)", 6),
]

MARIADB = [*MYSQL, Type("uuid", "notation", [UUID]), Type("inet4", "notation", ["127.0.0.1"]), Type("inet6", "notation", ["::1"])]

TEMPORAL = ("date", "time", "timestamp", "instant")


def never_fits(declared: Type, stored: Type) -> bool:
    """Whether a sink must reject the pair before it writes."""
    if stored.name.endswith(("[]", "cidr", "macaddr", "macaddr8", "jsonpath", "tsvector", "tsquery")):
        return declared.family != "text"
    if stored.family == "geometry":
        return declared.family != "bytes"
    if stored.family == "time":
        return declared.family in ("boolean", "date")
    if stored.family in TEMPORAL:
        return declared.family in ("boolean", "time")
    return stored.family in ("boolean", "number", "bits", "float", "double") and declared.family in TEMPORAL
