"""The manual builds as a site, whose links work and whose search answers a Flink user's questions."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from harness.paths import FOREIGN, PROGRAMS, ROOT

pytestmark = pytest.mark.needs("mdbook")

# A question, and the pages or sections that answer it.
QUESTIONS = {
    "how do I set state TTL?": ["sql.html#state-ttl", "memory.html#freeing-expired-state"],
    "why is my job backpressured?": ["troubleshooting.html#slow-jobs", "architecture.html#backpressure"],
    "how do I take a savepoint?": ["savepoints.html", "commands.html#streamkeeper-savepoint"],
    "how do I enable checkpointing?": ["concepts/checkpoints.html"],
    "exactly-once Kafka sink": ["kafka.html#exactly-once"],
    "my window emits no results": ["event-time.html#why-a-window"],
    "how do I handle late data?": ["sql-windows.html#watermarks-and-late-data", "event-time.html#late-rows"],
    "idle source watermark": ["sql-windows.html#idle-sources"],
    "how do I change the parallelism of a running job?": ["operations.html#rescaling", "operations.html#changing-the-parallelism", "commands.html#streamkeeper-rescale"],
    "how do I set up high availability?": ["operations/high-availability.html", "tutorials/high-availability.html"],
    "how do I enable authentication?": ["#enabling-authentication", "security.html#authentication"],
    "mutual TLS": ["#client-certificates-mutual-tls", "#mutual-tls-between-processes"],
    "how do I write a Python UDF?": ["functions.html#python"],
    "state larger than memory, RocksDB": ["#state-and-memory", "memory.html", "datastream-state.html#state-larger-than-memory"],
    "how do I deduplicate rows?": ["sql-queries.html#top-n-and-deduplication"],
    "lookup join with a JDBC table": ["jdbc.html#lookup-joins"],
    "read MySQL binlog with CDC": ["mysql-cdc.html"],
    "Avro with Confluent schema registry": ["formats.html", "kafka.html"],
    "Prometheus metrics": ["operations/metrics.html", "alerts.html#prometheus-and-grafana"],
    "how do I migrate from Apache ZooKeeper?": ["keeper-migration.html"],
}


@pytest.fixture(scope="module")
def site(module_directory):
    environment = os.environ | {"PATH": f"{FOREIGN}/mdbook/bin:{os.environ['PATH']}"}
    command = [sys.executable, ROOT / "dist/manual/build_site.py", module_directory]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0 and "WARN" not in done.stderr, done.stderr
    return Path(module_directory)


def test_links_lead_to_pages(site):
    dead = []
    for page in site.glob("**/*.html"):
        content = page.read_text().partition("<main>")[2].partition("</main>")[0]
        links = re.findall(r'(?:href|src)="(?![a-z]+:)([^"#]+)', content)
        dead += [f"{page.relative_to(site)}: {link}" for link in links if not (page.parent / link).is_file()]
    assert not dead


def test_questions_find_their_answer_among_three_results(site):
    if not shutil.which("node"):
        pytest.skip("Node.js is not installed")
    results = json.loads(subprocess.check_output(["node", PROGRAMS / "search_manual.js", site, *QUESTIONS]))
    top = {question: urls[:3] for question, urls in zip(QUESTIONS, results, strict=True)}
    missed = {question: urls for question, urls in top.items() if not any(answer in url for answer in QUESTIONS[question] for url in urls)}
    assert not missed, json.dumps(missed, indent=1)
