"""A backfill verifies by their ETags that the objects which a job has read are unchanged."""

import pytest

from harness.clusters.repairs import Job, Standalone

psycopg = pytest.importorskip("psycopg")


@pytest.mark.nightly
@pytest.mark.parametrize("path", ["export", "export/1"])
def test_backfill_is_refused_while_an_object_has_other_contents(binary, directory, cleanup, postgres, s3, path):
    cluster = Standalone(binary, directory, *(f"{key}={value}" for key, value in s3.settings().items()))
    cleanup.callback(cluster.kill)
    database = cleanup.enter_context(psycopg.connect(host="127.0.0.1", port=postgres.port, user="postgres", password="secret", autocommit=True))
    job = Job(cluster, database, "SELECT k, CAST(v AS STRING) FROM (SELECT * FROM src UNION ALL SELECT * FROM objects)")
    job.edit("INSERT INTO", f"""CREATE TEMPORARY TABLE objects (k INT, v INT)
        WITH ('connector' = 'filesystem', 'path' = 's3://data/{path}', 'format' = 'csv'); INSERT INTO""")
    for key, value in s3.settings().items():
        job.script = f"SET '{key}' = '{value}';" + job.script

    s3.put("export/1", b"1,1\n")
    s3.put("export/2", b"1,1\n")
    job.run()
    job.await_rows({1: 1})
    s3.put("export/1", b"2,1\n")
    job.checkpoint()

    job.edit("CAST(v", "CAST(-v")
    assert "overwritten" in job.command("upgrade JOB -f job.sql", succeeds=False)
    assert job.rows() == {1: "1"}

    s3.put("export/1", b"1,1\n")
    job.command("upgrade JOB -f job.sql")
    job.await_rows({1: -1})
