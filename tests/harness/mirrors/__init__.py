"""Random database mirrors.

`circumstances` draws the kind of deployment, and `workload` its tables, transactions and DDL, from `values`. `databases`
runs them and reads the results, on shared servers or on those of `replication`. `scenario` operates one mirror and
checks it; `rounds` runs many seeds.
"""
