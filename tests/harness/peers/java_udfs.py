"""Compiles the sample Java UDFs against a Flink distribution."""

import os
import shutil
import subprocess

from harness.paths import FOREIGN, PROGRAMS

FLINK_HOME = f"{FOREIGN}/flink/pyflink"


CLASSES = ["Tax", "Added", "Shout", "Kinds", "Same", "Parse", "Later", "Ordered", "Told", "Words", "Upto", "Weighted", "Different", "Best", "Remote", "Fails",
           "StrictSum"]


def compile_udfs(directory, package, jars):
    """The statements that make the functions, from a jar that is compiled against these of Flink's."""
    os.makedirs(f"{directory}/{package}")
    with open(f"{PROGRAMS}/Shop.java") as source, open(f"{directory}/{package}/Shop.java", "w") as copy:
        copy.write(source.read().replace("package com.acme;", f"package {package};"))
    classes, jar = f"{directory}/{package}/classes", f"{directory}/{package}.jar"
    # Flink 1.20 cannot read the class files of a recent Java.
    subprocess.run(["javac", "--release=11", "-proc:none", "-cp", f"{jars}/*", "-d", classes, copy.name], check=True, capture_output=True)
    shutil.move(shutil.make_archive(jar, "zip", classes), jar)
    using = [f"CREATE FUNCTION {name.lower()} AS '{package}.Shop${name}' USING JAR '{jar}'" for name in CLASSES[:2]]
    added = [f"CREATE TEMPORARY FUNCTION {name.lower()} AS '{package}.Shop${name}' LANGUAGE JAVA" for name in CLASSES[2:]]
    table = (
        "CREATE TABLE sales (k STRING, v INT, w INT, s STRING, ts TIMESTAMP(3), WATERMARK FOR ts AS ts) WITH "
        f"('connector' = 'filesystem', 'path' = '{directory}/sales.csv', 'format' = 'csv', 'csv.null-literal' = '')"
    )
    return [*using, f"ADD JAR '{jar}'", *added, table]
