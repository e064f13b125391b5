"""The session time zone: UTC by default, Flink's ways to choose the JVM's zone, and the warning about the difference."""

import os

import pytest

from harness.jobs.old_plans import RECOVERY_PATH, empty_savepoint
from harness.jobs.runner import SqlRunner

QUERY = "SELECT FROM_UNIXTIME(0, 'HH');"
WARNING = "depends on the session time zone"
INSTANTS = "(VALUES (TO_TIMESTAMP_LTZ(0, 3)), (TO_TIMESTAMP_LTZ(1, 3))) AS v (t)"
TICKS = "CREATE TABLE ticks (n INT, p AS PROCTIME()) WITH ('connector' = 'datagen', 'number-of-rows' = '1');"


def run(binary, host_zone, script, *options):
    runner = SqlRunner(binary)
    runner.environment = os.environ | {"TZ": host_zone}
    return runner.succeeds(script, *options)


@pytest.mark.parametrize(("host_zone", "settings", "hour", "warning_count"), [
    ("Asia/Shanghai", [], "00", 1),
    ("Etc/UTC", [], "00", 0),
    ("Asia/Shanghai", ["table.local-time-zone=UTC"], "00", 0),
    ("Asia/Shanghai", ["table.local-time-zone=default"], "08", 0),
    ("CST-8", ["table.local-time-zone=default"], "08", 0),
    ("Asia/Shanghai", ["user.timezone=Asia/Tokyo"], "09", 0),
    ("Asia/Shanghai", ['env.java.opts.all=-Xss1m -Duser.timezone="GMT+3"'], "03", 0),
    ("UTC", ["env.java.opts=-Duser.timezone=GMT+3", "table.local-time-zone=UTC"], "00", 0),
    ("UTC", ["env.java.opts=-Duser.timezone=GMT+3", f"{RECOVERY_PATH}={empty_savepoint(3)}"], "00", 1),
])
def test_zone_follows_the_settings(binary, host_zone, settings, hour, warning_count):
    done = run(binary, host_zone, QUERY * 2, *(f"--set={setting}" for setting in settings))
    assert (done.stdout.split()[-1], done.stderr.count(WARNING)) == (hour, warning_count), done.stderr


@pytest.mark.parametrize(("script", "depends"), [
    ("SELECT CURRENT_DATE", True),
    (f"SELECT t FROM {INSTANTS}", True),
    (f"SELECT CAST(t AS DATE) FROM {INSTANTS}", True),
    (f"SELECT HOUR(t) FROM {INSTANTS}", True),
    (f"{TICKS} SELECT COUNT(*) FROM TUMBLE(TABLE ticks, DESCRIPTOR(p), INTERVAL '1' DAY) GROUP BY window_start, window_end", True),
    ("SET 'table.sql-dialect' = 'postgres'; SELECT to_char(now(), 'HH24')", True),
    (f"SELECT t < NOW(), HOUR(TIMESTAMP '2024-01-01 10:00:00'), UNIX_TIMESTAMP() FROM {INSTANTS}", False),
    (f"{TICKS} SELECT n FROM ticks", False),
])
def test_only_a_query_that_depends_on_the_zone_warns(binary, script, depends):
    assert (WARNING in run(binary, "Asia/Shanghai", script).stderr) == depends
