#!/usr/bin/env python3
"""Simulates the pods of the Kubernetes manifests on this host, and kills each one while a job runs.

    dist/try_kubernetes.py target/debug/streamkeeper [secured]

Each pod has its own host name, IP address and root directory. Its arguments, environment, volumes, user and probes come from the manifests. A killed
pod is restarted, as in Kubernetes. The output must contain every row exactly once. Needs root, kubectl and PyYAML; takes a minute.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass, field
from pathlib import Path

import yaml

ROOT = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(ROOT / "crates/streamkeeper/tests/cluster"))
import hosts

ROWS = 60_000
JOB = f"""
CREATE TEMPORARY TABLE numbers (n BIGINT) WITH ('connector' = 'datagen', 'fields.n.kind' = 'sequence', 'fields.n.start' = '1',
  'fields.n.end' = '{ROWS}', 'rows-per-second' = '1000');
CREATE TEMPORARY TABLE sink (n BIGINT) WITH ('connector' = 'filesystem', 'path' = '/checkpoints/rows', 'format' = 'csv');
SET 'execution.checkpointing.interval' = '1 s';
INSERT INTO sink SELECT n FROM numbers;
"""
# Sets up a root directory with the host's programs, in which only the volumes are writable.
START = """
set -e
mount -t tmpfs tmpfs "$1/root"
mkdir "$1/root/upper" "$1/root/work" "$1/root/all"
mount -t overlay overlay -o "lowerdir=/,upperdir=$1/root/upper,workdir=$1/root/work" "$1/root/all"
cd "$1/root/all"
cp "$2" usr/bin/streamkeeper
cp "$1/hosts" etc/hosts
for volume in $3; do
    mkdir -p ".${volume#*=}"
    mount --bind "${volume%%=*}" ".${volume#*=}"
done
mount --bind /proc proc
mount --rbind /dev dev
mount -o remount,ro,bind . 2>/dev/null || true
shift 3
exec "$@"
"""
CHROOT = (
    "import os, sys; root, user, *command = sys.argv[1:]; os.chroot(root); os.chdir('/'); os.setgroups([]); os.setgid(int(user)); os.setuid(int(user)); "
    "os.execve('/usr/bin/' + command[0], command, os.environ)"
)


@dataclass
class Pod:
    """A pod of a StatefulSet."""

    name: str
    number: int
    service: str
    spec: dict
    directory: Path
    volumes: dict[str, Path] = field(default_factory=dict)
    process: subprocess.Popen | None = None

    @property
    def container(self) -> dict:
        return self.spec["containers"][0]


class Cluster:
    """The pods, with their shared network and volumes."""

    def __init__(self, binary: Path, directory: Path, manifests: list[dict]) -> None:
        self.binary, self.directory = binary, directory
        self.login: dict[str, str] = {}
        self.pods: dict[str, Pod] = {}
        self.maps = {each["metadata"]["name"]: each["data"] for each in manifests if each["kind"] == "ConfigMap"}
        for each in manifests:
            if each["kind"] == "StatefulSet":
                for number in range(each["spec"]["replicas"]):
                    name = f"{each['metadata']['name']}-{number}"
                    self.pods[name] = Pod(name, number, each["spec"]["serviceName"], each["spec"]["template"]["spec"], directory / name)
        self.hosts = hosts.Hosts([pod.name.replace("manager", "") for pod in self.pods.values()])
        host_entries = [(self.address(pod), f"{pod.name}.{pod.service} {pod.name}") for pod in self.pods.values()]
        host_entries += [(self.address(pod), "streamkeeper") for pod in self.pods.values() if pod.service == "jobmanager"]
        self.names = "127.0.0.1 localhost\n" + "".join(f"{address} {name}\n" for address, name in host_entries)
        for pod in self.pods.values():
            self.create_volumes(pod)

    def address(self, pod: Pod) -> str:
        return self.hosts.address(pod.name.replace("manager", ""))

    def create_volumes(self, pod: Pod) -> None:
        """Creates a pod's volumes."""
        user = pod.spec["securityContext"]["runAsUser"]
        (pod.directory / "root").mkdir(parents=True)
        (pod.directory / "hosts").write_text(self.names)
        for mount in pod.container["volumeMounts"]:
            host_path = pod.directory / mount["name"]
            volume: dict = next((each for each in pod.spec["volumes"] if each["name"] == mount["name"]), {})
            if "persistentVolumeClaim" in volume:  # Shared by all pods.
                host_path = self.directory / volume["persistentVolumeClaim"]["claimName"]
            host_path.mkdir(exist_ok=True)
            os.chown(host_path, user, user)
            for name, text in self.maps.get(volume.get("configMap", {}).get("name"), {}).items():
                (host_path / name).write_text(text)
            if "secret" in volume:
                for path in self.secrets().iterdir():
                    shutil.copy(path, host_path)
                    os.chown(host_path / path.name, 0, user)
                    (host_path / path.name).chmod(volume["secret"]["defaultMode"])
            pod.volumes[mount["mountPath"]] = host_path

    def secrets(self) -> Path:
        """Creates the Secret's files as docs/security.md describes, and returns their directory."""
        host_path = self.directory / "secret"
        if not host_path.exists():
            host_path.mkdir()
            names = ",".join(f"DNS:{name}" for name in ["streamkeeper", "localhost", *(f"{pod.name}.{pod.service}" for pod in self.pods.values())])
            script = f"""
                new="openssl req -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes"
                $new -x509 -days 2 -subj "/CN=Authority" -keyout ../ca.key -out ca.crt
                $new -subj "/CN=streamkeeper" -keyout tls.key -out ../tls.csr
                echo "subjectAltName={names}" > ../tls.ext
                openssl x509 -req -in ../tls.csr -CA ca.crt -CAkey ../ca.key -CAcreateserial -days 2 -extfile ../tls.ext -out tls.crt
                openssl rand -hex 32 > secret-key
                echo cluster:$(openssl rand -hex 16) > zookeeper-login
                echo "open sesame" | "{self.binary}" user add ann --role operate --file users
            """
            subprocess.run(["sh", "-ec", script], cwd=host_path, check=True, capture_output=True)
            self.login = {"STREAMKEEPER_LOGIN": "ann:open sesame"}
        return host_path

    def pod_command(self, pod: Pod, command: list[str]) -> list[str]:
        """Returns the command line that runs `command` inside the pod."""
        volumes = " ".join(f"{host_path}={mounted}" for mounted, host_path in pod.volumes.items())
        field_values = {"POD": pod.name, "NUMBER": str(pod.number)}
        variables = {each["name"]: each.get("value", field_values.get(each["name"], "")) for each in pod.container.get("env", [])} | self.login
        command = [re.sub(r"\$\((\w+)\)", lambda match: variables[match[1]], str(part)) for part in command]
        user = str(pod.spec["securityContext"]["runAsUser"])
        assignments = [f"{key}={value}" for key, value in variables.items()]
        root = f"{pod.directory}/root/all"
        start = ["unshare", "--mount", "--uts", "sh", "-c", START, "sh", str(pod.directory), str(self.binary), volumes]
        inner = ["env", "-i", "PATH=/usr/bin:/bin", "HOME=/data", *assignments, sys.executable, "-c", CHROOT, root, user, *command]
        return [*self.hosts.within(pod.name.replace("manager", "")), *start, *inner]

    def start(self, pod: Pod) -> None:
        with (pod.directory / "log").open("a") as log:
            for container in pod.spec.get("initContainers", []):
                subprocess.run(self.pod_command(pod, ["streamkeeper", *container["args"]]), stdout=log, stderr=log, check=True)
            pod.process = subprocess.Popen(self.pod_command(pod, ["streamkeeper", *pod.container["args"]]), stdout=log, stderr=log)

    def is_ready(self, pod: Pod) -> bool:
        """Runs the pod's readiness probe."""
        probe = pod.container["readinessProbe"]
        ports = {each["name"]: each["containerPort"] for each in pod.container["ports"]}
        if "exec" in probe:
            command = self.pod_command(pod, probe["exec"]["command"])
        elif "httpGet" in probe:
            scheme = probe["httpGet"].get("scheme", "HTTP").lower()
            command = ["curl", "-fsSk", "-m", "2", f"{scheme}://{self.address(pod)}:{ports[probe['httpGet']['port']]}{probe['httpGet']['path']}"]
        else:
            command = ["bash", "-c", f"exec 3<>/dev/tcp/{self.address(pod)}/{ports[probe['tcpSocket']['port']]}"]
        with contextlib.suppress(subprocess.TimeoutExpired):
            return subprocess.run(command, capture_output=True, timeout=10, check=False).returncode == 0
        return False

    def until_ready(self, pods: list[Pod], seconds: float = 120) -> float:
        """Waits until the pods are ready, and returns the elapsed seconds."""
        start = time.monotonic()
        while waiting := [pod.name for pod in pods if not self.is_ready(pod)]:
            if time.monotonic() > start + seconds:
                logs = "".join(f"\n== {name}\n{(self.directory / name / 'log').read_text()[-1500:]}" for name in waiting)
                raise SystemExit(f"not ready after {seconds} s: {', '.join(waiting)}{logs}")
            time.sleep(0.3)
        return time.monotonic() - start

    def client(self, *command: str) -> str:
        """Runs a client command inside the first pod, and returns its standard output."""
        pod = next(iter(self.pods.values()))
        result = subprocess.run(self.pod_command(pod, ["streamkeeper", *command]), capture_output=True, text=True, timeout=120, check=False)
        if result.returncode:
            raise SystemExit(f"streamkeeper {' '.join(command)}: {result.stderr}")
        return result.stdout

    def close(self) -> None:
        for pod in self.pods.values():
            if pod.process and pod.process.poll() is None:
                pod.process.kill()
                pod.process.wait()
        self.hosts.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", type=Path)
    parser.add_argument("variant", choices=["base", "secured"], nargs="?", default="base")
    parser.add_argument("--manifests", type=Path, default=ROOT / "dist/kubernetes", help="the directory of the variants (default: dist/kubernetes)")
    args = parser.parse_args()
    hosts.private()
    rendered = subprocess.run(["kubectl", "kustomize", args.manifests / args.variant], capture_output=True, text=True, check=True).stdout
    manifests = list(yaml.safe_load_all(rendered))
    with tempfile.TemporaryDirectory(prefix="streamkeeper-pods-") as directory:
        Path(directory).chmod(0o755)
        cluster = Cluster(args.binary.resolve(), Path(directory), manifests)
        try:
            kill_each_pod(cluster)
        finally:
            cluster.close()


def kill_each_pod(cluster: Cluster) -> None:
    """Kills each pod while a job runs."""
    pods = list(cluster.pods.values())
    for pod in pods:
        cluster.start(pod)
    print(f"{len(pods)} pods are ready after {cluster.until_ready(pods):.0f} s", flush=True)
    if not cluster.login:
        admin = cluster.pod_command(cluster.pods["jobmanager-0"], ["streamkeeper", "user", "admin"])
        cluster.login = {"STREAMKEEPER_LOGIN": subprocess.check_output(admin, text=True).strip()}
    job = json.loads(cluster.client("run", "-m", "streamkeeper:8081", "--detached", "--json", "-e", JOB))["jobid"]
    for pod in pods:
        time.sleep(3)
        assert pod.process is not None
        pod.process.send_signal(signal.SIGKILL)
        pod.process.wait()
        cluster.start(pod)
        print(f"{pod.name} was killed, and is ready again after {cluster.until_ready([pod]):.1f} s", flush=True)
    until = time.monotonic() + 240
    while (state := json.loads(cluster.client("info", job, "-m", "streamkeeper:8081", "--json"))["state"]) != "FINISHED":
        if state in ("FAILED", "CANCELED") or time.monotonic() > until:
            raise SystemExit(f"the job is {state}: {cluster.client('info', job, '-m', 'streamkeeper:8081')}")
        time.sleep(1)
    files = [path for path in (cluster.directory / "checkpoints/rows").rglob("*") if path.is_file() and not path.name.startswith(".")]
    rows = sorted(int(line) for path in files for line in path.read_text().splitlines())
    if rows != list(range(1, ROWS + 1)):
        raise SystemExit(f"{len(rows)} rows, {len(set(rows))} distinct; expected {ROWS}")
    print(f"all {ROWS} rows were written exactly once")


if __name__ == "__main__":
    main()
