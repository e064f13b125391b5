"""A result row: a tuple whose values also have names.

Invariant: `row.name` is the column of that name, even if `Row` has an attribute with the same name.
"""

from __future__ import annotations

import functools
import itertools
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from typing import Self


class _UnlessColumn:
    """A class attribute of `Row` that a column of the same name hides."""

    def __init__(self, name: str, attribute: Any) -> None:
        self._name, self._attribute = name, attribute

    def __get__(self, row: Row | None, owner: type) -> Any:
        if row is not None and self._name in row._names:
            return row[self._name]
        return self._attribute.__get__(row, owner)


class Row(tuple):
    """A row: `row[0]`, `row["name"]` or `row.name`.

    A column hides an attribute of the same name, such as `count` or `kind`. `Row.count(row, value)` and `row.row_kind` still work then.
    """

    _names: tuple[str, ...]
    _kind: str

    def __new__(cls, names: tuple[str, ...], values: tuple[Any, ...], kind: str = "+I") -> Self:
        row = super().__new__(cls, values)
        row._names, row._kind = names, kind
        return row

    def __reduce__(self) -> tuple[type[Row], tuple[object, ...]]:
        return Row, (self._names, tuple(self), self._kind)

    @property
    def names(self) -> tuple[str, ...]:
        """The column names."""
        return self._names

    @property
    def kind(self) -> str:
        """`+I`. In the changelog of an unbounded query: `+I`, `-U`, `+U` or `-D`, as in Flink."""
        return self._kind

    row_kind = kind

    def __getitem__(self, key: Any) -> Any:
        if not isinstance(key, str):
            return super().__getitem__(key)
        if key not in self._names:
            message = f"the row has no column {key!r}; its columns are {', '.join(self._names)}"
            raise ValueError(message)
        return super().__getitem__(self._names.index(key))

    def __getattr__(self, name: str) -> Any:
        if name != "_names" and name in self._names:
            return self[name]
        raise AttributeError(name)

    def as_dict(self) -> dict[str, Any]:
        """The values by column name."""
        return dict(zip(self._names, self, strict=True))

    def __repr__(self) -> str:
        cells = ", ".join(f"{name}={value!r}" for name, value in zip(self._names, self, strict=True))
        return f"Row({cells})" if self._kind == "+I" else f"Row({self._kind} {cells})"


for _name in dir(Row):
    if not _name.startswith("_"):
        setattr(Row, _name, _UnlessColumn(_name, getattr(Row, _name)))


def make_rows(names: tuple[str, ...], values: Iterable[tuple[Any, ...]], kinds: Iterable[str] | None = None) -> Iterator[Row]:
    """A row for each tuple of values. It runs no Python code per row."""
    classes = _row_classes(names)
    return map(tuple.__new__, itertools.repeat(classes["+I"]) if kinds is None else map(classes.__getitem__, kinds), values)


@functools.lru_cache(maxsize=256)
def _row_classes(names: tuple[str, ...]) -> dict[str, type[Row]]:
    """A subclass of `Row` for each row kind. It holds the names and the kind, so that its rows need no attributes."""
    return {kind: type("Row", (Row,), {"_names": names, "_kind": kind}) for kind in ("+I", "-U", "+U", "-D")}
