"""The release artifacts: the installer, the Kubernetes archive and the systemd units.

The tests unpack what `dist/build` packs. A small program stands in for the binary; `dist/try` runs the real one.
"""

import importlib
import os
import re
import runpy
import shlex
import shutil
import subprocess
import sys
import tarfile

import pytest
import yaml

from harness.paths import FOREIGN, ROOT

DIST = ROOT / "dist"
MIB = {"Mi": 1, "Gi": 1024}
# What a process needs beyond its managed memory (docs/operations/operations.md).
PROCESS_OVERHEAD_MIB = 200


@pytest.fixture(scope="module")
def artifacts(tmp_path_factory):
    out = tmp_path_factory.mktemp("artifacts")
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(DIST)
        tree = importlib.import_module("release.tree")
        # `cargo metadata` would take longer than all these tests.
        patch.setattr(tree, "third_party_licenses", lambda: "")
        jar = tmp_path_factory.mktemp("jars") / "streamkeeper-planner.jar"
        jar.touch()
        patch.setattr(importlib.import_module("release.command"), "compile_jars", lambda: [jar])
        parts = ["archive", "glibc", "installer", "kubernetes", *(["deb"] if shutil.which("dpkg-deb") else [])]
        patch.setattr(sys, "argv", ["build", "--quick", "--binary", shutil.which("true"), "--out", str(out), *parts])
        runpy.run_path(str(DIST / "build"), run_name="__main__")
    return out


@pytest.fixture(scope="module")
def dist_try():
    return runpy.run_path(str(DIST / "try"))


@pytest.mark.parametrize("suffix", ["", "-glibc"])
def test_the_archive_has_the_jars_where_the_binary_looks_for_them(artifacts, suffix):
    with tarfile.open(next(artifacts.glob(f"*-linux{suffix}.tar.gz"))) as archive:
        paths = {name.partition("/")[2] for name in archive.getnames()}
    assert {"bin/streamkeeper", "lib/streamkeeper/streamkeeper-planner.jar"} <= paths


@pytest.mark.needs("busybox")
@pytest.mark.parametrize("tools", ["host", "busybox"])
@pytest.mark.parametrize("is_corrupt", [False, True])
def test_installer(artifacts, dist_try, tmp_path, tools, is_corrupt):
    release = shutil.copytree(artifacts, tmp_path / "release", ignore=shutil.ignore_patterns(".*"))
    if is_corrupt:
        (archive,) = release.glob("*-linux.tar.gz")
        archive.write_bytes(archive.read_bytes() + b"!")
    path = os.environ["PATH"]
    if tools == "busybox":
        path, busybox = tmp_path / "tools", shutil.which("busybox")
        path.mkdir()
        for applet in subprocess.check_output([busybox, "--list"], text=True).split():
            (path / applet).symlink_to(busybox)
    with dist_try["serve_release"](release) as server:
        environment = {"PATH": str(path), "HOME": str(tmp_path), "STREAMKEEPER_ADDRESS": f"http://127.0.0.1:{server.server_port}"}
        result = subprocess.run(["sh", release / "install.sh"], env=environment, capture_output=True, text=True, check=False)
        server.shutdown()
    if is_corrupt:
        assert result.returncode == 1 and "is corrupt" in result.stderr, result.stderr
        assert not (tmp_path / ".local").exists()
    else:
        assert result.returncode == 0, result.stderr
        assert (tmp_path / ".local/bin/streamkeeper").read_bytes() == (artifacts / "streamkeeper").read_bytes()


@pytest.fixture
def kubectl(monkeypatch):
    monkeypatch.setenv("PATH", f"{os.environ['PATH']}:{FOREIGN / 'kubectl/bin'}")


@pytest.mark.needs("kubectl")
def test_kubernetes_archive_renders_with_memory_limits(artifacts, dist_try, tmp_path, kubectl):
    variants = dist_try["render_manifests"](artifacts, tmp_path)
    assert {path.name for path in variants} == {"base", "secured"}
    for rendered in variants.values():
        manifests = list(yaml.safe_load_all(rendered))
        (files,) = [each["data"] for each in manifests if each["kind"] == "ConfigMap"]
        settings = yaml.safe_load(files["streamkeeper.yaml"])
        # A fixed size would not follow the limit.
        assert "taskmanager.memory.managed.size" not in settings
        pods = [each["spec"]["template"]["spec"] for each in manifests if each["kind"] == "StatefulSet"]
        containers = {container["name"]: container for pod in pods for container in pod["containers"]}
        for container in containers.values():
            assert container["resources"]["limits"]["memory"] == container["resources"]["requests"]["memory"]
            assert set(re.findall(r"/etc/streamkeeper/([\w.]+)", str(container))) <= set(files)
        limit = containers["taskmanager"]["resources"]["limits"]["memory"]
        limit_mib = int(limit[:-2]) * MIB[limit[-2:]]
        assert limit_mib * settings["taskmanager.memory.managed.fraction"] + PROCESS_OVERHEAD_MIB < limit_mib * 0.75


@pytest.mark.needs("kubectl")
def test_dist_try_rejects_an_incomplete_kubernetes_archive(artifacts, tmp_path, kubectl):
    (archive,) = artifacts.glob("*-kubernetes.tar.gz")
    with tarfile.open(archive) as complete, tarfile.open(tmp_path / archive.name, "w:gz") as incomplete:
        for member in complete:
            if not member.name.endswith("zoo.cfg"):
                incomplete.addfile(member, complete.extractfile(member))
    result = subprocess.run([sys.executable, DIST / "try", "--out", tmp_path, "kubernetes"], capture_output=True, text=True, check=False)
    assert result.returncode == 1 and "zoo.cfg" in result.stderr, result.stderr


@pytest.fixture(scope="module")
def package_root(artifacts, tmp_path_factory):
    """The unpacked Debian package, with a binary that prints its arguments and a resolver that knows one host."""
    if not shutil.which("dpkg-deb"):
        pytest.skip("dpkg-deb is not installed")
    root = tmp_path_factory.mktemp("root")
    subprocess.run(["dpkg-deb", "--extract", *artifacts.glob("*.deb"), root], check=True)
    for name, script in {"streamkeeper": 'printf "%s\\n" "$@"', "getent": 'echo "$HOST_ADDRESS STREAM $2"'}.items():
        (root / "usr/bin" / name).write_text(f"#!/bin/sh\n{script}\n")
        (root / "usr/bin" / name).chmod(0o755)
    return root


MULTI_HOST = "jobmanager.bind-host: 0.0.0.0\ntaskmanager.bind-host: 0.0.0.0\nrest.bind-address: 0.0.0.0\n"
LOCAL = ("localhost", "localhost", "localhost")
NAMED = ("node1", "node1", "node1")


@pytest.mark.parametrize(
    ("added", "host_address", "expected"),
    [
        # The lines added to the shipped file, the address of the host name, and the advertised RPC, REST and TaskManager hosts.
        ("", "127.0.1.1", LOCAL),
        ("", "192.0.2.1", LOCAL),
        ("", "", LOCAL),
        ("", "127.0.0.1", NAMED),
        ("rest.bind-address: 0.0.0.0\n", "127.0.1.1", ("localhost", "node1", "localhost")),
        ("rest:\n  address: proxy\n", "127.0.1.1", ("localhost", "proxy", "localhost")),
        ("jobmanager:\n  rpc:\n    port: 1\n  bind-host: '127.0.0.2' # x\n", "127.0.1.1", ("127.0.0.2", "localhost", "localhost")),
        ("taskmanager.bind-host: 0.0.0.0\n", "127.0.1.1", ("localhost", "localhost", "node1")),
        # Multi-host clusters advertise the host name, however their files are written.
        (MULTI_HOST, "127.0.1.1", NAMED),
        (MULTI_HOST.replace("0.0.0.0", "192.0.2.1"), "127.0.1.1", NAMED),
        (MULTI_HOST.replace("0.0.0.0", '"::"').replace("\n", "\r\n"), "127.0.1.1", NAMED),
        (MULTI_HOST.replace(".bind", ":\n\n  # x\n  bind"), "127.0.1.1", NAMED),
        (MULTI_HOST.replace(": ", ":\n  "), "127.0.1.1", NAMED),
        (MULTI_HOST + "jobmanager.rpc.address: node2\ntaskmanager.host: node2\n", "127.0.1.1", NAMED),
        ("jobmanager: {bind-host: 0.0.0.0}\ntaskmanager: {bind-host: 0.0.0.0}\n", "127.0.1.1", NAMED),
        ("jobmanager: &all\n  bind-host: 0.0.0.0\ntaskmanager: *all\n", "127.0.1.1", NAMED),
    ],
)
def test_units_advertise_an_address_they_listen_on(package_root, tmp_path, added, host_address, expected):
    config = tmp_path / "streamkeeper.yaml"
    config.write_text((package_root / "etc/streamkeeper/streamkeeper.yaml").read_text() + added)
    environment = {"PATH": f"{package_root}/usr/bin:/usr/bin:/bin", "STREAMKEEPER_CONF": str(config), "HOST_ADDRESS": host_address}
    settings = {"rest.address": (yaml.safe_load(config.read_text()).get("rest") or {}).get("address")}
    for role in ("jobmanager", "taskmanager"):
        unit = (package_root / f"usr/lib/systemd/system/streamkeeper-{role}.service").read_text()
        (line,) = re.findall(r"^ExecStart=(.*)", unit, re.MULTILINE)
        command = shlex.split(line.replace("%H", "node1").replace("/usr/", f"{package_root}/usr/"))
        arguments = subprocess.check_output(command, env=environment, text=True).splitlines()
        assert arguments[0] == role and set(arguments[1::2]) == {"--set"}
        settings |= dict(argument.split("=") for argument in arguments[2::2])
    rpc_host = settings["jobmanager.rpc.address"]
    assert (rpc_host, settings["rest.address"] or rpc_host, settings["taskmanager.host"]) == expected
    assert settings["taskmanager.resource-id"] == "node1"
