"""Runs one plan: starts the systems, the cluster and the clients, injects the faults, and collects the final rows."""

import base64
import contextlib
import itertools
import os
import re
import subprocess
import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from pathlib import Path

import psycopg

from harness.chaos.clients import Clients
from harness.chaos.faults import inject
from harness.chaos.history import History, Outage, Output, Read, outputs_of
from harness.chaos.oracles import RESUME_TIMEOUT_S, bank_states, expected_rows
from harness.chaos.plans import Fault, Operation, Plan, Step, Target
from harness.chaos.sessions import SQL_PORT, USER, Session
from harness.chaos.systems import Systems
from harness.checks import check, is_listening, until
from harness.clusters.secured_cluster import PASSWORD, cheap_password_hash
from harness.clusters.three_hosts import REST_PORT, HostCluster

LOGIN = f"{USER}:{PASSWORD}"
# How long a wait may take whose duration no oracle checks, such as the start of the cluster.
SETUP_TIMEOUT_S = 120
COMMAND_TIMEOUT_S = 90
# A held fault is repaired after this time at the latest, so that a stall ends with a violation instead of a timeout.
MAX_FAULT_DURATION_S = RESUME_TIMEOUT_S + 10
TIMEOUT_KEYS = ("high-availability.zookeeper.client.session-timeout", "heartbeat.timeout")
# They cost a JobManager its leadership, or end its process.
FAILOVERS = (Fault.KILL, Fault.PAUSE, Fault.UNPLUGGED, Fault.ISOLATED, Fault.SHUTDOWN)


class Scenario:
    """The run of one plan. It records the history, and leaves the verdict to the oracles."""

    def __init__(self, plan: Plan, binary: str, directory: str, cleanup: contextlib.ExitStack, cluster_type: type[HostCluster],
                 start_systems: Callable[[], Systems]) -> None:
        """`start_systems` is called once the cluster's network exists."""
        self.plan, self.binary, self.directory, self.cleanup = plan, binary, directory, cleanup
        self.history = History(progress={output: [] for output in outputs_of(plan)})
        self.keys = self.write_credentials()
        savepoints = f"execution.checkpointing.savepoint-dir={directory}/disk/savepoints"
        timeouts = [f"{key}={plan.timeout_s}s" for key in TIMEOUT_KEYS if plan.timeout_s]
        self.cluster = cluster_type(binary, directory, [*self.keys, *timeouts, savepoints, "taskmanager.numberOfTaskSlots=4"])
        self.cluster.headers = {"Authorization": "Basic " + base64.b64encode(LOGIN.encode()).decode()}
        cleanup.callback(self.cluster.stop)

        self.systems = start_systems()
        addresses = {host: self.cluster.net.address(host) for host in self.cluster.job_manager_hosts}
        self.clients = Clients(self.history, self.systems, addresses, plan.seed)
        cleanup.callback(self.clients.close)
        self.log = self.clients.log
        self.log(f"the time in the logs is {time.strftime('%H:%M:%S', time.gmtime())}")

        self.project = Path(directory, "project")
        self.project.mkdir()
        (self.project / "project.yaml").write_text("name: bank\n")
        self.command_hosts = itertools.cycle(self.cluster.job_manager_hosts)
        self.parallelisms = itertools.cycle([3 - plan.parallelism, plan.parallelism])
        self.upgrades = 0
        self.backup_numbers = itertools.count(1)
        # The last backup that has reported success, with the times of its start and end.
        self.backup: tuple[str, float, float] | None = None

    def write_credentials(self) -> list[str]:
        """Writes the users file and the shared secret, and returns the settings of a secured cluster."""
        users = Path(self.directory, "users")
        users.touch(0o600)
        users.write_text(f"{USER}:administer:{cheap_password_hash()}\n")
        subprocess.run([self.binary, "user", "generate-secret", f"{self.directory}/secret"], check=True, capture_output=True)
        return [f"security.rest.users={users}", f"security.hosts.secret=file:{self.directory}/secret", f"sql.postgres.port={SQL_PORT}"]

    def run(self) -> None:
        for host in self.cluster.names:
            self.cluster.start(host)
        self.wait_for_hosts()
        if Target.KEYLESS in self.plan.jobs:
            self.change_rule()
        self.clients.open_accounts()
        self.apply_revision(1)
        self.clients.start()
        check(self.wait_for_output(SETUP_TIMEOUT_S), "the output does not flow before the first fault")
        self.history.started = self.clients.now()
        self.log("all output flows")
        time.sleep(self.plan.calm_s)

        for step in self.plan.steps:
            self.run_step(step)
        self.collect_final_rows()
        self.wait(lambda: not self.find_leftover_jobs(), RESUME_TIMEOUT_S)
        self.history.leftover_jobs = self.find_leftover_jobs()
        self.check_processes()
        if self.backup:
            self.read_backup(*self.backup)

    def run_step(self, step: Step) -> None:
        host = self.find_host(step.target)
        restarts_before = self.count_restarts() if self.forbids_restarts(step) else None
        is_read = step.fault == Fault.PAUSE and host in self.cluster.job_manager_hosts
        with contextlib.closing(WaitingReaders(self.clients, host, self.clients.readers() if is_read else [])) as waiting_readers:
            operation = self.start_operation(step, host)
            started = self.clients.now()
            self.log(f"FAULT on {'all hosts' if step.fault.is_total else host}: {step}")
            repairs = inject(step, host, self.cluster, self.systems)

            time.sleep(step.duration_s)
            if step.is_held:
                self.wait_for_output(MAX_FAULT_DURATION_S - step.duration_s)
            reads = waiting_readers.send() if is_read else []
            repairs.close()
            if step.fault == Fault.KILL_ALL and self.plan.has_apache_zookeeper:
                # No majority works until the JVMs have started.
                until("the ensemble has a leader", lambda: any(map(self.cluster.keeper_leads, self.cluster.names)), SETUP_TIMEOUT_S)
            repaired = self.clients.now()
            self.log("REPAIRED")
            for read in reads:
                read.result()

        self.wait_for_hosts()
        if operation:
            operation.result()
        time.sleep(self.plan.calm_s)
        self.wait_for_output(RESUME_TIMEOUT_S)
        self.check_processes()
        restarts = 0 if restarts_before is None else self.count_restarts() - restarts_before
        self.history.outages.append(Outage(step.fault, started, repaired, restarts))

    def forbids_restarts(self, step: Step) -> bool:
        is_failover = self.plan.has_separate_roles and step.target == Target.LEADER and step.fault in FAILOVERS
        return step.operation is None and (is_failover or step.fault in (Fault.SHUTDOWN, Fault.ZOOKEEPER))

    def live_jobs(self) -> list[dict]:
        """The details of the jobs that have not ended."""
        overview = until("a leader lists the jobs", lambda: self.cluster.ask_any("/jobs/overview"), SETUP_TIMEOUT_S)
        ids = [job["jid"] for job in overview["jobs"] if job["state"] not in ("FINISHED", "CANCELED", "FAILED")]
        return [until("a leader describes a job", lambda id=id: self.cluster.job(id), SETUP_TIMEOUT_S) for id in ids]

    def count_restarts(self) -> int:
        return sum(job["restarts"] for job in self.live_jobs())

    def find_leftover_jobs(self) -> list[str]:
        jobs = self.live_jobs()
        names = Counter(job["name"] for job in jobs)
        return [job["name"] for job in jobs if job["is_shadow"] or names[job["name"]] > 1]

    def wait(self, condition: Callable[[], object], seconds: float) -> bool:
        """Waits for a condition, and returns whether it holds."""
        deadline = time.monotonic() + seconds
        while not condition():
            self.clients.raise_errors()
            if time.monotonic() > deadline:
                return False
            time.sleep(0.5)
        return True

    def wait_for_output(self, seconds: float) -> bool:
        """Waits until each output has served a request, or shown a transfer, from after this call."""
        since = self.clients.now()

        def stalled() -> list[str]:
            return [output for output, progress in self.history.progress.items() if not any(each.as_of > since for each in progress)]

        has_resumed = self.wait(lambda: not stalled(), seconds)
        if not has_resumed:
            self.log(f"still stalled: {', '.join(stalled())}")
        return has_resumed

    def wait_for_hosts(self) -> None:
        """Waits until the cluster can lose a host again."""

        def is_member(host: str) -> bool:
            overview = self.cluster.ask(host, "/overview") or {}
            return overview.get("taskmanagers") == len(self.cluster.task_manager_hosts)

        check(self.wait(lambda: all(map(is_member, self.cluster.job_manager_hosts)), SETUP_TIMEOUT_S), "not all hosts have joined the cluster")
        self.log("all hosts have joined")

    def check_processes(self) -> None:
        for host, processes in self.cluster.running.items():
            exit_codes = [process.poll() for process in processes]
            check(set(exit_codes) == {None}, f"a process of host {host} has exited by itself: {exit_codes}")
            panic = re.search(".*panicked.*\n.*", Path(self.directory, f"{host}.log").read_text(errors="replace"))
            check(not panic, f"host {host} has logged a panic: {panic and panic[0]}")

    def find_roles(self) -> dict[Target, str]:
        """The host of each role that has one."""
        roles = {}
        if leader := next(filter(self.cluster.job_manager_leads, self.cluster.job_manager_hosts), None):
            roles[Target.LEADER] = leader
        for job in (self.cluster.ask_any("/jobs/overview") or {}).get("jobs", []):
            target = next((target for target in Target if target in job["name"]), None)
            if target and job["state"] == "RUNNING" and (details := self.cluster.job(job["jid"])):
                task_managers = [subtask["taskmanager"] for vertex in details["vertices"] for subtask in vertex["subtasks"]]
                if task_managers and task_managers[0]:
                    roles[target] = task_managers[0].partition("-")[0]
        return roles

    def find_host(self, target: Target) -> str:
        roles = until(f"a host runs the {target}", lambda: target in (found := self.find_roles()) and found, SETUP_TIMEOUT_S)
        self.log("roles: " + ", ".join(f"{role} on {host}" for role, host in roles.items()))
        return roles[target]

    def start_operation(self, step: Step, host: str) -> Future | None:
        if step.operation is None:
            return None
        functions = {
            Operation.APPLY: self.apply_new_table,
            Operation.BACKFILL: lambda: self.apply_revision(self.history.revision + 1),
            Operation.BACKUP: self.take_backup,
            Operation.RESCALE: self.rescale,
            Operation.UPGRADE: self.upgrade,
            Operation.CONFIGURE: self.change_rule,
            Operation.DRAIN: lambda: self.drain(host),
        }
        operation = self.clients.spawn(functions[step.operation])
        time.sleep(step.delay_s)
        return operation

    def command(self, address: str, *arguments: object) -> bool:
        """Runs a command of the CLI, and returns whether it has succeeded."""
        words = [*map(str, arguments), "-m", f"{address}:{REST_PORT}"]
        environment = os.environ | {"STREAMKEEPER_LOGIN": LOGIN, "STREAMKEEPER_CONF": "/dev/null"}
        self.log(f"$ streamkeeper {' '.join(words)}")
        try:
            done = subprocess.run([self.binary, *words], env=environment, cwd=self.directory, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
                                  stderr=subprocess.STDOUT, text=True, check=False, timeout=COMMAND_TIMEOUT_S)
        except subprocess.TimeoutExpired as error:
            self.log(f"{words[0]} has not ended within {COMMAND_TIMEOUT_S} s: {error.output}")
            return False
        changes = [line for line in done.stdout.splitlines() if not line.startswith(("keep ", "create "))]
        self.log(f"{words[0]} exits with {done.returncode}: {' / '.join(changes)}")
        return done.returncode == 0

    def repeat_command(self, what: str, attempt: Callable[[str], bool]) -> None:
        """Repeats an interrupted command, as the manual advises, each time with the address of the next host."""
        deadline = time.monotonic() + MAX_FAULT_DURATION_S + SETUP_TIMEOUT_S
        while not attempt(self.cluster.net.address(next(self.command_hosts))):
            check(time.monotonic() < deadline and not self.clients.stop_all.wait(3), f"{what} does not succeed")

    def apply(self) -> None:
        self.repeat_command("apply", lambda address: self.command(address, "apply", self.project.name))

    def apply_revision(self, revision: int) -> None:
        (self.project / "bank.sql").write_text(self.systems.project_sql(self.plan, revision, self.upgrades))
        self.apply()
        self.history.revision = revision

    def apply_new_table(self) -> None:
        name = f"total_{len(self.history.outages)}"
        (self.project / f"{name}.sql").write_text(f"CREATE MATERIALIZED TABLE {name} AS SELECT SUM(balance) AS total FROM balances;")
        self.apply()

    def rescale(self) -> None:
        parallelism = next(self.parallelisms)
        for job in self.plan.jobs:
            if job in (Target.KEYED, Target.KEYLESS):
                self.repeat_command("rescale", lambda address, job=job: self.command(address, "rescale", job, "-p", parallelism))

    def upgrade(self) -> None:
        self.upgrades += 1
        self.apply_revision(self.history.revision)

    def change_rule(self) -> None:
        rule = len(self.history.rules) + 1
        self.repeat_command("config set", lambda address: self.command(address, "config", "set", "rules", f"rule={rule}", f"same_rule={rule}"))
        self.history.rules[rule] = self.clients.now()

    def drain(self, host: str) -> None:
        """Drains the host that the fault will hit, or a TaskManager's."""
        drained = host if host in self.cluster.task_manager_hosts else self.cluster.task_manager_hosts[0]
        for verb in ("drain", "undrain"):
            self.repeat_command(verb, lambda address, verb=verb: self.command(address, verb, drained))

    def take_backup(self) -> None:
        def attempt(address: str) -> bool:
            path = f"{self.directory}/backup-{next(self.backup_numbers)}"
            started = self.clients.now()
            has_succeeded = self.command(address, "backup", path)
            if has_succeeded:
                self.backup = (path, started, self.clients.now())
            return has_succeeded

        self.repeat_command("backup", attempt)

    def collect_final_rows(self) -> None:
        """Stops the transfers, and gives the outputs time to converge. They must then stay as they are."""
        self.history.ended = self.clients.now()
        self.clients.stop_transfers.set()
        self.clients.bank.result()
        self.log(f"the bank stops after {len(self.history.transfers)} transfers")
        expected = expected_rows(self.history)

        with contextlib.closing(self.clients.session(self.cluster.job_manager_hosts[0])) as session:
            def has_converged() -> bool:
                self.history.final_rows = dict(self.clients.rows)
                # If the query fails, the oracle reports that all rows are missing.
                with contextlib.suppress(psycopg.Error):
                    if Output.BALANCES in expected:
                        self.history.final_rows[Output.BALANCES] = session.execute("SELECT id, balance, version, revision FROM balances")
                return all(Counter(self.history.final_rows.get(output)) == Counter(rows) for output, rows in expected.items())

            if self.wait(has_converged, RESUME_TIMEOUT_S):
                time.sleep(self.plan.calm_s)
                has_converged()
        self.clients.close()
        self.clients.raise_errors()

    def read_backup(self, path: str, started: float, finished: float) -> None:
        """Restores a backup into a new cluster. Its plain table counts as a read that lasted as long as the backup."""
        for host in self.cluster.names:
            self.cluster.kill(host)
        keys = [*self.keys, "taskmanager.numberOfTaskSlots=8"]
        with open(f"{self.directory}/restored.log", "w") as log:
            command = [self.binary, "standalone", "--data-dir", f"{self.directory}/restored", *(f"--set={key}" for key in keys)]
            process = self.cleanup.enter_context(subprocess.Popen(command, stdout=log, stderr=log))
        self.cleanup.callback(process.kill)

        until("the new cluster listens", lambda: is_listening(REST_PORT), SETUP_TIMEOUT_S)
        check(self.command("127.0.0.1", "restore", path, "--allow-repeated-rows"), "the backup cannot be restored")
        with contextlib.closing(Session("the restored backup", "127.0.0.1", SETUP_TIMEOUT_S)) as session:
            if Target.LEDGER in self.plan.jobs:
                ids = tuple(id for (id,) in session.execute("SELECT id FROM ledger"))
                self.history.ledger_reads.append(Read(session.host, started, finished, ids))
            # PostgreSQL has discarded the changes since the backup.
            if Target.BALANCES in self.plan.jobs and not self.plan.has_postgres:
                accounts = bank_states(self.history.transfers)[-1]
                until("the restored balances catch up", lambda: sorted(session.execute("SELECT id, balance, version FROM balances")) == accounts,
                      RESUME_TIMEOUT_S)


class WaitingReaders:
    """Connections to a host that is about to be frozen. It finds their queries when it wakes up, before it learns of its replacement."""

    def __init__(self, clients: Clients, host: str, readers: Sequence[Callable[[Session], None]]) -> None:
        self.clients = clients
        self.sessions = {read: clients.session(host) for read in readers}
        for read, session in self.sessions.items():
            read(session)

    def send(self) -> list[Future]:
        reads = [self.clients.spawn(read, session) for read, session in self.sessions.items()]
        time.sleep(0.2)
        return reads

    def close(self) -> None:
        for session in self.sessions.values():
            session.close()
