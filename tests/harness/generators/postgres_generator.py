"""Generates random expressions in the PostgreSQL dialect, and the table that they read.

A rule is a template in which `{type}` stands for any expression of that type. The types in `RESULTS` occur only at the top of an expression:
their scale or last digits may differ from PostgreSQL's (docs/guides/postgres-dialect.md), which an enclosing cast to text would amplify.
"""

import random
import re


def alternatives(text: str) -> list[str]:
    return [part.strip() for line in text.strip().splitlines() for part in line.split(" ; ")]


def words(text: str) -> list[str]:
    return text.split()


def quoted(text: str, separator: str = " ") -> list[str]:
    return [f"'{word}'" for word in text.split(separator)]


# Each column's type, and its values. The instants are near the changes of the clocks in the tested zones.
COLUMNS = {
    "i2": ("smallint", words("0 1 -3 7 12 100 -128 32767")),
    "i4": ("integer", words("0 1 -1 2 5 -17 42 1000 86400 -2000000")),
    "i8": ("bigint", words("0 3 -7 1700000000 3000000000 -9000000000")),
    "n": ("numeric(12,3)", words("0 0.5 -0.5 2.5 1.005 -12.345 99.999 1234567.891 0.001")),
    "f4": ("real", words("0 1.5 -2.25 0.1 123456.7 1e-5")),
    "f8": ("float8", words("0 0.5 2.5 -3.5 0.1 3.141592653589793 1e-7 123456789.125 -1e15")),
    "s": ("text", ["", "a", "Köln am Rhein", "hello world", "  padded  ", "a,b,,c", "50%_off", "it''s", "ÄÖß 12", "x\\y", "two\nlines", "007"]),
    "b": ("boolean", ["true", "false"]),
    "d": ("date", words("2024-02-29 2023-12-31 2026-03-29 2026-10-25 2021-01-03 1999-01-31 1969-07-20 2026-11-01")),
    "t": ("time", words("00:00:00 12:00:00 09:05:07.25 23:59:59.999")),
    "ts": ("timestamp", ["2024-02-29 12:30:45.123456", "2026-03-29 02:30:00", "2026-10-25 02:30:00", "2026-03-08 02:15:00", "2026-11-01 01:30:00",
                         "2000-01-01 00:00:00", "1965-12-31 23:59:59.5", "2021-01-31 18:00:00"]),
    "tz": ("timestamptz", ["2026-03-29 00:59:59.999999+00", "2026-03-29 01:00:00+00", "2026-10-25 00:30:00+00", "2026-10-25 01:30:00+00",
                           "2026-03-08 07:30:00+00", "2026-11-01 05:30:00+00", "2026-11-01 06:30:00+00", "2024-12-31 23:30:00.25+00",
                           "2026-07-10 12:00:00+00", "1985-05-31 03:00:00+00"]),
    "iv": ("interval", ["1 day", "36 hours", "1 mon", "-1 year 2 mons 3 days 04:05:06.789", "00:00:00.000001", "-90 minutes", "0", "45 days", "1.5 weeks"]),
    "a": ("integer[]", ["{}", "{1}", "{3,1,2}", "{1,NULL,5}", "{2,2,42}"]),
}

# Leaves, and the arguments that must be constants.
LEAVES = {
    "int": words("i4 i4 i2 g 0 1 2 3 (-1) (-2) 7 10"),
    "small": words("0 1 2 3 5 (-1) (-2) g"),
    "big": words("i8 i8 4000000000 5::bigint"),
    "num": words("n n 0.5 2.50 (-1.25) 100.0 1e3 1.5e-2"),
    "real": words("f4 1.5::real"),
    "float": words("f8 f8 2::float8 0.25::float8"),
    "text": ["s", "s", "s", "'abc'::text", "'o'::text", "''::text"],
    "bool": words("b b true false"),
    "date": ["d", "d", "date '2026-01-31'", "'2020-12-31'::date"],
    "time": ["t", "time '10:30'"],
    "ts": ["ts", "ts", "timestamp '2026-01-01'", "timestamp '2025-10-26T02:30:00.5'"],
    "tz": ["tz", "tz", "tz", "timestamptz '2026-10-25 02:30'", "timestamptz '2026-06-01 12:00:00-07:30'", "'2026-01-01 08:00 Asia/Tokyo'::timestamptz"],
    "iv": ["iv", "iv", *(f"interval {text}" for text in quoted("1 day/24 hours/1 month/5 minutes/-1 week/1-6/2 03:04:05/P1Y2M3DT4H/1.5 years/3 days ago/90s", "/")),
           "interval '2' hour", "interval '1.5' day"],
    "array": ["a", "a", "ARRAY[1, 2]", "'{5,42}'::int[]"],
    "statistic": words("corr covar_pop covar_samp regr_avgx regr_avgy regr_intercept regr_r2 regr_slope regr_sxx regr_sxy regr_syy"),
    "bitwise": words("bit_and bit_or bit_xor"),
    "ranking": words("rank dense_rank percent_rank cume_dist"),
    "fraction": words("0 0.25 0.5 0.99 1 NULL"),
    "direction": ["", "DESC", "NULLS FIRST", "DESC NULLS LAST", "USING >"],
    # Functions that do not depend on the order of peers.
    "framed": ["count(*)", "sum(i4)", "min(s)", "max(n)", "avg(i2)", "bit_xor(id)", "regr_count(i4, i2)", "count(s) FILTER (WHERE b)"],
    "positional": ["first_value(s)", "last_value(i4)", "nth_value(id, 2)", "array_agg(id)", "string_agg(id::text, s)", "string_agg(s, ',')"],
    "bounds": [f"BETWEEN {start} AND {end}" for start in ("UNBOUNDED PRECEDING", "2 PRECEDING", "CURRENT ROW")
               for end in ("CURRENT ROW", "1::int2 FOLLOWING", "UNBOUNDED FOLLOWING")]
              + ["BETWEEN 1 FOLLOWING AND 1 + 2 FOLLOWING", "BETWEEN 3 PRECEDING AND 1 PRECEDING", "BETWEEN 1 PRECEDING AND 2 PRECEDING", "0 PRECEDING"],
    "period": ["'1 month'::interval PRECEDING", "BETWEEN interval '1 year' PRECEDING AND '2 years 1 day'::interval FOLLOWING",
               "BETWEEN '1 month'::interval FOLLOWING AND UNBOUNDED FOLLOWING", "BETWEEN '5 years'::interval PRECEDING AND '1 day'::interval PRECEDING"],
    "exclusion": ["", "EXCLUDE CURRENT ROW", "EXCLUDE GROUP", "EXCLUDE TIES", "EXCLUDE NO OTHERS"],
    "op": words("= <> < <= > >="),
    "places": words("0 1 2 5 -1 -2"),
    "part": quoted("a/o/ /,/l/ll/ö/", "/"),
    "like": quoted("%o% h%d _ %\\%% %\\_% K_ln% % a\\a %LL%"),
    "regex": quoted(r"o ^[a-h] \d+ (l+)(o) \s+ [[:upper:]] \yw\w* [^a-z]$ a|K l* \. (x)?,"),
    "similar": quoted("%(o|a)% [a-z]+ _ h%d (0|7){3}"),
    "replacement": quoted(r"_/<\&>/\2\1//\\", "/"),
    "flags": quoted("g i gi"),
    "trunc": quoted("microseconds milliseconds second minute hour day week month quarter year decade century millennium"),
    "datefield": words("day week month quarter year decade century millennium dow isodow doy isoyear epoch"),
    "timefield": words("microseconds milliseconds second minute hour epoch"),
    "ivfield": words("microseconds second minute hour day month year decade epoch"),
    "zone": [*quoted("UTC Europe/Berlin america/new_york Asia/Kolkata Australia/Lord_Howe EST CET UTC+3 -05:30"), "interval '02:00'"],
    "stride": quoted("15 minutes/1 hour/7 days/1.5 seconds/36 hours", "/"),
    "datefmt": quoted('YYYY-MM-DD HH24:MI:SS.US/YYYY-MM/Mon DD, YYYY/FMMonth FMDDth/Day DY dy/IYYY-"W"IW-ID/HH12:MI AM/Q WW W DDD D/YY.MM.DD MS/'
                      'MONTH J CC/SSSS FF2 OF/TZH:TZM p.m./YYYYMMDD"T"HH24', "/"),
    "ivfmt": quoted("HH24:MI:SS/DD HH24/YYYY-MM", "/"),
    "numfmt": quoted("999/FM999,999,990.00/9G999G999D99/0000/FM9999999990.999/S9999990.0/99.9/FM999.99/$9999999999999/990.99%", "/"),
    "roundtrip": quoted("YYYY-MM-DD HH24:MI:SS.US/DD.MM.YYYY/YYYYMMDDHH24MISS/Mon DD YYYY HH12:MI AM/YYYY-DDD/FMMonth FMDD, YYYY", "/"),
}

RULES = {name: alternatives(text) for name, text in {
    "int": """
        ({int} + {int}) ; ({int} - {int}) ; ({int} * {small}) ; ({int} / {int}) ; ({int} % {int}) ; (- {int}) ; abs({int}) ; mod({int}, 7) ; ({int} & {int})
        ({int} | 5) ; {num}::int ; {float}::int ; {real}::int ; {big}::int ; {int}::smallint ; {bool}::int ; {int}::text::int ; length({text}) ; octet_length({text})
        char_length({text}) ; ascii({text}) ; strpos({text}, {part}) ; position({part} IN {text}) ; ({date} - {date}) ; coalesce({int}, {int}) ; nullif({int}, {int})
        greatest({int}, {int}, {int}) ; least({int}, '3') ; CASE WHEN {bool} THEN {int} ELSE {int} END ; CASE {int} WHEN 1 THEN 10 WHEN {int} THEN 20 END
        cardinality({array}) ; array_length({array}, 1) ; ({array})[{small}] ; array_position({array}, {int}) ; regexp_count({text}, {regex})
        regexp_instr({text}, {regex}) ; width_bucket({float}, -5, 5, 4)""",
    "big": "({big} + {int}) ; ({big} * {small}) ; ({big} / {int}) ; ({big} % {big}) ; {num}::bigint ; {float}::bigint ; coalesce({big}, {int}) ; abs({big})",
    "num": """
        ({num} + {num}) ; ({num} - {big}) ; ({num} * {int}) ; (n * 1.5) ; ({num} % {num}) ; (- {num}) ; abs({num}) ; round({num}) ; round({num}, {places})
        trunc({num}, {places}) ; floor({num}) ; ceil({num}) ; sign({num}) ; {int}::numeric ; {num}::numeric(8,2) ; {float}::numeric(20,4) ; div({num}, {num})
        round({num} / {num}, 4) ; round({int}, 2) ; extract({datefield} FROM {date}) ; extract({datefield} FROM {ts}) ; extract({timefield} FROM {ts})
        extract({datefield} FROM {tz}) ; extract({timefield} FROM {tz}) ; extract(timezone FROM {tz}) ; extract({timefield} FROM {time}) ; extract({ivfield} FROM {iv})""",
    "real": "({real} + {real}) ; ({real} * {real}) ; {int}::real ; {num}::real ; abs({real}) ; coalesce({real}, {int})",
    "float": """
        ({float} + {num}) ; ({float} - {int}) ; ({real} * {int}) ; ({float} / {float}) ; abs({float}) ; round({float}) ; floor({float}) ; ceil({int}) ; trunc({float})
        sign({float}) ; sqrt(abs({float})) ; {num}::float8 ; {big}::float8 ; {real}::float8 ; {float}::text::float8 ; date_part('{datefield}', {date})
        date_part('{timefield}', {tz}) ; date_part('{ivfield}', {iv}) ; greatest({float}, {int}) ; nullif({int}, {float})""",
    "text": """
        ({text} || {text}) ; ({text} || {int}) ; ({date} || {text}) ; concat({text}, {int}, {bool}) ; concat_ws('-', {text}, {num}, {ts}) ; upper({text}) ; lower({text})
        initcap({text}) ; reverse({text}) ; left({text}, {small}) ; right({text}, {small}) ; substr({text}, {small}) ; substr({text}, {small}, {small})
        substring({text} FROM {small} FOR 3) ; substring({text} FROM {regex}) ; overlay({text} PLACING {part} FROM 2 FOR {small}) ; trim({text}) ; ltrim({text}, 'a h')
        rtrim({text}) ; btrim({text}, {text}) ; trim(LEADING '0' FROM {text}) ; lpad({text}, {small}, {part}) ; rpad({text}, 15) ; repeat({text}, {small})
        replace({text}, {part}, {text}) ; translate({text}, 'lo,', 'L0') ; split_part({text}, {part}, {small}) ; md5({text}) ; chr(ascii({text}) + 200) ; to_hex({big})
        encode(sha256(s::bytea), 'hex') ; encode(decode(md5({text}), 'hex'), 'base64') ; regexp_replace({text}, {regex}, {replacement})
        regexp_replace({text}, {regex}, {replacement}, {flags}) ; regexp_substr({text}, {regex}) ; regexp_match({text}, {regex})::text
        regexp_split_to_array({text}, {regex})::text ; string_to_array({text}, {part})::text ; array_to_string({array}, {part}) ; {text}::varchar(3)::text
        coalesce({text}, 'none') ; nullif({text}, 'a') ; greatest({text}, {text}) ; {int}::text ; {num}::text ; {real}::text ; {float}::text ; {bool}::text ; {date}::text
        {time}::text ; {ts}::text ; {tz}::text ; {iv}::text ; {array}::text ; to_char({ts}, {datefmt}) ; to_char({tz}, {datefmt}) ; to_char({date}, {datefmt})
        to_char({iv}, {ivfmt}) ; to_char({num}, {numfmt}) ; to_char({int}, {numfmt}) ; to_char({float}, {numfmt})""",
    "bool": """
        ({int} {op} {big}) ; ({num} {op} {int}) ; ({num} {op} {num}) ; ({float} {op} {num}) ; ({real} {op} {int}) ; ({text} {op} {text}) ; ({date} {op} {ts})
        ({ts} {op} {tz}) ; ({tz} {op} {date}) ; ({tz} {op} '2026-10-25 02:30') ; ({iv} {op} {iv}) ; ({time} {op} '12:00') ; ({int} {op} '2') ; ({bool} AND {bool})
        ({bool} OR {bool}) ; (NOT {bool}) ; ({bool} IS NOT TRUE) ; ({text} IS NULL) ; ({num} IS DISTINCT FROM {int}) ; ({int} BETWEEN {int} AND {num})
        ({int} IN (1, {int}, {big})) ; ({num} NOT IN (0.5, {int})) ; ({text} IN ('a', '', {text})) ; (({int}, {text}) {op} ({int}, {text}))
        (({date}, {int}, {bool}) {op} ({date}, {num}, {bool})) ; (({int}, {bool}) NOT IN ((1, true), ({int}, {bool}))) ; (({int}, {text}) IS NULL)
        ({int} {op} ANY ({array})) ; ({int} {op} ALL ({array})) ; ({text} LIKE {like}) ; ({text} NOT ILIKE {like}) ; ({text} ~ {regex}) ; ({text} !~* {regex})
        ({text} SIMILAR TO {similar}) ; starts_with({text}, {part}) ; {int}::int::boolean ; {bool}::text::boolean ; (({ts}, {ts}) OVERLAPS ({ts}, {iv}))""",
    "date": """
        ({date} + {small}) ; ({date} - {small}) ; {ts}::date ; {tz}::date ; date({tz}) ; {date}::text::date ; make_date(2024, {small} + 3, 29) ; least({date}, {date})
        to_date(to_char({date}, 'DD/MM/YYYY'), 'DD/MM/YYYY')""",
    "time": "({time} + interval '90 minutes') ; date_trunc('second', {ts})::time ; date_trunc('milliseconds', {tz})::time ; make_time(7, {small} + 2, 1.5)",
    "ts": """
        ({ts} + {iv}) ; ({ts} - {iv}) ; ({date} + {iv}) ; ({date} + {time}) ; date_trunc({trunc}, {ts}) ; ({tz} AT TIME ZONE {zone}) ; {tz}::timestamp ; {date}::timestamp
        {ts}::timestamp(0) ; {ts}::timestamp(2) ; {ts}::text::timestamp ; date_bin({stride}, {ts}, timestamp '1001-01-01 00:02:30') ; coalesce({ts}, {date})
        make_timestamp(2026, 3, {small} + 3, 2, 30, 0.25) ; (date_trunc('hour', {ts}) + interval '5 minutes' * floor(extract(minute FROM {ts}) / 5))""",
    "tz": """
        ({tz} + {iv}) ; ({tz} - {iv}) ; ({iv} + {tz}) ; date_trunc({trunc}, {tz}) ; date_trunc({trunc}, {date}) ; date_trunc({trunc}, {tz}, 'Australia/Sydney')
        ({ts} AT TIME ZONE {zone}) ; {ts}::timestamptz ; {date}::timestamptz ; {tz}::timestamptz(0) ; {tz}::text::timestamptz ; to_timestamp(i8 + f4)
        date_bin({stride}, {tz}, timestamptz '1001-01-01 00:00+00') ; to_timestamp(to_char({ts}, {roundtrip=}), {=}) ; greatest({tz}, {ts})""",
    "iv": """
        ({iv} + {iv}) ; ({iv} - {iv}) ; (- {iv}) ; ({iv} * {small}) ; (1.5 * {iv}) ; ({iv} / 7) ; ({iv} * least(f4, 9)) ; ({ts} - {ts}) ; ({tz} - {tz}) ; ({date} - {ts})
        ({time} - {time}) ; age({ts}, {ts}) ; age({tz}, {date}) ; justify_hours({iv}) ; justify_days({iv}) ; justify_interval({iv}) ; date_trunc('hour', {iv})
        make_interval(days => {small}, secs => 1.5) ; {iv}::text::interval ; ({small} || ' days')::interval ; coalesce({iv}, '1 hour') ; {time}::interval""",
    "array": """
        ARRAY[{int}, {int}, 1] ; ({array} || {array}) ; ({array} || {int}::int) ; array_append({array}, {int}::int) ; array_prepend(0, {array})
        array_remove({array}, {int}::int) ; ({array})[{small}:2] ; {array}::text::int[]""",
}.items()}

RESULTS = alternatives("""
    {num} / {num} ; {int} / 7.0 ; 100.0 * {big} / {num} ; coalesce({num}, {int}) ; CASE WHEN {bool} THEN {num} ELSE 0 END ; greatest({num}, {big}) ; nullif({int}, {num})
    {float}::numeric ; {num}::text::numeric ; ln({float}) ; log({float}) ; exp(f4 / 1e5) ; power({float}, {small}) ; {int} ^ 2 ; cbrt({float}) ; sin({float})
    cos({float}) ; atan2({float}, {int}) ; degrees({float}) ; radians({int}) ; tanh({float}) ; {array}::bigint[] ; {text}::bytea
    make_timestamptz(2026, 3, {small} + 27, 2, 30, 0) ; make_timestamptz(2026, 1, 2, 3, 4, 5, 'Asia/Tokyo') ; float8({int}) ; length({text}::char(4))
    {text}::char(3) = 'a  ' ; trim(TRAILING FROM {text})""")

AGGREGATES = alternatives("""
    count({text}) ; count(DISTINCT {int}) ; count(*) FILTER (WHERE {bool}) ; sum({int}) ; sum({big}) ; sum({num}) ; sum(abs({float})) ; sum({iv}) ; sum(DISTINCT {int})
    avg({int}) ; avg({big}) ; avg({num}) FILTER (WHERE {bool}) ; avg(abs({real})) ; avg({iv}) ; min({text}) ; max({tz}) ; min({num}) ; max({date})
    extract(epoch FROM max({iv})) ; bool_and({bool}) ; bool_or({bool}) ; round(stddev(i4), 3) ; stddev_pop(f4)::real ; round(var_pop(i2), 3) ; string_agg({text}, ',' ORDER BY {ts} DESC, id)
    string_agg(DISTINCT {text}, '|') ; array_agg({int} ORDER BY {text} NULLS FIRST, id DESC) ; array_agg(DISTINCT {date})
    percentile_cont(0.25) WITHIN GROUP (ORDER BY abs({num})) ; percentile_cont(0.5) WITHIN GROUP (ORDER BY {ts} - ts) ; mode() WITHIN GROUP (ORDER BY {int})
    percentile_disc(0.9) WITHIN GROUP (ORDER BY {text} DESC) ; 100.0 * sum({num}) / sum(abs(i8) + 1)
    sum(100 / i2) FILTER (WHERE i2 <> 0) ; array_agg(id / i4 ORDER BY id) FILTER (WHERE i4 <> 0) ; string_agg({text}, {text} ORDER BY id)
    round({statistic}(id * id % 7, {small})::numeric, 6) ; round({statistic}(DISTINCT i2 % 10, id / 5)::numeric, 6) ; regr_count({num}, {int})
    round(({statistic}(id, 12 / i2) FILTER (WHERE i2 <> 0))::numeric, 6) ; {bitwise}({int}) ; {bitwise}(DISTINCT {big})
    percentile_disc({fraction}) WITHIN GROUP (ORDER BY {num} {direction}) ; percentile_cont({fraction}) WITHIN GROUP (ORDER BY id {direction})
    percentile_disc(ARRAY[0.5, {fraction}]) WITHIN GROUP (ORDER BY {date}) ; mode() WITHIN GROUP (ORDER BY {text} {direction})
    {ranking}({fraction}) WITHIN GROUP (ORDER BY n {direction}) ; {ranking}(true, 1) WITHIN GROUP (ORDER BY b {direction}, i4)""")

WINDOWS = alternatives("""
    first_value(s) OVER (PARTITION BY g ORDER BY id) ; last_value(i4) OVER (ORDER BY {date}, id) ; nth_value(n, 2) OVER (PARTITION BY g ORDER BY id)
    rank() OVER (ORDER BY {int} DESC) ; dense_rank() OVER (PARTITION BY {bool} ORDER BY {text}) ; row_number() OVER (ORDER BY {ts}, id) ; ntile(3) OVER (ORDER BY id)
    lag(s) OVER (ORDER BY id) ; lead(i4, 2, 0) OVER (PARTITION BY g ORDER BY id) ; sum({int}) OVER (ORDER BY id ROWS 2 PRECEDING) ; avg({int}) OVER (PARTITION BY g)
    count(*) FILTER (WHERE {bool}) OVER (ORDER BY {num}) ; percent_rank() OVER (ORDER BY {int}) ; count(*) OVER (ORDER BY ts RANGE interval '48 hours' PRECEDING)
    lag(i4, 1, 0.5) OVER (ORDER BY id) ; lead(d, 3, ts) OVER (ORDER BY id) ; round({statistic}(id % 5, id) OVER (ORDER BY id ROWS 4 PRECEDING)::numeric, 6)
    {framed} OVER (ORDER BY {small} {direction} GROUPS {bounds} {exclusion}) ; {framed} OVER (PARTITION BY g ORDER BY b, s GROUPS {bounds} {exclusion})
    {framed} OVER (ORDER BY i2::int {direction} RANGE {bounds} {exclusion}) ; {framed} OVER (ORDER BY n {direction} RANGE {bounds} {exclusion})
    {framed} OVER (ORDER BY id ROWS {bounds} {exclusion}) ; {positional} OVER (PARTITION BY g ORDER BY id {direction} ROWS {bounds} {exclusion})
    {positional} OVER (ORDER BY id GROUPS {bounds} {exclusion}) ; {framed} OVER (ORDER BY f8 RANGE 2::float8 PRECEDING {exclusion})
    array_agg(g) OVER (ORDER BY g GROUPS {bounds} {exclusion}) ; first_value(g) OVER (ORDER BY g RANGE {bounds} {exclusion})
    last_value(b) OVER (ORDER BY b {direction} GROUPS {bounds} {exclusion})
    {framed} OVER (ORDER BY d {direction} RANGE {period} {exclusion}) ; {framed} OVER (ORDER BY ts {direction} RANGE {period} {exclusion})""")


class Generator:
    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)

    def table(self, rows: int) -> str:
        """The query of the table `t`."""
        def value(values: list[str]) -> str:
            return "NULL" if self.random.random() < 0.1 else f"'{self.random.choice(values)}'"

        listed = ", ".join(f"({row}, {', '.join(value(values) for _, values in COLUMNS.values())})" for row in range(rows))
        casts = ", ".join(f"{name}::{kind} AS {name}" for name, (kind, _) in COLUMNS.items())
        return f"SELECT id, id % 3 AS g, {casts} FROM (VALUES {listed}) AS v (id, {', '.join(COLUMNS)})"

    def expand(self, template: str, depth: int) -> str:
        """`{name=}` is remembered, and `{=}` repeats it."""
        remembered = ""

        def operand(match: re.Match[str]) -> str:
            nonlocal remembered
            name = match[1]
            if name is None:
                return remembered
            is_leaf = depth == 0 or name not in RULES or self.random.random() < 0.4
            text = self.random.choice(LEAVES[name]) if is_leaf else self.expand(self.random.choice(RULES[name]), depth - 1)
            remembered = text if match[2] else remembered
            return text

        return re.sub(r"\{(?:([a-z]+)(=?)|=)\}", operand, template)

    def expressions(self, templates: list[str], count: int) -> list[str]:
        """Uses the templates in turn, so that a short round covers all of them."""
        order = self.random.sample(templates, len(templates))
        return [self.expand(order[at % len(order)], self.random.choice([0, 1, 1, 2])) for at in range(count)]


SCALARS = [template for templates in RULES.values() for template in templates] + RESULTS
