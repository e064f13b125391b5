"""Random database mirrors.

`workload` draws tables, transactions and DDL; `databases` runs them and reads the results; `scenario` operates one
mirror and checks it; `rounds` runs many seeds.
"""
