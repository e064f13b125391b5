"""Mutations between the parts of a cluster, which the simulated world must find. test_mutations.py runs this script."""

from mutate import main

# name, file, text, replacement
MUTATIONS = [
    ("a replaced task's late records reach Kafka", "connectors/src/kafka/sink.rs", "        if self.needs_lease() {", "        if self.needs_lease() && false {"),
    ("a replaced shard serves reads without a notice", "sql-operators/src/materialized_table/shard.rs",
     "!self.lease.covers_reads()", "!self.lease.covers_reads() && false"),
    ("a sink keeps the rows of its old query", "start/src/decision.rs",
     "case.cause().or(request)", "case.cause().filter(|_| false).or(request)"),
    ("apply overlooks a changed job", "cli/src/commands/cluster/apply/jobs.rs",
     "NamedJobStatus::Live if comparison.is_same =>", "NamedJobStatus::Live if comparison.is_same || true =>"),
    ("a restore ignores the backup's savepoints", "cluster/src/jobmanager/backup/restore_jobs.rs",
     "saved.savepoint_path(&request.directory) else {\n            return self.recompute",
     "saved.savepoint_path(&request.directory).filter(|_| false) else {\n            return self.recompute"),
]

main("crates", MUTATIONS, [], uses_world=True)
