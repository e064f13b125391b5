"""Decides whether a converted value still means the same, with exact arithmetic and Python's time zone rules."""

import re
import struct
from datetime import UTC, date, datetime, timedelta, tzinfo
from fractions import Fraction

from harness.values.types import Type

EQUAL, ROUNDED, WRONG = "equal", "rounded", "wrong"
DAY = 86400
POINT = '{"coordinates":[1,2],"type":"Point","srid":0}'
# Values in another notation of their database type. A number is the bit mask of a `set`, which needs a warning.
NOTATIONS = {("007", "7.0.0.0/8"): EQUAL, (b"\x00\xff\\'", "0.255.92.39"): EQUAL, ("-Infinity", "-infinity"): EQUAL}
SET_MASKS = {0: "", 1: "a"}


def as_float32(number: Fraction) -> Fraction:
    return Fraction(struct.unpack("f", struct.pack("f", number))[0])


def as_bytes(value: str | bytes, kind: Type) -> bytes:
    if isinstance(value, bytes):
        return value
    if value.startswith("\\x"):
        return bytes.fromhex(value[2:])
    return value.encode(kind.name.partition("CHARACTER SET ")[2] or "utf8")


def parse_number(text: str) -> Fraction | None:
    text = {"t": "1", "true": "1", "f": "0", "false": "0"}.get(text.strip(), text)
    try:
        return Fraction(re.sub("[$,]", "", text) if "$" in text else text)
    except ValueError:
        return None


def parse_time(text: str) -> Fraction | None:
    match = re.fullmatch(r"(\d+):(\d\d):([\d.]+)(Z|\+[\d:]+)?", text)
    return match and int(match[1]) * 3600 + int(match[2]) * 60 + Fraction(match[3])


def parse_timestamp(text: str) -> Fraction | None:
    """Seconds since 1970. The calendar repeats every 400 years."""
    match = re.fullmatch(r"([+-]?\d{4,})-(\d\d)-(\d\d)(?: ([\d:.]+))?(?:Z|\+00)?( BC)?", text)
    if not match:
        return None
    cycles, year = divmod((1 - int(match[1]) if match[5] else int(match[1])) - 2000, 400)
    try:
        days = (date(2000 + year, int(match[2]), int(match[3])) - date(1970, 1, 1)).days
    except ValueError:
        return None
    return (days + cycles * 146097) * DAY + parse_time(match[4] or "00:00:00")


def to_local(seconds: Fraction, zone: tzinfo) -> Fraction:
    if zone is UTC:
        return seconds
    return seconds + int((datetime(1970, 1, 1, tzinfo=UTC) + timedelta(seconds=seconds // 1)).astimezone(zone).utcoffset().total_seconds())


def within(error: Fraction, limit: Fraction) -> str:
    return EQUAL if error == 0 else ROUNDED if abs(error) <= limit else WRONG


def readings(number: Fraction, kind: Type) -> list[Fraction]:
    """A floating-point number stands both for its shortest text and for its binary value."""
    if kind.family == "float":
        binary = float(as_float32(number))
        texts = (Fraction(f"{binary:.{digits}g}") for digits in range(6, 10))
        return [number, Fraction(binary), Fraction(repr(binary)), next(text for text in texts if as_float32(text) == binary)]
    return [number, Fraction(float(number))] if kind.family == "double" or kind.name == "json" else [number]


def compare_numbers(old: Fraction, source: Type, new: Fraction, target: Type) -> str:
    error = min(abs(one - other) for one in readings(old, source) for other in readings(new, target))
    if error == 0:
        return EQUAL
    if target.family == "boolean":
        return ROUNDED if bool(old) == bool(new) else WRONG
    if target.family in ("float", "double") or target.name == "json":
        nearest = as_float32 if target.family == "float" else float
        return ROUNDED if nearest(old) == nearest(new) else WRONG
    return WRONG if target.digits is None else within(error, Fraction(10) ** -target.digits / 2)


def compare_times(old: str, source: Type, new: str, target: Type, zone: tzinfo) -> str:
    tick = DAY if target.family == "date" else Fraction(1, 10 ** (9 if target.digits is None else target.digits))
    limit = tick - Fraction(1, 10 ** 9)
    before, after = parse_timestamp(old), parse_timestamp(new)
    if before is not None and source.family == "instant" and target.family != "instant":
        before = to_local(before, zone)
    if (time := parse_time(new)) is not None:
        if before is not None:
            return WRONG if within(time - before % DAY, limit) == WRONG else ROUNDED
        return WRONG if parse_time(old) is None else within(time - parse_time(old), limit)
    if before is None or after is None:
        return WRONG

    if target.family == "instant" and source.family != "instant":
        is_after_gap = to_local(after, zone) - to_local(after - 3600, zone) == 7200
        after = to_local(after, zone)
        if is_after_gap and after - before == 3600:
            return ROUNDED
    return within(after - before, limit)


def compare(old: str | bytes, source: Type, new: str | bytes | None, target: Type, zone: tzinfo) -> str:
    """`zone` relates instants to local times."""
    if new is None:
        return WRONG
    if source.family == "geometry" and new == POINT:
        return EQUAL
    if (old, new) in NOTATIONS:
        return NOTATIONS[old, new]
    if target.name.startswith("set") and isinstance(old, str) and SET_MASKS.get(parse_number(old)) == new:
        return ROUNDED
    if target.name in ("tsvector", "tsquery"):
        lexemes = [word[1:-1].replace("''", "'") for word in new.split()]
        return EQUAL if lexemes == old.replace("\\", "").split() else WRONG
    if target.name == "interval" and parse_number(old) is not None:
        return compare_numbers(parse_number(old), source, parse_time(new.lstrip("-")) * (-1 if new[0] == "-" else 1), target)
    if "bits" in (source.family, target.family):
        old, new = (str(int.from_bytes(value, "little")) if isinstance(value, bytes) else value for value in (old, new))
    if isinstance(old, bytes) or isinstance(new, bytes):
        old, new = as_bytes(old, source).decode("latin1"), as_bytes(new, target).decode("latin1")

    if "instant" in (source.family, target.family):
        return compare_times(old, source, new.rstrip("\0 "), target, zone)
    if old == new or (target.family == "padded" and old.rstrip(" ") == new.rstrip(" ")):
        return EQUAL
    if target.name.startswith("binary") and new.endswith("\0"):
        return WRONG if compare(old, source, new.rstrip("\0"), target, zone) == WRONG else ROUNDED
    if {source.family, target.family} <= {"text", "padded", "bytes"}:
        return ROUNDED if old.rstrip(" ") == new.rstrip(" ") else WRONG

    before, after = parse_number(old), parse_number(new)
    if before is not None and after is not None:
        return compare_numbers(before, source, after, target)
    return compare_times(old, source, new, target, zone)
