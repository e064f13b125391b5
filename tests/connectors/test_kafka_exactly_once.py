"""Exactly-once delivery from a Kafka topic to another topic, or to S3, under faults.

Faults come 1 to 3 s apart: SIGKILL or SIGSTOP of a TaskManager, a JobManager, ZooKeeper or the broker, or a rescale. The S3
server (moto) holds its data in memory, so it is only frozen. Independent clients write the input and read the output.
"""

import collections
import glob
import json
import random
import signal
import subprocess
import threading
import time

import pytest

from harness.checks import fail
from harness.servers.kafka import Broker, produce_numbers
from processes import Cluster

SQL = """
SET 'execution.checkpointing.interval' = '300ms';
SET 'restart-strategy.type' = 'fixed-delay';
SET 'restart-strategy.fixed-delay.attempts' = '1000000';
SET 'restart-strategy.fixed-delay.delay' = '100 ms';
SET 'execution.checkpointing.tolerable-failed-checkpoints' = '1000000';
CREATE TEMPORARY TABLE numbers (id BIGINT, customer STRING, amount DOUBLE) WITH (
  'connector' = 'kafka', 'topic' = 'numbers', 'properties.bootstrap.servers' = '{address}', 'format' = 'json',
  'scan.startup.mode' = 'earliest-offset');
CREATE TEMPORARY TABLE copies (id BIGINT, customer STRING, amount DOUBLE) WITH ({copies});
INSERT INTO copies SELECT id, customer, amount * 2 FROM numbers WHERE MOD(id, 10) <> 3;
"""

SINKS = {
    "kafka": "'connector' = 'kafka', 'topic' = 'copies', 'properties.bootstrap.servers' = '{address}', 'format' = 'json', "
             "'sink.delivery-guarantee' = 'exactly-once', 'sink.transactional-id-prefix' = 'copies'",
    "s3": "'connector' = 'filesystem', 'path' = 's3://data/copies', 'format' = 'json'",
}


def strike(cluster, broker, s3, job, rng, counts):
    name = rng.choice(["kafka", "zk", "rescale", *cluster.rest, *cluster.workers, *cluster.workers, *(["s3"] if s3 else [])])
    after = rng.uniform(0.3, 2)
    if name == "rescale":
        parallelism = rng.randint(1, 4)
        arguments = [cluster.binary, "rescale", job, "-p", str(parallelism), "--detached", *cluster.keys_of("tm0")]
        done = subprocess.run(arguments, check=False, capture_output=True, text=True, timeout=60)
        counts["rescaled" if done.returncode == 0 else "rescale refused, as others were at work"] += 1
        return f"rescale to {parallelism}: {done.returncode}"
    if name == "s3":
        s3.pause(after)
        counts["S3 frozen"] += 1
        return "S3 frozen"
    if rng.random() < 0.3:
        frozen = broker.process if name == "kafka" else cluster.running[name]
        frozen.send_signal(signal.SIGSTOP)
        # Some are taken for dead by then.
        time.sleep(3 * after)
        frozen.send_signal(signal.SIGCONT)
        counts[f"SIGSTOP of {name.rstrip('0123456789')}"] += 1
        return f"SIGSTOP of {name}"
    if name == "kafka":
        broker.kill()
        time.sleep(after)
        broker.start()
        broker.wait()
    else:
        cluster.kill(name)
        time.sleep(after)
        cluster.start(name)
    counts[f"SIGKILL of {name.rstrip('0123456789')}"] += 1
    return f"SIGKILL of {name}"


@pytest.mark.needs("kafka")
@pytest.mark.parametrize("sink", ["kafka", pytest.param("s3", marks=pytest.mark.nightly)])
def test_each_row_is_committed_once(request, parameters, directory, sink):
    # The rows arrive for as long as the faults last, so their number is approximate.
    args = parameters(faults=(3, 100), rows=(12_000, 200_000))
    rng, counts = random.Random(args.seed), collections.Counter()
    keys = ["heartbeat.interval=500 ms", "heartbeat.timeout=4 s"]
    s3 = request.getfixturevalue("s3") if sink == "s3" else None
    if s3:
        keys += [f"{key}={value}" for key, value in s3.settings().items()]
    cluster, broker = Cluster(args.binary, f"keeper:{args.binary}", directory, keys=keys), Broker(directory)

    def copied():
        lines = s3.lines("copies/") if s3 else [message.value() for message in broker.read("copies")]
        return collections.Counter(json.loads(line)["id"] for line in lines)

    try:
        broker.start()
        cluster.start_all()
        broker.wait()
        broker.create("numbers", "copies")
        cluster.leading()
        job = cluster.submit(SQL.format(address=broker.address, copies=SINKS[sink].format(address=broker.address)), "-p", "4")
        cluster.wait_running(job)
        is_over, written = threading.Event(), [0]
        writing = threading.Thread(target=produce_numbers, args=(broker, args.rows / args.faults / 2.5, is_over, written), daemon=True)
        writing.start()
        for number in range(args.faults):
            time.sleep(rng.uniform(1, 3))
            what = strike(cluster, broker, s3, job, rng, counts)
            print(f"{time.strftime('%H:%M:%S')} {number}: {what}", flush=True)
        is_over.set()
        writing.join()
        expected = {row for row in range(written[0]) if row % 10 != 3}
        found, end = collections.Counter(), time.monotonic() + 180
        while len(found) < len(expected) and time.monotonic() < end:
            shown = cluster.job(job)
            if shown and shown["state"] in ("FAILED", "CANCELED"):
                fail(f"the job is {shown['state']}: {shown.get('error')}")
            time.sleep(1)
            found = copied()
        # Whatever comes twice would come soon.
        time.sleep(2)
        found = copied()
        missing, twice = len(expected - set(found)), sum(1 for count in found.values() if count > 1)
        if missing or twice or set(found) - expected:
            fail(f"{missing} rows are missing, {twice} are there more than once; logs are in {directory}")
        for path in glob.glob(f"{directory}/logs/*.log"):
            with open(path) as log:
                if "ARE LOST" in log.read():
                    fail(f"{path} says that rows are lost, which are there")
    finally:
        cluster.stop_all()
        broker.stop()
    print(f"{len(expected)} rows, each once, after {args.faults} faults")
    for name, count in sorted(counts.items()):
        print(f"  {count:3}  {name}")
