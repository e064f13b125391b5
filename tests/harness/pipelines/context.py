"""The resources that the sources, the sink and the job of one seed share."""

import contextlib
import random
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from harness.pipelines.pipeline import Pipeline
from harness.servers.postgres import Postgres

POSTGRES_CREDENTIALS = {"username": "postgres", "password": "unused"}


@dataclass(frozen=True)
class Context:
    pipeline: Pipeline
    # Unique on the shared servers: it names tables, slots, topics, indexes and znodes.
    name: str
    # For connector options.
    rng: random.Random
    binary: str
    directory: Path
    cleanup: contextlib.ExitStack
    postgres: Postgres
    # A psycopg connection to `postgres`.
    database: Any
    # The sink's server, if it has one of its own: Kafka, OpenSearch or a keeper.
    server: Any
