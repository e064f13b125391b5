"""The REST API stays available to health checks and new users under idle connections, slow requests and password guessing.

Latencies are printed. Only one that is far too high for any machine fails a test.
"""

import concurrent.futures
import itertools
import resource
import selectors
import socket
import threading
import time

import pytest

from harness.checks import fail
from harness.clusters.secured_cluster import SecuredCluster
from harness.sampling import sampled

# What people notice is a second, what a load balancer does not forgive a few. Test machines are busy.
BOUND_S = 8
LOOKS = 10
GUESSERS = 16


class Slow(threading.Thread):
    """So many connections that send a byte of their request now and then."""

    def __init__(self, port, count):
        super().__init__(daemon=True)
        self.port, self.count, self.ended, self.opened = port, count, threading.Event(), 0

    def run(self):
        with selectors.DefaultSelector() as selector:
            sockets, next_s = set(), 0
            while not self.ended.is_set():
                come = time.monotonic() >= next_s
                next_s = time.monotonic() + 1 if come else next_s
                while come and len(sockets) < self.count:
                    one = socket.socket()
                    one.setblocking(False)
                    one.connect_ex(("127.0.0.1", self.port))
                    selector.register(one, selectors.EVENT_READ)
                    sockets.add(one)
                    self.opened += 1
                gone = {key.fileobj for key, _ in selector.select(0.1)}
                for one in sockets - gone:
                    try:
                        one.send(b"G")
                    except BlockingIOError:
                        pass
                    except OSError:
                        gone.add(one)
                for one in gone:
                    selector.unregister(one)
                    one.close()
                sockets -= gone
            for one in sockets:
                one.close()


class LoadTest:
    def __init__(self, cluster, users):
        self.cluster, self.users = cluster, users

    def timed(self, *request):
        """How long an answer takes; what is no good answer takes for ever."""
        began = time.monotonic()
        try:
            status, text = self.cluster.send("jm0", *request, timeout=BOUND_S)
        except OSError as error:
            status, text = None, error
        if status != 200:
            print(f"{request[:3]} gets {status} {text}")
            return float("inf")
        return time.monotonic() - began

    def look(self, during):
        """Health checks, and requests of users who log in for the first time."""
        for what, request in [("a health check", lambda: ("GET", "/healthz")), ("a new user", lambda: ("GET", "/jobs/overview", next(self.users)))]:
            took = sorted(self.timed(*request()) for _ in range(LOOKS))
            median, worst = took[LOOKS // 2] * 1000, took[-1] * 1000
            print(f"{during}: {what} waits {median:.0f} ms, at most {worst:.0f} ms")
            if not median < BOUND_S * 1000:
                fail(f"{during}: {what} waits too long")

    def silent(self):
        waiting = [socket.create_connection(("127.0.0.1", self.cluster.rest["jm0"])) for _ in range(260)]
        self.look("260 silent connections")
        for one in waiting:
            one.close()

    def slow(self):
        crowd = Slow(self.cluster.rest["jm0"], 1000)
        crowd.start()
        time.sleep(2)
        self.look("1,000 slow connections")
        crowd.ended.set()
        crowd.join()
        print(f"there were {crowd.opened} of them")

    def guesses(self, source):
        ended, numbers = threading.Event(), itertools.count()
        statuses = []

        def guess():
            while not ended.is_set():
                try:
                    statuses.append(self.cluster.send("jm0", "GET", "/jobs", "see", f"guess {next(numbers)}", source=source)[0])
                except OSError as error:
                    statuses.append(str(error))
        with concurrent.futures.ThreadPoolExecutor(GUESSERS) as pool:
            guessing = [pool.submit(guess) for _ in range(GUESSERS)]
            time.sleep(2)
            self.look(f"guesses from {source}")
            ended.set()
        for each in guessing:
            each.result()
        print(f"{len(statuses)} guesses: {({status: statuses.count(status) for status in statuses})}")
        if not statuses or 200 in statuses:
            fail("nobody was refused")


@pytest.fixture(scope="module")
def load(binary, module_directory):
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard_limit, 4096), hard_limit))
    users = [f"user{number}" for number in range(5 * LOOKS)]
    cluster = SecuredCluster(binary, module_directory, more=users, cheap_hashes=False, job_managers=1)
    try:
        cluster.start_all()
        yield LoadTest(cluster, iter(users))
    finally:
        cluster.stop_all()


def test_without_load(load):
    load.look("no load")


def test_idle_connections(load):
    load.silent()


@pytest.mark.nightly
def test_slow_requests(load):
    load.slow()


@pytest.mark.parametrize("source", sampled(["127.0.0.1", "127.0.0.2"], 2))
def test_password_guessing(load, source):
    load.guesses(source)
