"""`streamkeeper test`: runs a project's tests with fixtures, and without a cluster or any service."""

import socket
import subprocess
import textwrap
from xml.etree import ElementTree

import pytest

from harness.paths import ROOT

KAFKA = "'properties.bootstrap.servers' = '127.0.0.1:${var:port}', 'topic' = 't'"
JDBC = "'connector' = 'jdbc', 'url' = 'jdbc:postgresql://127.0.0.1:${var:port}/shop', 'table-name' = 't'"
CDC = "'connector' = 'postgres-cdc', 'hostname' = '127.0.0.1', 'port' = '${var:port}', 'username' = 'u', 'password' = 'p', 'database-name' = 'd'"
TABLES = f"""
CREATE TABLE clicks (page STRING, n INT, ts TIMESTAMP(3), pt AS PROCTIME(), WATERMARK FOR ts AS ts - INTERVAL '5' SECOND)
WITH ('connector' = 'kafka', 'format' = 'json', {KAFKA});
CREATE TABLE orders (id INT, page STRING, amount DECIMAL(6, 2), PRIMARY KEY (id) NOT ENFORCED) WITH ({CDC}, 'table-name' = 'orders');
CREATE TABLE pages (page STRING, owner STRING, PRIMARY KEY (page) NOT ENFORCED) WITH ({JDBC});
CREATE VIEW totals AS SELECT page, SUM(amount) AS total FROM orders GROUP BY page;
CREATE VIEW per_minute AS SELECT window_start, COUNT(*) AS clicks
FROM TUMBLE(TABLE clicks, DESCRIPTOR(ts), INTERVAL '1' MINUTE) GROUP BY window_start, window_end;
"""
ORDERS = """insert orders
| id | page | amount |
| 1  | a    | 1.5    |
| 2  | a    | 2      |
| 3  | b    | 10     |
"""


class Project:
    """All its servers are one socket, which never responds."""

    def __init__(self, binary, directory, server):
        self.binary, self.directory, self.server = binary, directory, server
        self.write("project.yaml", "name: shop\n")
        self.write("tables.sql", TABLES)

    def write(self, name, text):
        path = self.directory / "shop" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(text.encode())
        return path

    def run(self, *options, code=0):
        command = [self.binary, "test", "shop", "--var", f"port={self.server.getsockname()[1]}", *options]
        done = subprocess.run(command, cwd=self.directory, capture_output=True, text=True, timeout=100, check=False)
        assert done.returncode == code, done.stdout + done.stderr
        with pytest.raises(BlockingIOError):
            self.server.accept()
        return done.stdout + done.stderr

    def check(self, test, sql="", code=0):
        self.write("more.sql", sql)
        self.write("tests/a.test", test)
        return self.run(code=code)


@pytest.fixture
def project(binary, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.setblocking(False)
        yield Project(binary, tmp_path, server)


def test_view_follows_the_changes_of_its_source(project):
    output = project.check(f"""{ORDERS}
        test changes
        update orders
        | id | page |
        | 2  | b    |
        expect totals
        | total | page |
        | 12    | b    |
        | 1.50  | a    |
        delete orders
        | id |
        | 1  |
        expect totals
        | page |
        | b    |

        test starts from the setup again
        expect totals
        | total |
        | 3.5   |
        | 10    |""")
    assert output == "ok      shop/tests/a.test: changes\nok      shop/tests/a.test: starts from the setup again\n2 passed\n"


def test_difference_shows_missing_and_unexpected_rows(project):
    output = project.check(f"test sums\n{ORDERS}expect totals\n| page | total |\n| b | 10 |\n| b | 10 |\n| a | 3 |\n", code=1)
    assert output == textwrap.dedent("""\
        FAILED  shop/tests/a.test: sums
          shop/tests/a.test:7: `totals` differs (- missing, + unexpected):
            | page | total |
          - | a    | 3.00  |
          + | a    | 3.50  |
            | b    | 10.00 |
          - | b    | 10.00 |
        error: 1 failed
        """)


def test_windows_close_as_event_time_advances(project):
    project.check("""test windows
        insert clicks
        | ts                  |
        | 2027-01-01 10:00:10 |
        | 2027-01-01 10:01:04 |
        | 2027-01-01 10:00:59 |
        expect per_minute
        | clicks |
        insert clicks
        | ts                  |
        | 2027-01-01 10:01:05 |
        | 2027-01-01 10:00:30 |
        expect per_minute
        | window_start        | clicks |
        | 2027-01-01 10:00:00 | 2      |
        watermark clicks 2027-01-01 10:01:59.998
        expect per_minute
        | clicks |
        | 2      |
        watermark clicks 2027-01-01 10:02:00
        watermark clicks 2027-01-01 09:00:00
        insert clicks
        | ts                  |
        | 2027-01-01 10:01:30 |
        expect per_minute
        | window_start        | clicks |
        | 2027-01-01 10:00:00 | 2      |
        | 2027-01-01 10:01:00 | 2      |""")


def test_processing_time_follows_the_clock_step(project):
    sql = """CREATE VIEW stamped AS SELECT page, NOW() AS seen FROM clicks;
        CREATE VIEW recent AS SELECT window_end, COUNT(*) AS n FROM TUMBLE(TABLE clicks, DESCRIPTOR(pt), INTERVAL '1' HOUR) GROUP BY window_start, window_end;"""
    project.check("""test clock
        clock 1999-05-01 08:30:00
        insert clicks
        | page | ts                  |
        | a    | 2027-01-01 10:00:00 |
        expect recent
        | n |
        clock 1999-05-01 09:00:01
        insert clicks
        | page | ts                  |
        | b    | 2027-01-01 10:00:00 |
        expect stamped
        | page | seen                |
        | a    | 1999-05-01 08:30:00 |
        | b    | 1999-05-01 09:00:01 |
        expect recent
        | window_end          | n |
        | 1999-05-01 09:00:00 | 1 |""", sql)


def test_job_sees_lookup_tables_and_configuration_as_of_each_row(project):
    project.write("config/limits.yaml", "min: 5\n")
    sql = f"""CREATE TABLE alerts (owner STRING, n INT, label STRING) WITH ('connector' = 'kafka', 'format' = 'json', {KAFKA});
        SET 'pipeline.name' = 'alert'; SET 'parallelism.default' = '4'; SET 'execution.checkpointing.dir' = 'checkpoints';
        INSERT INTO alerts SELECT p.owner, c.n, CONFIG('job', 'label') FROM clicks c JOIN pages FOR SYSTEM_TIME AS OF c.pt p ON c.page = p.page
        WHERE c.n >= CAST(CONFIG('limits', 'min') AS INT);"""
    clicks = "insert clicks\n| page | n | ts |\n| a | 3 | 2027-01-01 10:00:00 |\n| a | 7 | 2027-01-01 10:00:00 |"
    project.check(f"""test alerts
        config job/alert {{"label": "x"}}
        insert pages
        | page | owner |
        | a    | ada   |
        {clicks}
        update pages
        | page | owner |
        | a    | bob   |
        config limits {{"min": 1}}
        {clicks}
        expect alerts
        | owner | n | label |
        | ada   | 7 | x     |
        | bob   | 3 | x     |
        | bob   | 7 | x     |""", sql)
    assert not list(project.directory.rglob("checkpoints"))


def test_materialized_tables_feed_each_other_unless_replaced(project):
    sql = f"""CREATE MATERIALIZED TABLE by_page AS SELECT * FROM totals;
        CREATE MATERIALIZED TABLE sizes AS SELECT total > 5 AS is_large FROM by_page;
        CREATE TABLE counts (is_large BOOLEAN, n BIGINT, PRIMARY KEY (is_large) NOT ENFORCED) WITH ({JDBC});
        SET 'pipeline.name' = 'count'; INSERT INTO counts SELECT is_large, COUNT(*) FROM sizes GROUP BY is_large;"""
    project.check(f"""test chain
        {ORDERS}
        update orders
        | id | amount |
        | 1  | 4      |
        expect sizes
        | is_large |
        | true     |
        | true     |
        expect counts
        | is_large | n |
        | true     | 2 |

        test replaced
        insert by_page
        | page | total |
        | z    | 1     |
        expect counts
        | is_large | n |
        | false    | 1 |""", sql)


def test_upsert_plain_and_bounded_tables_are_replaced(project):
    sql = f"""CREATE TABLE rates (page STRING, rate INT, PRIMARY KEY (page) NOT ENFORCED)
        WITH ('connector' = 'upsert-kafka', 'key.format' = 'json', 'value.format' = 'json', {KAFKA});
        CREATE TABLE hidden (page STRING);
        CREATE TABLE names (page STRING, name STRING) WITH ('connector' = 'filesystem', 'path' = 'absent', 'format' = 'csv');
        CREATE VIEW named AS SELECT name, SUM(rate) AS rate FROM rates JOIN names USING (page) WHERE page NOT IN (SELECT page FROM hidden) GROUP BY name;"""
    project.check("""test kinds
        insert rates
        | page | rate |
        | a    | 1    |
        | b    | 2    |
        insert names
        | page | name |
        | a    | x    |
        | b    | x    |
        update rates
        | page | rate |
        | a    | 5    |
        insert hidden
        | page |
        | b    |
        expect named
        | rate |
        | 5    |
        delete hidden
        | page |
        | b    |
        expect named
        | rate |
        | 7    |""", sql)


def test_failed_job_fails_its_test_unless_it_has_dead_letters(project):
    job = """CREATE TABLE numbers (n INT) WITH ('connector' = 'filesystem', 'path' = 'numbers', 'format' = 'json');
        CREATE TABLE rejected (stage STRING, source_table STRING) WITH ('connector' = 'filesystem', 'path' = 'rejected', 'format' = 'json');
        SET 'pipeline.name' = 'parse'; INSERT INTO numbers SELECT CAST(page AS INT) FROM clicks;"""
    test = "test parse\ninsert clicks\n| page |\n| 1 |\n| one |\nexpect numbers\n| n |\n| 1 |\n"
    output = project.check(test, job, code=1)
    assert "a.test:2: job parse has failed" in output
    assert "'one'" in output

    project.check(f"{test}expect rejected\n| stage |\n| expression |", f"SET 'table.exec.dead-letter-table' = 'rejected'; {job}")
    assert sorted(path.name for path in project.directory.rglob("*")) == ["a.test", "more.sql", "project.yaml", "shop", "tables.sql", "tests"]


def test_tables_of_servers_are_declared_by_the_tests(project):
    sql = f"""CREATE CONNECTION db WITH ('type' = 'postgres-cdc', 'hostname' = '127.0.0.1', 'port' = '${{var:port}}', 'database-name' = 'd',
          'username' = 'u', 'password' = '${{file:/absent}}');
        CREATE CATALOG lake WITH ('type' = 'iceberg', 'catalog-type' = 'rest', 'uri' = 'http://127.0.0.1:${{var:port}}');
        CREATE TABLE lake.sales.copy (id INT, page STRING, PRIMARY KEY (id) NOT ENFORCED);
        CREATE TABLE inferred WITH ('connector' = 'kafka', 'format' = 'json', {KAFKA});
        SET 'pipeline.name' = 'copy'; INSERT INTO lake.sales.copy SELECT id, page FROM db.public.users JOIN inferred USING (id);"""
    test = """test copy
        insert db.public.users
        | id |
        | 1  |
        | 2  |
        insert inferred
        | id | page |
        | 1  | a    |
        | 2  | b    |
        delete db.public.users
        | id |
        | 1  |
        expect lake.sales.copy
        | id | page |
        | 2  | b    |"""
    assert "declare its columns with CREATE TABLE in a SQL file in tests/" in project.check(test, sql, code=2)

    project.write("tests/users.sql", "CREATE TABLE db.public.users (id INT, PRIMARY KEY (id) NOT ENFORCED);")
    assert "declare the table in a SQL file in tests/" in project.run(code=2)

    project.write("tests/inferred.sql", "CREATE TABLE inferred (id INT, page STRING);")
    project.run()


def test_update_writes_values_that_are_read_back(project):
    columns = "s STRING, d DOUBLE, b BYTES, t TIMESTAMP_LTZ(6), day_ DATE, at_ TIME(3), a ARRAY<STRING>, r ROW<x INT, m MAP<STRING, DECIMAL(4, 1)>>"
    sql = f"CREATE TABLE kinds ({columns}) WITH ('connector' = 'kafka', 'format' = 'json', {KAFKA}); CREATE VIEW every AS SELECT * FROM kinds;"
    rows = r"""
| s            | d         | b    | t                          | day_       | at_          | a           | r                     |
| ""           | -0.0      | AP8= | 2027-03-28 02:30:00.000001 | 2027-01-01 | 23:59:59.500 | "[\"a|b\"]" | {"x":1,"m":{"k":1.5}} |
| " \"|\n"     | NaN       | NULL | NULL                       | NULL       | NULL         | [null]      | NULL                  |
| "NULL"       | 1.0E-300  | ""   | NULL                       | NULL       | NULL         | []          | NULL                  |
| 東京 # no \n | -Infinity | NULL | NULL                       | NULL       | NULL         | NULL        | NULL                  |
| NULL         | 0.1       | NULL | NULL                       | NULL       | NULL         | NULL        | NULL                  |
"""
    before = f"test values\ninsert kinds{rows}expect every\n\n# A comment.\nexpect every\n  | d |\n  | 7 |\nexpect every\n|d|\n|NaN|\n|.1|\n|1e-300|\n|-0.0|\n|-Infinity|\n"
    assert "needs a header" in project.check(before.replace("\n", "\r\n"), sql, code=1)

    assert project.run("--update").endswith("1 updated\n")
    after = (project.directory / "shop/tests/a.test").read_bytes().decode().replace("\r\n", "\0").split("\0")
    assert sorted(after[9:15]) == sorted(rows.strip().splitlines())
    assert after[15:20] == ["", "# A comment.", "expect every", "  | d         |", "  | -Infinity |"]
    assert after[24:] == before.split("\n")[-8:]
    assert project.run().endswith("1 passed\n")


def test_junit_report_has_the_text_of_users_as_text(project):
    name = '<b a="1">&amp; ]]> \x1b[31m'
    project.write("tests/a.test", f"test passes\ninsert orders\nexpect totals\n| page |\ntest {name}\ninsert orders\nexpect totals\n| page |\n| </failure>\ufffe |")
    project.write("tests/more/b.test", "test invalid\nexpect totals\n| page |")
    assert "\x1b" not in project.run("--junit", "report.xml", code=2)

    report = ElementTree.parse(project.directory / "report.xml").getroot()
    assert [report.get(count) for count in ["tests", "failures", "errors"]] == ["3", "1", "1"]
    passed, failed, invalid = report.iter("testcase")
    assert not list(passed)
    assert failed.get("name").startswith(name.partition("\x1b")[0])
    assert "- | </failure>" in failed.find("failure").text
    assert (invalid.get("file"), invalid.get("line")) == ("shop/tests/more/b.test", "1")
    assert "has no fixture" in invalid.find("error").get("message")

    assert project.run("--filter", "passes").endswith("1 passed\n")
    assert project.run("--filter", "more/", code=2).endswith("1 invalid\n")
    assert "no test has 'absent'" in project.run("--filter", "absent", code=2)


INVALID_TESTS = [
    ("", "1: the file has no test"),
    ("test a\ninsert orders", "1: the test checks nothing"),
    ("expect totals", "1: `expect` must be in a test"),
    ("test a\nexpekt totals", "2: unknown step `expekt`"),
    ("test a\nexpect totals\ntest a", "3: the test in line 1 has the same name"),
    ("test a\nexpect totals\n\n| page |", "4: rows must directly follow"),
    ("test a\nexpect totals\n| page |\n| a | b |", "4: the row has 2 cells"),
    ("test a\nexpect totals\n| page", "3: a row must end with |"),
    ('test a\nexpect totals\n| "page |', "3: a cell that starts with"),
    ("test a\nexpect totals\n| page | page |", "3: the header names the column `page` twice"),
    ("test a\nexpect totals, orders", "2: expected `expect NAME`"),
    ("test a\nconfig limits {min: 1}", "2: the document is not valid JSON"),
    ("test a\nexpect ${var:absent}", "2: the variable `absent` has no value"),
]
INVALID_STEPS = [
    ("expect per_minute", "view per_minute reads `clicks`, which has no fixture"),
    ("expect absent", "cannot check `absent`"),
    ("expect orders", "cannot check `orders`: no job writes it"),
    ("expect totals\n| sum |", "unknown column `sum`; the columns are page, total"),
    ("expect totals\n| total |\n| 3.504 |", "too many fractional digits"),
    ("insert absent", "has a table `absent`"),
    ("insert totals", "`totals` is a view"),
    ("insert orders\n| id |\n| one |", "'one' is not a valid INT for `id`"),
    ("insert orders\n| id |\n| 4.5 |", "too many fractional digits"),
    ("insert orders\n| id |\n| 99999999999 |", "is not a valid INT"),
    ("insert orders\n| id |\n| NULL |", "the column `id` is NOT NULL"),
    ("insert orders\n| id |\n| 1 |", "already has a row with this key"),
    ("update orders\n| page |\n| a |", "the header lacks the key column `id`"),
    ("delete orders\n| id |\n| 9 |", "the table has no such row"),
    ("delete clicks\nexpect per_minute", "`clicks` is append-only"),
    ("watermark orders 2027-01-01 00:00:00", "`orders` declares no WATERMARK"),
    ("watermark clicks soon", "'soon' is not a valid TIMESTAMP(3)"),
    ("clock 1990-01-01 00:00:00", "the clock cannot go back"),
    ("config absent {}", "the project has no document"),
    ("expect owners\n| owner |\ninsert pages", "`pages` is bounded"),
    ("expect from_path", "cannot replace the path 'absent.csv'"),
    ("insert hosted\nexpect from_jar", "its connector 'pulsar' is not built in"),
]


def test_malformed_file_is_rejected_with_its_line(project):
    assert "cannot read shop/tests" in project.run(code=2)
    for text, message in INVALID_TESTS:
        assert f"error: shop/tests/a.test:{message}" in project.check(text, code=2)

    project.write("tests/a.sql", "\nDROP TABLE orders;")
    assert "shop/tests/a.sql:2: a SQL file in tests/ can only have CREATE TABLE" in project.run(code=2)


def test_invalid_step_is_reported_and_never_updated(project):
    project.write("more.sql", """CREATE VIEW owners AS SELECT owner FROM pages; CREATE VIEW from_path AS SELECT * FROM 'absent.csv';
        CREATE TABLE hosted (id INT) WITH ('connector' = 'pulsar'); CREATE VIEW from_jar AS SELECT * FROM hosted;""")
    text = ORDERS + "".join(f"test {number}\nexpect totals\n{steps}\n" for number, (steps, _) in enumerate(INVALID_STEPS))
    path = project.write("tests/a.test", text)
    results = project.run("--update", code=2).split("INVALID ")[1:]
    for result, (_, message) in zip(results, INVALID_STEPS, strict=True):
        assert message in result
    assert path.read_text() == text


def test_example_project_passes(binary):
    done = subprocess.run([binary, "test", ROOT / "examples/project"], capture_output=True, text=True, timeout=100, check=False)
    assert (done.returncode, done.stdout.splitlines()[-1:]) == (0, ["3 passed"]), done.stdout + done.stderr
