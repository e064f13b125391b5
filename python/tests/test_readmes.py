"""Runs the code blocks of both READMEs in order, as a new user would: in a fresh virtual environment, from the wheel.

The wheel wraps the binary under test, and `cargo run` stands for that binary. The test has a private network, where the default ports are free
and no package index is reachable. The environment therefore gets links to exactly the packages that pip would download.
"""

import contextlib
import importlib.metadata
import os
import re
import shlex
import shutil
import subprocess
import sys
import time
import tomllib
import urllib.request
import venv
from pathlib import Path

import pytest
from packaging.requirements import Requirement

ROOT = Path(__file__).resolve().parents[2]
# `.ci/run` and `dist/try` cover these.
BUILD_COMMANDS = {"cargo test --workspace", "cargo install --locked --path crates/streamkeeper"}


class User:
    """A copy of the checkout, a virtual environment, and at most one running cluster."""

    def __init__(self, directory, binary, cleanup):
        self.binary, self.cleanup, self.has_cluster, self.done = binary, cleanup, False, set()
        self.clone, self.venv = directory / "clone", directory / "venv"
        for name in ("python", "examples"):
            shutil.copytree(ROOT / name, self.clone / name, ignore=shutil.ignore_patterns("__pycache__", "target"))
        for name in ("Cargo.toml", "LICENSE"):
            shutil.copy(ROOT / name, self.clone)
        venv.create(self.venv, symlinks=True)
        (self.packages,) = self.venv.glob("lib/python*/site-packages")
        self.environment = {"PATH": f"{self.venv}/bin:/usr/bin:/bin", "HOME": str(directory), "LANG": "C.UTF-8"}

    def run(self, command, stdin="", **environment):
        options = {"cwd": self.clone, "env": self.environment | environment, "capture_output": True, "text": True, "timeout": 600}
        done = subprocess.run(command, input=stdin, check=False, **options)
        assert done.returncode == 0, f"{command}\n{done.stdout[-2000:]}\n{done.stderr[-4000:]}"
        return done

    def link(self, requirement):
        """Makes a package of the test's environment, and its dependencies, visible in the fresh one."""
        requirement = Requirement(requirement)
        if requirement.marker and not requirement.marker.evaluate({"extra": ""}):
            return
        distribution = importlib.metadata.distribution(requirement.name)
        for name in {file.parts[0] for file in distribution.files} - {"..", "__pycache__"}:
            if not (self.packages / name).exists():
                (self.packages / name).symlink_to(distribution.locate_file(name))
        for dependency in distribution.requires or []:
            self.link(dependency)

    def pip_install(self, targets):
        assert "./python" in targets, "no release is published, so the package must come from the checkout"
        project = tomllib.loads((self.clone / "python/pyproject.toml").read_text())["project"]
        for requirement in [*project["dependencies"], *(target for target in targets if target != "./python")]:
            self.link(requirement)
        pip = [sys.executable, "-m", "pip", "--python", self.venv / "bin/python", "install", "--no-index", "--no-compile", "--no-cache-dir"]
        # The second README names further packages; the wheel is the same.
        if not (self.venv / "bin/streamkeeper").exists():
            self.run([*pip, *targets], STREAMKEEPER_BINARY=self.binary, STREAMKEEPER_COMPRESSION="0")

    def start_cluster(self, command):
        if self.has_cluster:
            return
        log = self.clone / "cluster.log"
        with log.open("w") as file:
            process = subprocess.Popen(command, cwd=self.clone, env=self.environment, stdout=file, stderr=file)
        self.cleanup.callback(process.wait)
        self.cleanup.callback(process.kill)
        deadline = time.monotonic() + 120
        while not self.has_cluster:
            assert process.poll() is None and time.monotonic() < deadline, log.read_text()
            time.sleep(0.2)
            with contextlib.suppress(OSError), urllib.request.urlopen("http://127.0.0.1:8081/readyz", timeout=5):
                self.has_cluster = True

    def shell(self, line):
        match shlex.split(line, comments=True):
            case ["pip", "install", *targets]:
                self.pip_install(targets)
            case ["streamkeeper", "standalone", *_] as command:
                self.start_cluster(command)
            case ["cargo", "run", "--", *arguments]:
                self.run([self.binary, *arguments])
                self.done.add(tuple(arguments))
            case ["streamkeeper", "example"] as command:
                done = self.run(command)
                assert re.search(r"\| origin +\| flights +\| mean_delay +\|", done.stdout) and "Next, try" in done.stderr
            case ["streamkeeper", *arguments] as command:
                if tuple(arguments) not in self.done:
                    self.run(command)
            case command:
                assert shlex.join(command) in BUILD_COMMANDS, f"the test cannot run: {line}"

    def follow(self, readme):
        blocks = re.findall(r"^```(\w*)\n(.*?)^```$", readme.read_text(), re.MULTILINE | re.DOTALL)
        assert blocks
        printed, program = None, ""
        for language, code in blocks:
            match language:
                case "sh":
                    for line in code.splitlines():
                        self.shell(line)
                case "sql":
                    printed = self.run([self.binary, "sql", "--format", "table"], stdin=code).stdout
                case "text":
                    assert printed == code
                case "python":
                    program += code
                case _:
                    pytest.fail(f"the test cannot run a block in {language!r}")
        if program:
            # A warning, such as that of a truncated average, fails the example.
            self.run(["python", "-W", "error::UserWarning", "-c", program])


@pytest.mark.nightly
@pytest.mark.netns
def test_the_code_blocks_of_both_readmes_run(tmp_path):
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    with contextlib.ExitStack() as cleanup:
        # The installed binary is too large to leave behind.
        cleanup.callback(shutil.rmtree, tmp_path / "venv", ignore_errors=True)
        user = User(tmp_path, os.environ["STREAMKEEPER_BINARY"], cleanup)
        user.follow(ROOT / "README.md")
        # Only the packages that a README names are present.
        without_pandas = "import streamkeeper as sk\ntry: sk.sql('SELECT 1').df()\nexcept ImportError as error: print(error)"
        assert "pip install pandas" in user.run(["python", "-c", without_pandas]).stdout
        user.follow(ROOT / "python/README.md")
