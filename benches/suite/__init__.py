"""The benchmark suite behind benches/README.md. `python -m benches.suite --help` describes the command.

- `live`, `production`, `nexmark`, `kafka`, `freshness`, `dbsp`, `functions`, `everyday`, `backpressure`, `tpch` and others: the
  parts. Each has `measure`, and `describe` for its section.
- `engines`, `inputs`, `tpch_inputs`, `changelog`, `machine`: run a script, generate its input, compare results, record other load.
- `deployment`, `feed`: run a job on two TaskManagers, and send it a live stream.
- `results`: the results file. `publish`, `markdown` and `chart` turn it into the pages, and measure nothing.
"""
