"""The items of a workspace's library crates, with re-exports resolved across crates."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

Json = dict[str, Any]

# Rust's namespaces, by the kinds in rustdoc's table of paths. Every other kind is a type or a module.
NAMESPACES = {
    "function": "value",
    "constant": "value",
    "static": "value",
    "macro": "macro",
    "proc_derive": "macro",
    "proc_attribute": "macro",
}


@dataclass(frozen=True)
class Item:
    """An item, identified by where it is defined. `data` is empty for an item of a third-party crate."""

    path: tuple[str, ...]
    kind: str
    crate: str = field(compare=False)
    data: Json = field(compare=False, repr=False)

    @property
    def inner(self) -> Json:
        inner: Json = variant(self.data["inner"])[1]
        return inner

    @property
    def namespace(self) -> str:
        return NAMESPACES.get(self.kind, "type")

    def __str__(self) -> str:
        return "::".join(self.path)


def variant(value: Json | str) -> tuple[str, Any]:
    """Splits a serialized Rust enum into the name and the content of its variant."""
    return (value, None) if isinstance(value, str) else next(iter(value.items()))


class Workspace:
    """The rustdoc JSON of each crate by crate name, and the Cargo features of each package."""

    def __init__(self, crates: dict[str, Json], features: dict[str, dict[str, list[str]]]) -> None:
        self.crates = crates
        self.features = features
        self._definitions = {
            (tuple(summary["path"]), summary["kind"]): (name, crate["index"][number])
            for name, crate in crates.items()
            for number, summary in crate["paths"].items()
            if summary["crate_id"] == 0 and number in crate["index"]
        }
        self._exports: dict[Item, dict[tuple[str, str], Item]] = {}

    def root(self, crate: str) -> Item | None:
        return self.resolve(crate, self.crates[crate]["root"]) if crate in self.crates else None

    def resolve(self, crate: str, number: int | None) -> Item | None:
        """Returns the definition of the item that `crate` refers to by `number`."""
        summary = self.crates[crate]["paths"].get(str(number))
        if summary is None:
            return None
        key = (tuple(summary["path"]), summary["kind"])
        return Item(*key, *self._definitions.get(key, (key[0][0], {})))

    def children(self, crate: str, numbers: list[int | None]) -> list[Json]:
        """Returns the public ones among the fields, variants, impls or associated items `numbers`."""
        index = self.crates[crate]["index"]
        return [index[str(number)] for number in numbers if str(number) in index]

    def exports(self, module: Item) -> dict[tuple[str, str], Item]:
        """Returns what can be imported from a module or an enum, by name and namespace."""
        if module in self._exports:
            return self._exports[module]
        # Registered before it is filled, because glob imports may form a cycle.
        exports = self._exports[module] = {}
        globs = []
        for child in self.children(module.crate, module.inner["variants" if module.kind == "enum" else "items"]):
            kind, inner = variant(child["inner"])
            item = self.resolve(module.crate, inner["id"] if kind == "use" else child["id"])
            if item is None or (kind == "module" and inner["is_stripped"]):
                continue
            if kind != "use":
                exports[child["name"], item.namespace] = item
            elif inner["is_glob"]:
                globs.append(item)
            else:
                exports[inner["name"], item.namespace] = item
        for glob in globs:
            imported = self.exports(glob) if glob.data else {(f"{{{glob}::*}}", "type"): glob}
            exports.update({name: item for name, item in imported.items() if name not in exports})
        return exports
