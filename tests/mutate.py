"""Puts bugs into the crates, one at a time, and shows that the tests catch each. For the `mutations.py` of the crates.

A mutation is a name, a file, a text in it that is there once, and a text to put in its place. It is one edit in a copy of the working
tree's crates; it is caught when the tests fail, or do not end. One that survives has failed, and so has one whose text is no longer
there, or that does not compile.
"""
import argparse
import os
import random
import re
import shutil
import subprocess
import sys
import tempfile

ROOT = os.path.abspath(os.path.join(os.path.dirname(os.path.abspath(__file__)), ".."))
WORLD_SEEDS = 2000
SAMPLE_SIZE = 3


def run(command, folder, environment):
    done = subprocess.run(command, cwd=folder, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    return done.returncode, done.stdout


def caught(folder, environment, build, arguments, timeout_s):
    """The tests that failed; None if it does not compile."""
    code, out = run(["cargo", "test", "-q", *build, "--no-run"], folder, environment)
    if code != 0:
        return None, out
    code, out = run(["timeout", str(timeout_s), "cargo", "test", "-q", *build, "--no-fail-fast", *arguments], folder, environment)
    failed = sorted(set(re.findall(r"^    (\w+(?:::\w+)*)$", out, re.M)))
    return failed or (["it does not end"] if code == 124 else []), out


def caught_in_world(folder, environment):
    """The first short history of the simulated world that failed, in a list; None if the binary does not compile."""
    code, out = run(["cargo", "build", "-q", "--bin", "streamkeeper", "--bin", "streamkeeper-simulator"], folder, environment)
    if code != 0:
        return None, out
    binary = os.path.join(environment["CARGO_TARGET_DIR"], "debug/streamkeeper")
    command = [sys.executable, "-m", "pytest", "-q", "-x", "tests/cluster/test_world.py", "-k", "short", f"--param=seeds=0..{WORLD_SEEDS}"]
    _, out = run(command, ROOT, {**environment, "STREAMKEEPER_BINARY": binary})
    return re.findall(r"^FAILED \S+::(\S+)", out, re.M), out


def main(below, mutations, build, arguments=(), timeout_s=120, uses_world=False, **environment):
    """Tries those that `--only REGEX` names, or all: files are `below` a directory of the repository, tests those of
    `cargo test BUILD ARGUMENTS`, and then the world's if `uses_world` is set. Prints which tests caught each, and `N passed, N failed`; exits with 1 if one has failed."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--only")
    parser.add_argument("--check", action="store_true", help="run no test, only see whether each text is there once")
    parser.add_argument("--sample", type=int, metavar="SEED", help="try only a few, which the seed selects")
    options = parser.parse_args()
    if options.sample is not None:
        mutations = random.Random(options.sample).sample(mutations, SAMPLE_SIZE)
    only, check = options.only, options.check
    # A directory of its own: cargo tells the crates of a copy apart from the real ones by nothing.
    target = os.path.join(os.environ.get("CARGO_TARGET_DIR", os.path.join(ROOT, "target")), "mutations")
    environment = {**os.environ, "CARGO_TARGET_DIR": target, "RUST_BACKTRACE": "0", **environment}
    passed = failed = 0
    with tempfile.TemporaryDirectory() as folder:
        if not check:
            for name in ("Cargo.toml", "Cargo.lock", "crates"):
                source = os.path.join(ROOT, name)
                # New modification times, or cargo would keep the last mutation of an earlier run.
                if os.path.isdir(source):
                    shutil.copytree(source, os.path.join(folder, name), copy_function=shutil.copy)
                else:
                    shutil.copy(source, os.path.join(folder, name))
        for name, file, old, new in mutations:
            if only and not re.search(only, name):
                continue
            path = os.path.join(ROOT if check else folder, below, file)
            with open(path) as f:
                text = f.read()
            if text.count(old) != 1:
                print(f"FAILED {name}: its text is {text.count(old)} times in {file}", flush=True)
                failed += 1
                continue
            if check:
                passed += 1
                continue
            with open(path, "w") as f:
                f.write(text.replace(old, new))
            tests, out = caught(folder, environment, build, arguments, timeout_s) if build else ([], "")
            if uses_world and tests == []:
                tests, out = caught_in_world(folder, environment)
            with open(path, "w") as f:
                f.write(text)
            if tests:
                print(f"caught: {name}: {', '.join(tests)}", flush=True)
                passed += 1
            else:
                print(f"FAILED {name}: {'it does not compile' if tests is None else 'it survived'}\n{out[-2000:]}", flush=True)
                failed += 1
    print(f"{passed} passed, {failed} failed")
    sys.exit(1 if failed else 0)
