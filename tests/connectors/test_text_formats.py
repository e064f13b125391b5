"""Text that does not match its declaration: other charsets, notes around the rows, unknown fields and events, and redundant options."""

import json
import random
import re

import pytest

from harness.jobs.local_sql import run_sql, sql_error, sql_rows
from harness.jobs.runner import with_clause
from server import free_port


def table(path, form, columns="id INT, s STRING", name="t", **options):
    return f"CREATE TABLE {name} ({columns}) {with_clause({'connector': 'filesystem', 'path': path, 'format': form}, **options)};"


# The charsets, the header, a merchant, a note and the labels of a totals row.
LANGUAGES = [
    (["gbk", "utf-8"], ["交易日期", "交易对方", "收/支", "金额"], "商户", "本明细仅供个人对账使用。", ["合计", "总计：", "人民币合计", "合计金额", "【合 计】"]),
    (["big5", "utf-16"], ["交易日期", "摘要", "備註", "金額"], "商店", "本資料僅供參考。", ["合計", "總計"]),
    (["cp932", "euc-jp"], ["利用日", "利用店名", "支払区分", "金額"], "コンビニ", "※ご利用ありがとうございます", ["合計", "合\u3000計", "ご利用金額合計", "計"]),
    (["cp949", "utf-8-sig"], ["거래일자", "내용", "구분", "금액"], "편의점", "주의: 참고용 자료입니다", ["합계", "총 합계", "총계"]),
]


def test_generated_statements(binary, tmp_path, parameters):
    settings = parameters(count=(16, 400))
    for seed in range(settings.count):
        draw = random.Random(f"{settings.seed} {seed}")
        charsets, header, merchant, note, labels = LANGUAGES[seed % len(LANGUAGES)]
        amounts = [draw.randrange(1, 999) for _ in range(draw.choice([1, 2, 5, 40, 3000]))]
        lines = [draw.choice([[note], [note], [], [header[1], "1234"]]) for _ in range(draw.choice([0, 3, 25, 150]))]
        lines += [header, *(["2024-03-01", f"{merchant}{at}", merchant, str(amount)] for at, amount in enumerate(amounts))]
        lines += draw.choice([[], [[draw.choice(labels), "", "", str(sum(amounts))]]]) + draw.choice([[], [[note]], [["-" * 20], [note]]])

        delimiter, width = draw.choice(",\t"), draw.choice([0, len(header)])
        path = tmp_path / f"{seed}.csv"
        charset = draw.choice(charsets)
        path.write_text("".join(delimiter.join(line + [""] * (width - len(line))) + "\r\n" for line in lines), charset)
        hint = "" if charset.startswith("utf") else f"/*+ OPTIONS('csv.charset' = '{charset}') */"
        found = sql_rows(binary, f"SELECT COUNT(*), SUM(`{header[3]}`), MIN(`{header[2]}`) FROM '{path}' {hint}")
        assert found == [f"{len(amounts)},{sum(amounts)},{merchant}"], path


@pytest.mark.parametrize("text", [
    '日期,金额\n"2024-03-01"\t,"5"\t\t\n"2024-03-02"\t,"7"\t\n',
    '="日期"\t="金额"\n="2024-03-01"\t5\n="2024-03-02"\t="7"\n',
    "Column1,Column2\n账单,\n日期,金额\n2024-03-01,5\n2024-03-02,7\n",
    "笔数,总额\n2,12\n\n日期,摘要,对方,金额\n2024-03-01,a,b,5\n2024-03-02,a,b,7\n",
    "日期,金额\n2024-03-01,5\n2024-03-02,7\n\n本年合计,99\n",
], ids=["tabs after quotes", "formulas", "imported by Excel", "summary table", "total of a longer period"])
def test_statement_layouts(binary, tmp_path, text):
    (tmp_path / "t.csv").write_text(text, "gbk")
    query = f"SELECT `日期`, `金额` FROM '{tmp_path}/t.csv' /*+ OPTIONS('csv.charset' = 'GBK') */"
    assert sql_rows(binary, query) == ["2024-03-01,5", "2024-03-02,7"]


def test_declared_charset_applies_unless_there_is_a_byte_order_mark(binary, tmp_path):
    (tmp_path / "a.csv").write_text("id,s\n1,元\n", "gbk")
    (tmp_path / "b.csv").write_text("id,s\n2,元\n", "utf-8-sig")
    (tmp_path / "c.csv").write_text("id,s\n3,元\n", "utf-16")
    query = f"SELECT * FROM '{tmp_path}/*.csv' /*+ OPTIONS('csv.charset' = 'GBK') */"
    assert sql_rows(binary, query) == ["1,元", "2,元", "3,元"]

    (tmp_path / "a.csv").write_bytes(b"id,s\n1,\xd4\n4,x\n")
    assert "the text is not GBK: line 2 has an invalid byte" in sql_error(binary, query)
    skipping = query.replace("'GBK'", "'GBK', 'csv.ignore-parse-errors' = 'true'")
    assert sql_rows(binary, skipping) == ["2,元", "3,元", "4,x"]


@pytest.mark.parametrize("charset", ["cp1252", "utf-16-le"])
@pytest.mark.parametrize(("name", "form", "column", "text"), [
    ("t.csv", "csv", "straße", "straße,n\nKöln,1\n"),
    ("t.json", "json", "s", '{"s": "Köln"}\n'),
    ("t.json", "json", "straße", '{"straße": "Köln"}\n'),
    ("t.txt", "raw", "line", "Köln\n"),
])
def test_hint_in_the_charset_error_can_be_pasted(binary, tmp_path, name, form, column, text, charset):
    path = tmp_path / name
    path.write_text(text, charset)
    error = sql_error(binary, f"SELECT * FROM '{path}'")
    assert re.search(r"not UTF-8: byte \d+, in line 1", error) and "were inferred" not in error, error
    hinted = re.search(rf"as in ('.*' /\*\+ OPTIONS\('{form}.charset.*\*/)", error)[1]
    assert sql_rows(binary, f"SELECT `{column}` FROM {hinted}") == ["Köln"]


@pytest.mark.parametrize("charset", ["cp1252", "utf-16-le"])
@pytest.mark.parametrize(("form", "columns", "text"), [
    ("csv", "(message STRING)", "Köln\n"),
    ("csv", "", "message,n\nKöln,1\n"),
    ("json", "(message STRING)", '{"message": "Köln"}\n'),
    ("json", "", '{"message": "Köln"}\n'),
    ("raw", "(message STRING)", "Köln\n"),
    ("syslog", "(message STRING)", "Dec  2 10:00:00 host cron[1]: Köln\n"),
])
def test_option_in_the_charset_error_can_be_pasted(binary, tmp_path, form, columns, text, charset):
    path = tmp_path / "t"
    path.write_text(text, charset)

    def script(option):
        options = f"'connector' = 'filesystem', 'path' = '{path}', 'format' = '{form}'{option}"
        return f"CREATE TABLE t {columns} WITH ({options}); SELECT message FROM t"

    option = re.search(r"in the table's options, as in ('.*?' = '.*?')", sql_error(binary, script("")))[1]
    assert sql_rows(binary, script(f", {option}")) == ["Köln"]


def test_decode_and_encode_equal_python(binary):
    texts = {"GBK": "北京镕🦀", "GB18030": "北🦀", "Big5": "許功蓋", "Shift_JIS": "表ｱ", "EUC_JP": "東京", "EUC-KR": "서울", "MS949": "똠",
             "Cp1252": "€ä中", "ISO-8859-9": "ğ€", "ISO-8859-15": "€", "KOI8-R": "Да"}
    encoded = {name: text.encode(name, "replace") for name, text in texts.items()}
    rows = ", ".join(f"(CAST('{name}' AS STRING), '{texts[name]}', CAST(x'{data.hex()}' AS BYTES))" for name, data in encoded.items())
    found = sql_rows(binary, f"SELECT name, DECODE(b, name) FROM (VALUES {rows}) AS v (name, s, b) WHERE ENCODE(TRIM(s), name) = b")
    assert found == sorted(f"{name},{data.decode(name)}" for name, data in encoded.items())


@pytest.mark.parametrize(("form", "header", "record", "options"), [
    ("csv", b"", b'%d,"a\n%s"', {}),
    ("csv", b"\xff\nid,s\n", b"%d,%s", {"csv.columns-by-name": "true"}),
    ("json", b"", b'{"id": %d, "s": "%s"}', {}),
    ("json", b"", b'{"id": %d,\n "s": "%s"}', {"json.multi-line": "true"}),
    ("debezium-json", b"", b'{"before": null, "after": {"id": %d, "s": "%s"}, "op": "c"}', {}),
    ("syslog", b"", b"Dec  2 10:00:00 host cron[%d]: %s", {}),
])
def test_records_that_are_not_utf8_are_ignored(binary, tmp_path, form, header, record, options, parameters):
    settings = parameters(rows=(300, 40_000))
    bad = {0, 1, settings.rows - 1, *random.Random(settings.seed).sample(range(settings.rows), 20)}
    good = set(range(settings.rows)) - bad
    path = tmp_path / "t"
    path.write_bytes(header + b"\n".join(record % (n, b"\xe5\x8c" if n in bad else "北京市".encode()) for n in range(settings.rows)))

    columns = "pid BIGINT, message STRING, id AS pid, s AS message" if form == "syslog" else "id INT, s STRING"
    declaration = table(path, form, columns, **options, **{f"{form}.ignore-parse-errors": "true"})
    done = run_sql(binary, declaration + "SELECT COUNT(s), SUM(id) FROM t")
    assert done.stdout.endswith(f"{len(good)},{sum(good)}\n") and "not UTF-8; the record is skipped" in done.stderr, done.stderr


def test_header_may_have_many_more_names_than_the_table(binary, tmp_path):
    (tmp_path / "t").write_text("a,s,b,c,id,d\n0,x,0,0,1,0\n")
    assert sql_rows(binary, table(tmp_path / "t", "csv", csv__columns_by_name="true") + "SELECT * FROM t") == ["1,x"]


def test_record_below_a_header_that_is_not_utf8_is_a_dead_letter(binary, tmp_path):
    (tmp_path / "t").write_bytes(b"s,id\na,1\n\xff,2\nc,3\n")
    declaration = table(tmp_path / "t", "csv", csv__columns_by_name="true", source__dead_letter__path=tmp_path / "bad")
    assert sql_rows(binary, declaration + "SELECT * FROM t") == ["1,a", "3,c"]
    assert [json.loads(path.read_text())["line"] for path in (tmp_path / "bad").iterdir()] == [3]


@pytest.mark.parametrize("form", ["parquet", "arrow"])
def test_value_that_does_not_fit_is_a_dead_letter(binary, tmp_path, form):
    rows = "(1, ARRAY[1], x'61'), (300, ARRAY[2], x'62'), (3, ARRAY[3, 300], x'63'), (4, ARRAY[4], x'ff'), (5, ARRAY[5], x'65')"
    sql_rows(binary, table(tmp_path / "t", form, "id INT, a ARRAY<INT>, s BYTES") + f"INSERT INTO t VALUES {rows}", "-p", "1")

    sinks = {"good": "id INT, a INT, s STRING", "bad": "source_position STRING"}
    script = "".join(table(tmp_path / name, "csv", columns, name) for name, columns in sinks.items())
    script += table(tmp_path / "t", form, "id TINYINT, a ARRAY<TINYINT>, s STRING")
    sql_rows(binary, script + "SET 'table.exec.dead-letter-table' = 'bad'; INSERT INTO good SELECT id, a[1], s FROM t")
    assert sql_rows(binary, script + "SELECT * FROM good") == ["1,1,a", "5,5,e"]
    assert sql_rows(binary, script + "SELECT RIGHT(source_position, 5) FROM bad") == ["row 2", "row 3", "row 4"]


def test_canal_ddl_is_skipped(binary, tmp_path):
    events = [{"data": None, "type": kind, "isDdl": kind != "QUERY"} for kind in ("ALTER", "QUERY", "RENAME", "FUTURE")]
    (tmp_path / "t").write_text("\n".join(map(json.dumps, [*events, {"data": [{"id": "1", "s": "a"}], "isDdl": False, "type": "INSERT"}])))
    done = run_sql(binary, table(tmp_path / "t", "canal-json") + "SELECT * FROM t")
    assert done.stdout.endswith("1,a\n"), done.stderr


@pytest.mark.parametrize(("form", "event"), [
    ("canal-json", {"data": None, "type": "TRUNCATE", "isDdl": True}), ("maxwell-json", {"type": "table-drop"}), ("ogg-json", {"op_type": "T"}),
])
def test_truncate_event_fails_the_query(binary, tmp_path, form, event):
    (tmp_path / "t").write_text(json.dumps(event) + "\n")
    done = run_sql(binary, table(tmp_path / "t", form) + "SELECT * FROM t")
    assert done.returncode != 0 and "truncates or drops a table" in done.stderr, done.stderr


@pytest.mark.parametrize("form", ["json", "debezium-json", "avro", "parquet", "arrow"])
def test_column_without_a_field_is_reported(binary, tmp_path, form):
    written = table(tmp_path / "t", form, "users_id INT, unset INT, r ROW<city INT, zip INT>")
    declared = table(tmp_path / "t", form, "user_id INT, unset INT, absent INT, r ROW<cty_ INT, zip INT>, unread INT")
    done = run_sql(binary, f"""SET 'table.dml-sync' = 'true'; {written} INSERT INTO t VALUES (1, CAST(NULL AS INT), ROW(1, 2)); DROP TABLE t;
        {declared} SELECT user_id, unset, absent, r FROM t""")
    reported = [line.split("column `")[1].split("`")[0] for line in done.stderr.splitlines() if "matched no field" in line]
    assert sorted(reported) == ["absent", "r.cty_", "user_id"] and "did you mean `users_id`" in done.stderr, done.stderr


@pytest.mark.parametrize(("form", "text", "query", "error", "remedy", "rows"), [
    ("csv", "id,s\n1,a\n", "SELECT s FROM t", "looks like a header", {"csv.ignore-first-line": "true"}, ["a"]),
    ("csv", "id,s\n1,a\n", "SELECT s FROM t", "looks like a header", {"csv.ignore-first-line": "false"}, ["a", "s"]),
    ("json", '{"id": 1} "s": "a"}\n', "SELECT id FROM t", "after a record is not JSON", {"json.ignore-parse-errors": "true"}, ["1"]),
    ("maxwell-json", '{"type": "insert", "data": {"id": 1}} x\n', "SELECT id FROM t", "after a record is not JSON", {"maxwell-json.ignore-parse-errors": "true"}, ["1"]),
])
def test_text_that_is_no_row_fails_the_query(binary, tmp_path, form, text, query, error, remedy, rows):
    (tmp_path / "t").write_text(text)
    assert error in sql_error(binary, table(tmp_path / "t", form) + query)
    assert sql_rows(binary, table(tmp_path / "t", form, **remedy) + query) == rows


@pytest.mark.parametrize(("form", "option"), [("json", "json.fail-on-missing-fields"), ("parquet", "parquet.utc-time-zone")])
def test_misspelled_format_option_is_rejected(binary, tmp_path, form, option):
    assert option in sql_error(binary, table(tmp_path, form, **{option: "false"}) + "SELECT * FROM t")


def test_csv_table_returns_the_rows_that_it_accepted(binary, tmp_path):
    script = "SET 'table.dml-sync' = 'true';" + table(tmp_path / "bad", "json", "error_message STRING", "bad")
    script += table(tmp_path / "t", "csv", "id INT, s STRING, n INT, a ARRAY<STRING>, p STRING").replace(" WITH", " PARTITIONED BY (p) WITH")
    rows = "(1, '', 0, ARRAY['a', ''], ''), (2, NULL, NULL, NULL, NULL), (3, 'x', 0, ARRAY['a;b', 'c'], 'x')"
    sql_rows(binary, script + f"SET 'table.exec.dead-letter-table' = 'bad'; INSERT INTO t VALUES {rows}")
    found = sql_rows(binary, script + "SELECT id, CHAR_LENGTH(s), n, CARDINALITY(a), CHAR_LENGTH(p) FROM t")
    assert found == ["1,0,0,2,0", "2,,,,"]
    assert ["'a;b' would be split" in message for message in sql_rows(binary, script + "TABLE bad")] == [True]


def test_overwrite_without_rows_empties_only_its_static_partition(binary, tmp_path):
    script = "SET 'execution.runtime-mode' = 'batch'; SET 'table.dml-sync' = 'true';"
    script += table(tmp_path, "csv", "id INT, d DATE, s STRING").replace(" WITH", " PARTITIONED BY (d, s) WITH")
    script += """INSERT INTO t VALUES (1, DATE '2024-01-01', 'a:b'), (2, DATE '2024-01-01', 'NULL'), (3, DATE '2024-01-01', NULL), (4, DATE '2024-01-02', 'a');
        INSERT OVERWRITE t PARTITION (d = '2024-1-1', s = 'a:b') SELECT id FROM t WHERE id < 0;
        INSERT OVERWRITE t PARTITION (d = '2024-01-01', s = NULL) SELECT id FROM t WHERE id < 0;
        INSERT OVERWRITE t PARTITION (d = '2024-01-02') SELECT id, s FROM t WHERE id < 0;
        INSERT OVERWRITE t PARTITION (d = '2024-01-01', s = 'NULL') SELECT id * 10 FROM t WHERE s = 'NULL' GROUP BY id;"""
    assert sql_rows(binary, script + "SELECT id FROM t", "-p", "3") == ["20", "4"]


def test_field_that_appears_late_is_not_reported(binary, tmp_path):
    (tmp_path / "a").write_text('{"id": 1}\n')
    (tmp_path / "b").write_text('{"id": 1}\n' * 20_000 + '{"s": "late"}\n')
    done = run_sql(binary, table(tmp_path, "json") + "SELECT * FROM t WHERE id IS NULL", "-p", "4")
    assert "late" in done.stdout and "WARN" not in done.stderr, done.stderr


@pytest.mark.parametrize(("connector", "option", "redundant", "other"), [
    ("postgres-cdc", "debezium.slot.drop.on.stop", "FALSE", "true"),
    ("postgres-cdc", "debezium.snapshot.mode", "initial", "never"),
    ("postgres-cdc", "property-version", "1", "2"),
    ("mysql-cdc", "debezium.skipped.operations", "none", "d"),
    ("kafka", "value.csv.trim-spaces", "false", "true"),
])
def test_option_is_judged_by_its_value(binary, connector, option, redundant, other):
    database = {"hostname": "127.0.0.1", "port": free_port(), "username": "u", "password": "p", "database-name": "d", "table-name": "t"}
    options = {"mysql-cdc": database, "postgres-cdc": database | {"schema-name": "s", "slot.name": "s"},
               "kafka": {"topic": "t", "properties.bootstrap.servers": f"127.0.0.1:{free_port()}", "properties.group.id": "g", "value.format": "csv"}}

    def explain(value):
        clause = with_clause(options[connector] | {option: value}, connector=connector)
        key = "" if connector == "kafka" else "PRIMARY KEY NOT ENFORCED"
        return f"CREATE TABLE t (id INT {key}) {clause}; EXPLAIN SELECT * FROM t"

    sql_rows(binary, explain(redundant))
    assert option in sql_error(binary, explain(other))
