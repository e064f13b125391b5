"""Renders the first rows of a result as text and as HTML."""

from __future__ import annotations

import html

import pyarrow as pa

_MAX_CELL_CHARS = 60


def as_text(table: pa.Table, footer: str) -> str:
    """An aligned table."""
    if (document := _document(table)) is not None:
        return document
    names, lines = table.column_names, _cells(table)
    widths = [max(map(len, column)) for column in zip(names, *lines, strict=True)]
    drawn = ["  ".join(map(str.ljust, line, widths)).rstrip() for line in [names, ["-" * width for width in widths], *lines]]
    return "\n".join([*drawn, f"({footer})"])


def as_html(table: pa.Table, footer: str) -> str:
    """A table for a notebook."""
    if (document := _document(table)) is not None:
        return f"<pre>{html.escape(document)}</pre>"
    head = "".join(f"<th>{html.escape(name)}</th>" for name in table.column_names)
    body = "".join("<tr>" + "".join(f"<td>{html.escape(cell)}</td>" for cell in line) + "</tr>" for line in _cells(table))
    return f"<table><thead><tr>{head}</tr></thead><tbody>{body}</tbody></table><p>{footer}</p>"


def _document(table: pa.Table) -> str | None:
    """The multi-line text that EXPLAIN or SHOW CREATE returns, which is shown in full."""
    is_one_text = table.column_names == ["result"] and table.num_rows == 1 and pa.types.is_string(table.column(0).type)
    text = table.column(0)[0].as_py() if is_one_text else None
    return text.rstrip() if text and "\n" in text else None


def _cells(table: pa.Table) -> list[list[str]]:
    return [[_cell(column[row]) for column in table.columns] for row in range(table.num_rows)]


def _cell(scalar: pa.Scalar) -> str:
    """One line of limited length."""
    try:
        value = scalar.as_py()
    except (ValueError, OverflowError):
        # Python's dates have a smaller range and precision than Arrow's.
        value = pa.repeat(scalar, 1).to_string(top_level_indent=0, skip_new_lines=True)[1:-1]
    text = "NULL" if value is None else " ".join(value.split()) if isinstance(value, str) else str(value)
    return text if len(text) <= _MAX_CELL_CHARS else text[: _MAX_CELL_CHARS - 1] + "…"
