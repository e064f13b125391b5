"""The benchmark suite behind benches/README.md. `python -m benches.suite --help` describes the command.

- `nexmark`, `kafka`, `freshness`, `dbsp`, `functions`, `everyday`, `backpressure`, `tpch`, `tpch_changelog`: the parts. Each has
  `measure`, and `describe` for its section.
- `engines`, `inputs`, `tpch_inputs`, `changelog`, `machine`: run a script, generate its input, compare results, record other load.
- `results`: the results file. `publish`, `markdown` and `chart` turn it into the pages, and measure nothing.
"""
