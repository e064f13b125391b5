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


def has_doc_flag(data: Json, flag: str) -> bool:
    """Whether an item has `#[doc(FLAG)]`. rustdoc lists each flag as an attribute of its own."""
    return {"other": f"#[doc({flag})]"} in data.get("attrs", [])


class Workspace:
    """The rustdoc JSON of each crate by crate name, and the Cargo features of each package.

    Without `includes_hidden`, it has only the paths and members that rustdoc shows.
    """

    def __init__(self, crates: dict[str, Json], features: dict[str, dict[str, list[str]]], *, includes_hidden: bool = True) -> None:
        self.crates = crates
        self.features = features
        self.includes_hidden = includes_hidden
        self._definitions = {
            (tuple(summary["path"]), summary["kind"]): (name, crate["index"][number])
            for name, crate in crates.items()
            for number, summary in crate["paths"].items()
            if summary["crate_id"] == 0 and number in crate["index"]
        }
        self._exports: dict[Item, dict[tuple[str, str], Item]] = {}

    def omits(self, data: Json) -> bool:
        """Whether an item is left out because it is marked as hidden."""
        return not self.includes_hidden and has_doc_flag(data, "hidden")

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
        return [index[str(number)] for number in numbers if str(number) in index and not self.omits(index[str(number)])]

    def omitted_children(self, crate: str, numbers: list[int | None]) -> list[Json]:
        """Returns the public items among `numbers` that `children` leaves out."""
        index = self.crates[crate]["index"]
        return [index[str(number)] for number in numbers if str(number) in index and self.omits(index[str(number)])]

    def omitted_items(self) -> set[Item]:
        """Returns the items that are left out because all their public paths are hidden."""
        if self.includes_hidden:
            return set()
        return Workspace(self.crates, self.features).importable_items() - self.importable_items()

    def importable_items(self) -> set[Item]:
        """Returns the items that a path names, directly or through a type alias."""
        found: set[Item] = set()
        pending = [self.root(crate) for crate in self.crates]
        while pending:
            item = pending.pop()
            if item is None or not item.data or item in found:
                continue
            found.add(item)
            if item.kind == "module":
                pending.extend(self.exports(item).values())
            elif item.kind == "type_alias" and "resolved_path" in item.inner["type"]:
                pending.append(self.resolve(item.crate, item.inner["type"]["resolved_path"]["id"]))
        return found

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
            elif not self.omits(item.data) or has_doc_flag(child, "inline"):
                # Only the item's own mark counts: rustdoc shows a re-export out of a hidden module.
                exports[inner["name"], item.namespace] = item
        for glob in globs:
            imported = self.exports(glob) if glob.data else {(f"{{{glob}::*}}", "type"): glob}
            exports.update({name: item for name, item in imported.items() if name not in exports})
        return exports
