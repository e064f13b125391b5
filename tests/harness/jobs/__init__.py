"""Runners for SQL scripts and jobs, and the workloads that several tests share."""
