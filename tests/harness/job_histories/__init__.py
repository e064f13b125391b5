"""A seeded generator of job histories: a pipeline on a cluster is changed, broken, repaired and killed while its sources change.

`history` and `versions` draw the events and the queries, and `verdicts` decides which commands must be rejected. `cluster`,
`commands`, `inputs` and `outputs` operate the systems. `ledgers` and `chains` add sinks to the random queries, and `workload` holds
the script and its oracles. `events` and `guarded_events` apply the events, and `rounds` runs many histories.
"""
