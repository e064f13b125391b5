"""A seeded generator of job histories: a pipeline on a cluster is changed, broken, repaired and killed while its sources change.

`history` and `versions` draw the events and the queries. `cluster`, `commands`, `inputs` and `outputs` operate the systems, and
`workload` holds the script and its oracle. `events` applies the events, and `rounds` runs many histories.
"""
