"""A seeded generator of whole pipelines: changing sources, a query, a keyed sink, and crashes.

`histories`, `queries` and `pipeline` draw a pipeline. `sources`, `sinks` and `jobs` run it. `oracle` computes the expected
rows with PostgreSQL, and `rounds` puts them together.
"""
