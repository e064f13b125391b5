"""Flink SQL on files, DataFrames and streams, by Streamkeeper.

    import streamkeeper as sk

    sk.sql("SELECT carrier, AVG(CAST(delay AS DOUBLE)) AS d FROM 'flights.csv' GROUP BY carrier").df()

Queries run in a process of their own, the `streamkeeper` command that this package brings. Rows come and go as Arrow record batches.
"""

from __future__ import annotations

from importlib.metadata import PackageNotFoundError, version

from ._cluster import Cluster, Job, connect
from ._errors import Error, JobError, QueryWarning, SqlError
from ._functions import Function, udf
from ._result import Result
from ._row import Row
from ._session import Session, sql

__all__ = [
    "Cluster",
    "Error",
    "Function",
    "Job",
    "JobError",
    "QueryWarning",
    "Result",
    "Row",
    "Session",
    "SqlError",
    "connect",
    "sql",
    "udf",
]

try:
    __version__ = version("streamkeeper-sql")
except PackageNotFoundError:  # A checkout that is not installed.
    __version__ = "0"
