"""Column types for STRING keys, with random values and other spellings of them."""

import random
import re
import uuid
from collections.abc import Callable

Generator = Callable[[random.Random], str]
REWRITES = [
    ("^", "0"), ("^", "+"), ("^", "-"), ("^", " "), ("^", "b"), ("$", " "), ("$", "0"), ("$", ".0"), ("$", "."), ("$", "e0"), ("$", "Z"),
    ("$", "+00"), ("$", ":00"), ("$", " 00:00:00"), ("$", "/32"), ("$", "/128"), ("/.*", ""), ("-", ""), ("-", "/"), (":", ""), (":", "-"),
    (" ", "T"), (r"\b0(?=\w)", ""), (r"\.?0+$", ""), (":00$", ""), (r"\+00$", ""), ("::", ":0:"), (":0:", "::"), (r"\.", ".0"), ("/", "/0"),
    ("^(.*)$", r"{\1}"), ("^(.*),(.*)$", r"\2,\1"), ("^(.*)$", r"\1,\1"), ("^t$", "true"), ("^A$", r"\\101"),
]


def choice(*values: str) -> Generator:
    return lambda rng: rng.choice(values)


def integer(rng: random.Random) -> str:
    return str(rng.choice([0, 1, rng.randint(-9999, 9999)]))


def decimal(rng: random.Random) -> str:
    return integer(rng) + rng.choice(["", ".5", ".50", ".01"])


def date(rng: random.Random) -> str:
    return f"{rng.randint(1971, 2037)}-{rng.randint(1, 12):02}-{rng.randint(1, 28):02}"


def time(rng: random.Random) -> str:
    return f"{rng.randint(4, 23):02}:{rng.randint(0, 59):02}:{rng.choice(['00', '07', '59.5', '10.125'])}"


def timestamp(rng: random.Random) -> str:
    return f"{date(rng)} {time(rng)}"


def ipv4(rng: random.Random) -> str:
    return ".".join(str(rng.choice([0, rng.randint(1, 255)])) for _ in range(4))


def ipv6(rng: random.Random) -> str:
    groups = ":".join(rng.choice(["0", "0", "a", "fe80"]) for _ in range(8))
    return rng.choice([groups, groups, f"::{ipv4(rng)}", f"::ffff:{ipv4(rng)}", "1:2:0:4:5:6:7:8"])


COMMON_KEYS: dict[str, Generator] = {
    "int": integer, "decimal(8, 2)": decimal, "date": date, "time(3)": time, "char(4)": choice("a", "Ab", "abcd"),
}
UUID_KEYS: dict[str, Generator] = {"uuid": lambda rng: str(uuid.UUID(int=rng.getrandbits(128), version=4))}
POSTGRES_KEYS: dict[str, Generator] = COMMON_KEYS | UUID_KEYS | {
    "numeric": decimal, "boolean": choice("t", "f"), "timestamp": timestamp, "timestamptz": timestamp, "mood": choice("ok"),
    "timetz": lambda rng: time(rng) + rng.choice(["+00", "-03", "+05:30"]), "varbit": choice("1", "01", "1010"), '"char"': choice("A", "b"),
    "inet": lambda rng: rng.choice([ipv4, ipv6])(rng) + rng.choice(["", "/8"]), "cidr": choice("10.0.0.0/8", "10.1.2.3/32", "fe80::/16"),
    "macaddr": lambda rng: rng.randbytes(6).hex(":"), "citext": choice("Ann", "bob"),
}
MYSQL_KEYS: dict[str, Generator] = COMMON_KEYS | {
    "datetime(3)": timestamp, "timestamp(3)": timestamp, "year": choice("2001", "1999"), "varchar(9)": choice("Ann", "bob"),
    "enum('a', 'it''s', '7')": choice("a", "it's", "7"), "set('a', 'b', 'c')": choice("", "a", "a,c"),
}
MARIADB_KEYS: dict[str, Generator] = MYSQL_KEYS | UUID_KEYS | {"inet4": ipv4, "inet6": ipv6}


def spellings(text: str) -> set[str]:
    """The text and its variants. Many of them are the same value for the server, and many are invalid."""
    return {text, text.upper(), *(re.sub(pattern, replacement, text) for pattern, replacement in REWRITES)}
