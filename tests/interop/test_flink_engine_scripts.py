"""`run --engine flink` gives its JVMs the options, class path and settings that Flink's own scripts give them."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from harness.checks import until
from harness.install import FLINK_VERSION
from harness.paths import PROGRAMS
from harness.peers.flink import HOMES

pytestmark = [pytest.mark.nightly, pytest.mark.needs("flink", "java-modules"), pytest.mark.usefixtures("java17")]

SCRIPTS = {"StandaloneSessionClusterEntrypoint": "jobmanager.sh", "TaskManagerRunner": "taskmanager.sh"}

# Stands in for `java`: it runs Flink's tools, and only records the servers' arguments.
JAVA = """#!/bin/sh
for word; do case $word in *Entrypoint|*TaskManagerRunner)
    cp "$FLINK_CONF_DIR/config.yaml" "$RECORDS"
    printf '%s\\n' "level=$ROOT_LOG_LEVEL" "$@" > "$RECORDS/$$"
    mv "$RECORDS/$$" "$RECORDS/${{word##*.}}"
    exec cat
esac; done
exec {java} -XX:TieredStopAtLevel=1 -XX:+UseSerialGC "$@"
"""

CONFIG = """
env.java.home: {home}/jdk
env.java.default-opts.all: -Ddefault=1
env.java.opts: -Dsuperseded=1
env.java.opts.all: -Dhome=${{FLINK_HOME}}/x -Dquoted="a" -Xss2m
env.java.opts.jobmanager: -Dsuperseded=2
env.java.opts.taskmanager: -Drole=$ROLE
env.hadoop.conf.dir: {home}/hadoop
env.yarn.conf.dir: {home}/yarn
env.log.level: WARN
env.pid.dir: {home}
jobmanager.memory.process.size: 900m
taskmanager.memory.process.size: 1500m
pipeline:
  serialization-config:
    - org.example.Order: {{type: kryo, kryo-type: registered, class: org.example.Serializer}}
    - org.example.Item: {{type: pojo}}
  cached-files: ["name:a,path:file:///a;b", "name:c,path:file:///c"]
  global-job-parameters: {{region: eu, limit: 3}}
"""


def install_flink(home: Path) -> None:
    shutil.copytree(HOMES[FLINK_VERSION] / "bin", home / "bin")
    for name in ("lib/connectors/deep", "conf", "jdk/bin", "hbase/conf", "theirs", "ours"):
        (home / name).mkdir(parents=True)
    for jar in HOMES[FLINK_VERSION].glob("lib/*.jar"):
        (home / "lib" / jar.name).symlink_to(jar)
    for name in ("lib/connectors/deep/a.jar", "lib/connectors-b.jar", "lib/z.jar", "app.jar"):
        (home / name).touch()
    (home / "conf/config.yaml").write_text(CONFIG.format(home=home))
    (home / "jdk/bin/java").write_text(JAVA.format(java=shutil.which("java")))
    for script in [home / "jdk/bin/java", *home.glob("bin/*.sh")]:
        script.chmod(0o755)


def command_line(record: Path) -> tuple[list[str], list[str]]:
    """A JVM's options and class path, without its log files and what the supervisor adds."""
    words = record.read_text().splitlines()
    flag = words.index("-cp" if "-cp" in words else "-classpath")
    class_path = [entry for entry in words[flag + 1].split(":") if entry and not entry.endswith("streamkeeper-flink.jar")]
    options = words[:flag] + words[flag + 2:next(at for at, word in enumerate(words) if word.endswith(record.name))]
    access = ("--add-opens", "--sun-misc-unsafe", "--enable-native-access", "-XX:+IgnoreUnrecognizedVMOptions")
    return [option for option in options if not option.startswith(("-Dlog", "io.streamkeeper", *access))], class_path


def test_jvms_start_as_from_flinks_scripts(binary, directory, cleanup):
    home = Path(directory).resolve()
    install_flink(home)
    variables = os.environ | {"FLINK_HOME": str(home), "TMPDIR": str(home), "LC_ALL": "C", "JVM_ARGS": "-Xss1m", "ROLE": "worker",
                              "FLINK_ENV_JAVA_OPTS_JM": "-Drole=leader", "HADOOP_CLASSPATH": "/a/*:/b", "HBASE_HOME": f"{home}/hbase"}
    for script in SCRIPTS.values():
        subprocess.run([home / "bin" / script, "start-foreground"], env=variables | {"RECORDS": f"{home}/theirs"}, stdin=subprocess.DEVNULL, check=True)
    run = subprocess.Popen([binary, "run", "--engine", "flink", "--embedded", home / "app.jar"], env=variables | {"RECORDS": f"{home}/ours"})
    cleanup.callback(run.wait)
    cleanup.callback(run.terminate)

    for main_class in SCRIPTS:
        until(f"the start of {main_class}", (home / "ours" / main_class).exists, 120)
        assert command_line(home / "ours" / main_class) == command_line(home / "theirs" / main_class)

    command = [home / "jdk/bin/java", "-cp", f"{HOMES[FLINK_VERSION]}/lib/*", PROGRAMS / "flink_engine/PrintOptions.java", home / "ours", home / "theirs"]
    ours, theirs = (line for line in subprocess.check_output(command, text=True).splitlines() if line.startswith("options"))
    assert ours == theirs
