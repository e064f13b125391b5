"""Runs the plans of `harness.chaos` in the simulator: the real binary and PostgreSQL, on virtual time and under one seed."""
