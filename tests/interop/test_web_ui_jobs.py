"""The web UI's frame, and its job, cluster and log views, in Chromium: stale data, roles, failover and drains."""

import re
import subprocess
from pathlib import Path

import pytest

from harness.checks import until
from harness.clusters.secured_cluster import PASSWORD, SecuredCluster
from harness.clusters.shop import COPY, NEGATED, open_shop, running_cluster
from harness.peers.web_ui import TIMEOUT_S, open_ui, running_browser
from processes import Cluster

pytestmark = pytest.mark.needs("chromium")

browser = pytest.fixture(running_browser, name="browser", scope="module")
cluster = pytest.fixture(running_cluster, name="cluster", scope="module")
shop = pytest.fixture(open_shop, name="shop")
ui = pytest.fixture(open_ui, name="ui")

ALL_ROWS = "SELECT n FROM numbers"
WINDOW_SUMS = "SELECT SUM(n) FROM TUMBLE(TABLE numbers, DESCRIPTOR(ts), INTERVAL '1' HOUR) GROUP BY window_start, window_end"
ACTIONS = "//main//button[@data-needs]"


class FileJob:
    """A job with an exactly-once file sink. The number `n` has a timestamp of `n` o'clock."""

    def __init__(self, cluster, directory, query=ALL_ROWS):
        self.cluster = cluster
        self.directory = Path(directory)
        (self.directory / "in").mkdir()
        self.id = None
        self.script = f"""CREATE TEMPORARY TABLE numbers (n INT, ts TIMESTAMP(3), WATERMARK FOR ts AS ts) WITH (
  'connector' = 'filesystem', 'path' = '{directory}/in', 'format' = 'csv', 'source.monitor-interval' = '200 ms');
CREATE TEMPORARY TABLE copies (n INT) WITH ('connector' = 'filesystem', 'path' = '{directory}/out', 'format' = 'csv');
INSERT INTO copies {query}"""

    def start(self, *options):
        self.id = self.cluster.submit(self.script, *options)
        return self

    def feed(self, *numbers):
        hidden = self.directory / "in/.next"
        hidden.write_text("".join(f"{n},2025-01-01 {n:02}:00:00\n" for n in numbers))
        hidden.rename(hidden.with_name(f"{numbers[0]:02}.csv"))

    def rows(self):
        return sorted(int(line) for path in self.directory.glob("out/part-*") for line in path.read_text().split())

    def await_rows(self, *expected):
        until(f"the sink has {expected}", lambda: len(self.rows()) >= len(expected), TIMEOUT_S)
        assert self.rows() == list(expected)

    def details(self):
        return until("the job's details", lambda: self.cluster.job(self.id), TIMEOUT_S)

    def await_state(self, state):
        until(f"the job is {state}", lambda: self.details()["state"] == state, TIMEOUT_S)

    def cancel(self):
        command(self.cluster, "cancel", self.id)
        self.await_state("CANCELED")


def command(cluster, *arguments, code=0):
    done = subprocess.run([cluster.binary, *arguments, "-m", f"127.0.0.1:{cluster.rest['jm0']}"], capture_output=True, text=True, timeout=240, check=False)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def shown_job(ui):
    return re.search(r"jobs/(\w{32})", ui.js("location.hash"))[1]


def await_absent(ui, xpath):
    until(f"no {xpath}", lambda: not ui.find(xpath), TIMEOUT_S)


def await_current(ui):
    """Waits until the page shows no error, and offers its actions."""
    until("a current view", lambda: ui.find(ACTIONS) and not ui.find("//*[@id='error' or @id='paused']"), TIMEOUT_S)


@pytest.fixture(autouse=True)
def free_slots(request):
    """Cancels the jobs that a test has left on the shared cluster."""
    shared = request.getfixturevalue("cluster") if "cluster" in request.fixturenames else None
    yield
    for job in shared.ask("/jobs/overview", timeout=30)["jobs"] if shared else []:
        if job["state"] not in ("CANCELED", "FAILED", "FINISHED"):
            command(shared, "cancel", job["jid"])


@pytest.fixture
def new_page(browser):
    """The browser, for a test that starts its own cluster."""
    yield browser
    browser.open("about:blank")
    assert [message for message in browser.complaints() if "Failed to load resource" not in message] == []


def test_stale_view_says_so_and_offers_no_actions(ui, cluster, tmp_path, cleanup):
    job = FileJob(cluster, tmp_path).start()
    ui.visit(f"jobs/{job.id}")
    ui.see("Running", "Savepoint")

    ui.cdp("Network.enable")
    cleanup.callback(ui.cdp, "Network.setBlockedURLs", urls=[])
    ui.cdp("Network.setBlockedURLs", urls=["*/v1/*"])
    ui.see(r"unreachable\. Showing data from")
    assert not ui.find(ACTIONS)
    # The last poll of the status may have preceded the block.
    until("the header names no leader", lambda: "Leader" not in ui.text())
    ui.capture("unreachable")
    ui.cdp("Network.setBlockedURLs", urls=[])
    await_current(ui)

    ui.js("getSelection().selectAllChildren(document.querySelector('h1'))")
    ui.see("Updates are paused while text is selected")
    ui.capture("paused")
    job.cancel()
    ui.see(r"Updates are paused while text is selected\. Showing data from")
    assert "Canceled" not in ui.text()
    ui.click("Resume updates")
    ui.see("Canceled", "Run again")

    for route, message in (f"jobs/{'0' * 32}", "not found"), ("taskmanagers/none", "none"), ("constructor", "does not exist"):
        ui.visit(route)
        ui.see(message, "Go to the jobs")
        assert "copies" not in ui.text()
    ui.capture("unknown")


@pytest.mark.nightly
def test_hanging_jobmanager_makes_the_view_stale(ui, cluster, cleanup):
    ui.visit("cluster")
    ui.see("tm0")
    cleanup.callback(cluster.thaw, "jm0")
    cluster.freeze("jm0")
    ui.see("Waiting for the JobManager to respond. Showing data from")
    assert not ui.find(ACTIONS)
    ui.visit("events")
    ui.see("Loading…")
    assert "tm0" not in ui.text()

    cluster.thaw("jm0")
    ui.visit("cluster")
    await_current(ui)


@pytest.mark.nightly
def test_job_is_resumed_only_once(ui, cluster, tmp_path):
    job = FileJob(cluster, tmp_path).start()
    first = job.id
    job.feed(1)
    job.await_rows(1)
    ui.visit(f"jobs/{first}")
    ui.click("Cancel")
    ui.click("Cancel job")
    ui.click("Edit and resume")
    ui.edit(ALL_ROWS, ALL_ROWS)
    await_absent(ui, "//*[contains(@class, 'notice')]")
    ui.click("Preview and resume")
    ui.see("runs as a new job")
    assert "Delete" not in ui.text(), "the job has committed the sink's files itself"
    ui.click("Resume job")
    ui.see("resumes as a new job", "Running")
    job.id = shown_job(ui)
    job.feed(2)
    job.await_rows(1, 2)

    def assert_first_is_superseded():
        for arguments in ["rerun", first], ["upgrade", first, "-e", job.script]:
            assert f"it was resumed as job {job.id}" in command(cluster, *arguments, code=2)

    assert_first_is_superseded()
    job.cancel()
    assert_first_is_superseded()
    ui.visit(f"jobs/{first}")
    ui.see("This job was resumed as a new one")
    assert not ui.find(ACTIONS)
    ui.capture("superseded")

    ui.click("View the new job")
    ui.click("Run again")
    ui.click("View the new job")
    ui.see("Running")
    job.id = shown_job(ui)
    job.feed(3)
    job.await_rows(1, 2, 3)
    job.cancel()
    assert_first_is_superseded()


@pytest.mark.nightly
def test_failed_job_is_logged_as_an_error_and_is_not_rerun_after_its_repair_has_finished(ui, cluster, tmp_path):
    job = FileJob(cluster, tmp_path, "SELECT 6 / (n - 1) FROM numbers")
    job.script = "SET 'restart-strategy.type' = 'none';" + job.script.replace(", 'source.monitor-interval' = '200 ms'", "")
    job.feed(1)
    job.start().await_state("FAILED")
    ui.visit("logs")
    ui.click("jobmanager-0.log")
    ui.click("Errors")
    until("only errors", lambda: not ui.find("//pre/span[@class='INFO']"), TIMEOUT_S)
    ui.see(f"ERROR.*job-failed.*{job.id}")
    ui.capture("log-errors")

    repaired = job.script.replace("n - 1", "n + 1")
    command(cluster, "upgrade", job.id, "-e", repaired, "--from-now")
    job.await_rows(3)
    successor = until("the successor", lambda: job.details()["successor"])
    until("the successor finishes", lambda: cluster.job(successor)["state"] == "FINISHED", TIMEOUT_S)
    assert f"it was resumed as job {successor}" in command(cluster, "upgrade", job.id, "-e", repaired, "--from-now", code=2)
    ui.visit(f"jobs/{job.id}")
    ui.see("This job was resumed as a new one")
    assert job.rows() == [3]


@pytest.mark.nightly
def test_stopped_job_resumes_at_its_parallelism_after_a_reload(ui, cluster, tmp_path):
    job = FileJob(cluster, tmp_path).start("-p", "2")
    job.feed(1)
    job.await_rows(1)
    ui.visit(f"jobs/{job.id}")
    ui.see("Running")
    ui.click("Stop")
    ui.click("Stop with savepoint")
    ui.see("has finished")
    ui.call("POST", "/refresh", {})
    ui.click("SQL", "//main")
    ui.see("This job was stopped. Savepoint: /", "INSERT INTO copies")
    ui.click("Resume")
    ui.click("View the new job")
    ui.see("Running", "parallelism 2")
    job.feed(2)
    job.await_rows(1, 2)


@pytest.mark.nightly
def test_drained_job_with_windows_is_not_resumed_by_any_client(ui, cluster, tmp_path):
    job = FileJob(cluster, tmp_path, WINDOW_SUMS).start()
    job.feed(1, 2)
    job.await_rows(1)
    ui.visit(f"jobs/{job.id}")
    ui.click("Stop")
    ui.js("document.querySelector('dialog [name=drain]').click()")
    ui.click("Stop with savepoint")
    ui.see("This job was stopped, and cannot be resumed")
    job.await_rows(1, 2)
    assert not ui.find(ACTIONS)
    ui.capture("drained")

    savepoint = job.details()["savepoint"]
    ui.visit("sql")
    ui.click("Job options")
    ui.write("//input[@id='from']", savepoint)
    ui.execute(job.script, "is of a drained job, so every further row would be late")
    assert "it was drained" in command(cluster, "rerun", job.id, code=2)
    assert "drained job" in command(cluster, "run", "-d", "-e", job.script, "--from-savepoint", savepoint, code=2)
    local = subprocess.run([cluster.binary, "sql", "-e", job.script, "--from-savepoint", savepoint], capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    assert (local.returncode, "drained job" in local.stderr) == (2, True), local.stderr

    job.feed(3, 4)
    job.start("--from-savepoint", savepoint, "--reset-event-time")
    job.await_rows(1, 2, 3)


@pytest.mark.nightly
def test_job_list_finds_shown_names_and_a_waiting_job_is_not_running(ui, cluster, tmp_path):
    FileJob(cluster, tmp_path).start("-p", "9")
    ui.visit("")
    ui.write("//main//input[@type='search']", "insert-into_copies")
    ui.see("waiting for slots", r"Running 0\b")
    ui.click("Running 0")
    ui.see("No matching jobs")


@pytest.mark.nightly
def test_abandoned_rescale_leaves_no_waiting_message(ui, cluster, tmp_path):
    job = FileJob(cluster, tmp_path).start()
    ui.visit(f"jobs/{job.id}")
    ui.see("Running")
    ui.click("Rescale")
    ui.write("//dialog//input", "9")
    ui.click("Rescale job")
    ui.see("Parallelism 9 was requested", "waiting for 9 slots")
    ui.capture("rescale-waits")
    command(cluster, "rescale", job.id, "-p", "1")
    until("the message is gone", lambda: "waiting" not in ui.text().lower(), TIMEOUT_S)


@pytest.mark.nightly
def test_slow_source_with_one_split_gets_no_advice_to_rescale_or_to_filter_a_key(ui, cluster):
    job = cluster.submit("""CREATE TEMPORARY TABLE g (n BIGINT) WITH ('connector' = 'datagen', 'rows-per-second' = '20000');
CREATE TEMPORARY TABLE s (k BIGINT, n BIGINT) WITH ('connector' = 'blackhole');
INSERT INTO s SELECT n % 10, COUNT(*) FROM g
WHERE CHAR_LENGTH(REGEXP_REPLACE(REPEAT(CAST(n AS STRING) || 'x', 30), '[0-9]+x', 'y')) > 0 GROUP BY n % 10""")
    ui.visit(f"jobs/{job}")
    for parallelism in 1, 2:
        command(cluster, "rescale", job, "-p", str(parallelism))
        ui.see(f"parallelism {parallelism}", "helps only if there are more splits")
        assert not re.search("Rescale to|hot key|skewed", ui.text())
    ui.capture("slow-source")


@pytest.mark.nightly
def test_no_edge_of_a_job_graph_crosses_a_label(ui, cluster):
    job = cluster.submit("""CREATE TEMPORARY TABLE g (n INT) WITH ('connector' = 'datagen', 'rows-per-second' = '1');
CREATE TEMPORARY TABLE h (n INT) WITH ('connector' = 'datagen', 'rows-per-second' = '2');
CREATE TEMPORARY TABLE s (k INT, n BIGINT) WITH ('connector' = 'blackhole');
INSERT INTO s SELECT n, COUNT(*) FROM g GROUP BY n UNION ALL SELECT g.n, h.n FROM g JOIN h ON g.n = h.n
UNION ALL SELECT n, 1 FROM h UNION ALL SELECT n, 2 FROM g""")
    ui.visit(f"jobs/{job}")
    ui.see("Running", "forward")
    ui.capture("graph")
    crossed_labels = """[...document.querySelectorAll('.graph text')].filter((label) => {
      const box = label.getBBox();
      const isInside = ({ x, y }) => x > box.x && x < box.x + box.width && y > box.y && y < box.y + box.height;
      const pointsOf = (edge) => Array.from({ length: edge.getTotalLength() }, (_, length) => edge.getPointAtLength(length));
      return [...document.querySelectorAll('.graph svg > path')].flatMap(pointsOf).some(isInside);
    }).map((label) => label.textContent)"""
    assert ui.js(crossed_labels) == []


@pytest.mark.nightly
@pytest.mark.needs("postgres")
def test_backfill_leaves_no_restart_and_no_cancelled_job(ui, shop):
    shop.run(a=COPY)
    shop.upgrade(a=NEGATED)
    until("the backfill ends", lambda: shop.backfill().get("phase") == "DONE", 180)
    shop.follows(a=NEGATED)
    assert shop.cluster.job(shop.job)["restarts"] == 0
    assert not re.search(r"[1-9] restart", shop.command("info", shop.job).stdout)

    shadow = shop.backfill()["shadow_jobid"]
    assert "it is the shadow job of a backfill" in shop.command("rerun", shadow, code=2).stderr
    ui.visit(f"jobs/{shadow}")
    ui.see("This is the shadow job of a backfill")
    assert not ui.find(ACTIONS)
    ui.visit("")
    ui.see("insert-into_a")
    assert "backfill" not in ui.text()


@pytest.mark.nightly
def test_each_role_is_offered_what_it_may_do_until_its_credentials_are_revoked(new_page, binary, directory, cleanup):
    ui = new_page
    cluster = SecuredCluster(binary, directory, job_managers=1, task_managers=1)
    cleanup.callback(cluster.stop_all)
    cluster.start_all()
    script = FileJob(cluster, directory).script
    job = re.search(r"JobID (\w{32})", cluster.command("jm0", "operate", "run", "-d", "-e", script).stdout)[1]

    def sign_in(user, route, password=PASSWORD):
        ui.open("about:blank")
        ui.open(f"http://{user}:{password.replace(' ', '%20')}@127.0.0.1:{cluster.rest['jm0']}/#/{route}")

    def enabled_actions():
        return set(ui.js("arguments[0].filter((one) => !one.disabled).map((one) => one.textContent)", ui.find(ACTIONS)))

    def edit_users(old, new):
        users = Path(cluster.users)
        users.write_text(users.read_text().replace(old, new))

    sign_in("administer", f"jobs/{job}", "wrong")
    assert "copies" not in ui.text()
    sign_in("read", f"jobs/{job}")
    ui.see("requires `see`")

    job_actions = {"Savepoint", "Rescale", "Upgrade", "Stop", "Checkpoint", "Cancel"}
    for user, on_job, on_cluster in ("see", set(), set()), ("operate", job_actions, set()), ("administer", job_actions, {"Drain"}):
        sign_in(user, f"jobs/{job}")
        ui.see(rf"{user} \({user}\)", "Running")
        await_current(ui)
        assert enabled_actions() == on_job
        ui.capture(f"role-{user}")
        ui.visit("cluster")
        ui.see("tm0", "Drain")
        await_current(ui)
        assert enabled_actions() == on_cluster
        ui.visit("sql")
        ui.see("Connectors" if on_job else "role operate")
        for route, heading in ("alerts", "Receivers"), ("events", "job-submitted"), ("logs", "jobmanager-0.log"), (f"jobs/{job}/sql", "INSERT INTO"):
            ui.visit(route)
            ui.see(heading)

    # The server decides, even if a dialog was opened with a higher role.
    ui.click("Cancel")
    edit_users("administer:administer:", "administer:see:")
    ui.see(r"administer \(see\)")
    ui.click("Cancel job")
    ui.see("Permission denied", "Running")
    until("the actions are disabled", lambda: not enabled_actions(), TIMEOUT_S)

    edit_users("administer:see:", "renamed:see:")
    ui.see("credentials are no longer valid")
    assert not re.search("Running|INSERT INTO|Leader", ui.text())
    ui.capture("signed-out")
    sign_in("operate", f"jobs/{job}")
    ui.click("Cancel")
    ui.click("Cancel job")
    ui.see("Canceled")


def start_cluster(binary, directory, cleanup, **sizes):
    """A cluster whose leader is `jm0`."""
    cluster = Cluster(binary, f"keeper:{binary}", directory, session_ms=10_000, keys=["execution.checkpointing.interval=300 ms"], **sizes)
    cleanup.callback(cluster.stop_all)
    for name in "zk", "jm0":
        cluster.start(name)
    cluster.leading()
    for name in [*cluster.rest, *cluster.workers][1:]:
        cluster.start(name)
    until("all JobManagers respond", lambda: all(cluster.ask("/overview", name=name) for name in cluster.rest), TIMEOUT_S)
    return cluster


@pytest.mark.nightly
def test_page_reports_a_failover_and_recovers(new_page, binary, directory, cleanup):
    ui = new_page
    cluster = start_cluster(binary, directory, cleanup, job_managers=2, task_managers=1)
    job = FileJob(cluster, directory).start()
    job.feed(1)
    job.await_rows(1)
    ids = {name: cluster.ask("/v1/streamkeeper/leader", name=name, timeout=30)["jobmanager"] for name in cluster.rest}

    # The page of a leader that dies links to the standby.
    ui.open(f"http://127.0.0.1:{cluster.rest['jm0']}/#/jobs/{job.id}")
    ui.see(f"Leader: {ids['jm0']}", "Running")
    cluster.kill("jm0")
    ui.see("unreachable", "Showing data from")
    assert not ui.find(ACTIONS)
    assert "Leader:" not in ui.text()
    ui.capture("failover-unreachable")
    ui.click(f"Switch to {ids['jm1']}")
    ui.see(f"Leader: {ids['jm1']}", "Running")
    job.feed(2)
    job.await_rows(1, 2)

    # The page of a standby follows the election, in which a hanging leader is replaced.
    cluster.start("jm0")
    restarted = until("jm0 responds", lambda: cluster.ask("/v1/streamkeeper/leader", name="jm0"), TIMEOUT_S)["jobmanager"]
    ui.open(f"http://127.0.0.1:{cluster.rest['jm0']}/#/jobs/{job.id}")
    ui.see(f"Leader: {ids['jm1']}", "Running")
    cluster.freeze("jm1")
    job.feed(3)
    ui.see("Showing data from")
    assert not ui.find(ACTIONS)
    ui.see(f"The leader has changed to {restarted}", f"Leader: {restarted}")
    await_current(ui)
    ui.capture("failover-recovered")
    job.await_rows(1, 2, 3)
    ui.click("Cancel")
    ui.click("Cancel job")
    ui.see("Canceled")
    assert job.rows() == [1, 2, 3]


@pytest.mark.nightly
def test_drain_waits_for_a_slot_and_moves_the_job_with_exact_rows(new_page, binary, directory, cleanup):
    ui = new_page
    cluster = start_cluster(binary, directory, cleanup, job_managers=1, task_managers=1)
    job = FileJob(cluster, directory, WINDOW_SUMS).start()
    job.feed(1, 2)
    job.await_rows(1)

    row = "//tr[td[starts-with(., 'tm0')]]"
    ui.open(f"http://127.0.0.1:{cluster.rest['jm0']}/#/cluster")
    ui.click("Drain", row)
    ui.click("Drain", "//dialog")
    ui.see(r"tm0\S*\s+Draining", r"Draining tm0\S*: ")
    ui.capture("draining")
    job.feed(3)
    job.await_rows(1, 2)

    cluster.start("tm1")
    ui.see(r"tm0\S*\s+Drained", r"tm1\S*\s+Active")
    assert not re.search("(?i)draining", ui.text())
    ui.capture("drained-taskmanager")
    ui.click("Undrain", row)
    ui.see(r"tm0\S*\s+Active")

    # The window that was open during the move fires once, without the first TaskManager.
    cluster.kill("tm0")
    job.feed(4)
    job.await_rows(1, 2, 3)
    ui.visit(f"jobs/{job.id}/tasks")
    ui.see("0 restarts", "tm1")
