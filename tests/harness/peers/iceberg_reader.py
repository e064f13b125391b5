"""Reads the current rows of an Iceberg table in a local Hadoop catalog. Unlike PyIceberg, it applies equality deletes.

It matches columns by field id, and does not support partition evolution.
"""

import json
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

fastavro = pytest.importorskip("fastavro")
parquet = pytest.importorskip("pyarrow.parquet")

DATA, POSITION_DELETES, EQUALITY_DELETES = range(3)
DELETED_STATUS = 2


@dataclass(frozen=True)
class ContentFile:
    path: str
    content: int
    sequence_number: int
    partition: dict
    equality_ids: list[int] | None
    rows: list[dict]


def local_path(uri: str) -> str:
    return uri.removeprefix("file:")


def avro_records(uri: str) -> list[dict]:
    with open(local_path(uri), "rb") as file:
        return list(fastavro.reader(file))


def file_rows(entry: dict, names: dict[int, str]) -> list[dict]:
    table = parquet.ParquetFile(local_path(entry["file_path"])).read(use_threads=False)
    if entry["content"] == POSITION_DELETES:
        return table.to_pylist()
    stored_names = {int(field.metadata[b"PARQUET:field_id"]): field.name for field in table.schema}
    return [{name: row.get(stored_names.get(field_id)) for field_id, name in names.items()} for row in table.to_pylist()]


def content_files(snapshot: dict, names: dict[int, str]) -> Iterator[ContentFile]:
    for manifest in avro_records(snapshot["manifest-list"]):
        for entry in avro_records(manifest["manifest_path"]):
            if entry["status"] != DELETED_STATUS:
                file = entry["data_file"]
                rows = file_rows(file, names)
                sequence_number = entry["sequence_number"] or manifest["sequence_number"]
                yield ContentFile(file["file_path"], file["content"], sequence_number, file["partition"], file["equality_ids"], rows)


def metadata_file(directory: Path) -> Path:
    return max(directory.glob("metadata/v*.metadata.json"), key=lambda path: int(path.name[1:].partition(".")[0]))


def summaries(directory: Path) -> list[dict[str, str]]:
    return [snapshot["summary"] for snapshot in json.loads(metadata_file(directory).read_text())["snapshots"]]


def read_table(directory: Path) -> list[dict]:
    metadata = json.loads(metadata_file(directory).read_text())
    schema = next(schema for schema in metadata["schemas"] if schema["schema-id"] == metadata["current-schema-id"])
    names = {field["id"]: field["name"] for field in schema["fields"]}
    current = [snapshot for snapshot in metadata.get("snapshots", []) if snapshot["snapshot-id"] == metadata["current-snapshot-id"]]
    files = [file for snapshot in current for file in content_files(snapshot, names)]
    deleted_positions = {(row["file_path"], row["pos"]) for file in files if file.content == POSITION_DELETES for row in file.rows}

    result = []
    for data in (file for file in files if file.content == DATA):
        rows = [row for position, row in enumerate(data.rows) if (data.path, position) not in deleted_positions]
        for deletes in files:
            if deletes.content == EQUALITY_DELETES and deletes.sequence_number > data.sequence_number and deletes.partition in ({}, data.partition):
                key = [names[field] for field in deletes.equality_ids]
                deleted_keys = {tuple(map(row.get, key)) for row in deletes.rows}
                rows = [row for row in rows if tuple(map(row.get, key)) not in deleted_keys]
        result += rows
    return result
