"""Finds the changes between two workspaces that can break a program written against the older one.

Items are paired by the paths under which a program imports them, so an item may move or be renamed if a
re-export remains. Hidden and deprecated items of the newer workspace count as present.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field

from .signatures import Renderer, default_of, parameters
from .workspace import Item, Json, Workspace, variant

# Of the traits that the compiler implements by itself, programs rely on these.
AUTO_TRAITS = {"Send", "Sync"}
# Stands for a type that has no public path. Programs cannot name it, so it may be renamed.
UNNAMEABLE = re.compile(r"\{\{(.*?)\}\}")


@dataclass(frozen=True, order=True)
class Break:
    """An incompatible change. `path` and `change` identify it, and `detail` explains it."""

    path: str
    change: str
    detail: str = field(default="", compare=False)


@dataclass
class Member:
    """A function, constant, field, variant or associated type."""

    signature: str
    # What a caller must satisfy, and what it can rely on.
    requires: set[str] = field(default_factory=set)
    provides: set[str] = field(default_factory=set)
    # Whether adding it breaks an implementation of its trait, or an exhaustive literal or pattern.
    is_mandatory: bool = False


def compared_part(crate: Json) -> Json:
    """Drops from a crate's rustdoc JSON what the comparison does not read, which is most of it."""
    items = ((number, data) for number, data in crate["index"].items() if not _is_implied_impl(data))
    index = {number: {key: data[key] for key in ("id", "name", "attrs", "inner")} for number, data in items}
    return {"root": crate["root"], "paths": crate["paths"], "index": index}


def _is_implied_impl(data: Json) -> bool:
    """Whether the item is a blanket impl, or the impl of an auto trait that programs do not rely on."""
    impl = data["inner"].get("impl")
    return bool(impl and (impl["blanket_impl"] or (impl["is_synthetic"] and impl["trait"]["path"] not in AUTO_TRAITS)))


def compare(old: Workspace, new: Workspace) -> list[Break]:
    return sorted({*_Comparison(old, new).breaks(), *_feature_breaks(old, new)})


def _feature_breaks(old: Workspace, new: Workspace) -> Iterator[Break]:
    for package, features in old.features.items():
        current = new.features.get(package, {})
        for name in features:
            if name not in current:
                yield Break(package, f"feature `{name}` removed")
                continue
            for lost in _implied(features, name) - _implied(current, name):
                yield Break(package, f"feature `{name}` no longer enables `{lost}`")


def _implied(features: dict[str, list[str]], name: str) -> set[str]:
    return {name}.union(*(_implied(features, other) for other in features[name] if other in features))


class _Comparison:
    def __init__(self, old: Workspace, new: Workspace) -> None:
        self.old, self.new = old, new
        # For each old item with a public path, the item that has this path now.
        self.successors: dict[Item, Item] = {}
        self.nameable: set[Item] = set()
        self.unnameable: dict[str, Item] = {}
        self.omitted = old.omitted_items()
        self.pending: deque[tuple[str, Item, Item]] = deque()

    def breaks(self) -> Iterator[Break]:
        yield from self._pair_paths()
        compared = set()
        while self.pending:
            path, before, now = self.pending.popleft()
            if (before, now) not in compared:
                compared.add((before, now))
                yield from self._compare_items(path, before, now)
        current = {text for text, _ in self._impls(self.new)}
        for text, crate in self._impls(self.old):
            if text not in current and not UNNAMEABLE.search(text):
                yield Break(crate, f"`{_short(text)}` removed")

    def _pair_paths(self) -> Iterator[Break]:
        queue = deque((name, self.old.root(name), self.new.root(name)) for name in sorted(self.old.crates))
        visited = set()
        while queue:
            path, before, now = queue.popleft()
            assert before is not None
            if now is None:
                yield Break(path, f"{before.kind} removed")
                continue
            now = self._behind_alias(before, now)
            if (before, now) in visited:
                continue
            visited.add((before, now))
            if not before.data and not now.data:
                continue
            self.successors.setdefault(before, now)
            self.nameable.add(now)
            if before.kind != now.kind and before.kind != "type_alias":
                yield Break(path, f"{before.kind} became {now.kind}")
            elif before.kind == "module" and before.data and now.data:
                exports = self.new.exports(now)
                queue.extend((f"{path}::{key[0]}", item, exports.get(key)) for key, item in self.old.exports(before).items())
            elif before.data and now.data:
                self.pending.append((path, before, now))

    def _behind_alias(self, before: Item, now: Item) -> Item:
        """A type alias can stand in for a renamed type, except for the constructor of a tuple or unit struct."""
        if now.kind != "type_alias" or not now.data or not before.data or "resolved_path" not in now.inner["type"]:
            return now
        if before.kind == "enum" or (before.kind == "struct" and "plain" in before.inner["kind"]):
            return self.new.resolve(now.crate, now.inner["type"]["resolved_path"]["id"]) or now
        return now

    def _renderer(self, workspace: Workspace, crate: str) -> Renderer:
        def name_of(item: Item) -> str:
            if not item.data:
                return str(item)
            if workspace is self.old and item in self.successors:
                return str(self.successors[item])
            if workspace is self.new and item in self.nameable:
                return str(item)
            key = f"{'old' if workspace is self.old else 'new'}::{item}"
            self.unnameable[key] = item
            return f"{{{{{key}}}}}"

        return Renderer(workspace, crate, name_of)

    def _compare_items(self, path: str, before: Item, now: Item) -> Iterator[Break]:
        if before.kind in ("struct", "enum", "union", "trait", "type_alias"):
            had, has = parameters(before.inner["generics"]), parameters(now.inner["generics"])
            required = [sum(default_of(parameter) is None for parameter in listed) for listed in (had, has)]
            if len(has) < len(had) or required[1] > required[0]:
                yield Break(path, "type parameters changed")
                return
        if before.kind == "type_alias":
            count = len(parameters(before.inner["generics"]))
            old, new = ({"": [Member(self._expanded(w, item, count))]} for w, item in ((self.old, before), (self.new, now)))
        else:
            old = _members(self._renderer(self.old, before.crate), before)
            new = _members(self._renderer(self.new, now.crate), now)
        for name, overloads in old.items():
            where = f"{path}::{name}" if name else path
            if name in new:
                for member in overloads:
                    yield from self._compare_member(where, member, new[name])
            elif name.rpartition("::")[0] in (*new, ""):
                yield Break(where, "removed")
        for name, (member, *_) in new.items():
            owner = old.get(name.rpartition("::")[0])
            if member.is_mandatory and owner and "exhaustive" in owner[0].provides and not (name in old and old[name][0].is_mandatory):
                change = {"trait": "required trait item", "enum": "field" if "::" in name else "variant"}.get(now.kind, "field")
                yield Break(f"{path}::{name}", f"{change} added")

    def _expanded(self, workspace: Workspace, item: Item, count: int) -> str:
        arguments = {"args": [{"type": {"generic": f"T{i}"}} for i in range(count)], "constraints": []}
        return self._renderer(workspace, item.crate).path({"id": item.data["id"], "args": {"angle_bracketed": arguments}})

    def _compare_member(self, path: str, before: Member, candidates: list[Member]) -> Iterator[Break]:
        now = next((now for now in candidates if _erased(now.signature) == _erased(before.signature)), None)
        if now is None and any(before.signature in self._instantiations(member.signature) for member in candidates):
            return
        if now is None:
            yield Break(path, "signature changed", f"was {_short(before.signature)}\nnow {_short(candidates[0].signature)}")
            return
        for keys in zip(UNNAMEABLE.findall(before.signature), UNNAMEABLE.findall(now.signature), strict=True):
            # A program can call the methods of a type that it cannot name.
            had, has = (self.unnameable[key] for key in keys)
            if had.kind != "trait" and had not in self.omitted and not self.old.omits(had.data):
                self.pending.append((str(had), had, has))
        for bound in {*map(_erased, now.requires)} - {*map(_erased, before.requires)}:
            yield Break(path, f"now requires `{_short(bound)}`")
        for guarantee in {*map(_erased, before.provides)} - {*map(_erased, now.provides)}:
            yield Break(path, f"no longer `{_short(guarantee)}`")

    def _instantiations(self, signature: str) -> Iterator[str]:
        """Yields a signature with each implementing type in place of its `impl Trait` argument."""
        argument = re.search(r"impl (?:\?Sized \+ )?([\w:{}]+)", signature.partition(" -> ")[0])
        if argument is None:
            return
        prefix = f"impl {argument[1]} for "
        for text, _ in self._impls(self.new):
            if text.startswith(prefix):
                yield signature.replace(argument[0], text.removeprefix(prefix), 1)

    def _impls(self, workspace: Workspace) -> Iterator[tuple[str, str]]:
        """Yields each trait impl and each of its associated types, with the crate that has it."""
        for name, crate in workspace.crates.items():
            for data in crate["index"].values():
                impl = data["inner"].get("impl")
                if not impl or not impl["trait"] or impl["is_negative"] or _is_implied_impl(data) or workspace.omits(data):
                    continue
                renderer = self._renderer(workspace, name).within_impl(impl)
                text = f"impl {renderer.path(impl['trait'])} for {renderer.scope['Self']}"
                yield text, name
                for child in workspace.children(name, impl["items"]):
                    if alias := child["inner"].get("assoc_type"):
                        value = renderer.within(alias["generics"], "U").type(alias["type"])
                        yield f"{text} {{ type {child['name']} = {value} }}", name


def _members(renderer: Renderer, item: Item) -> dict[str, list[Member]]:
    """Describes an item under the name "", and its members under theirs. Several impls may share a name."""
    if item.kind not in ("struct", "enum", "union", "trait"):
        return {"": [_member(renderer, item.data)]}
    inner = item.inner
    inside = renderer.within(inner["generics"], "T")
    own = Member(item.kind)
    members = {"": [own]}

    def children(numbers: list[int | None]) -> list[Json]:
        return renderer.workspace.children(item.crate, numbers)

    def omitted(numbers: list[int | None]) -> list[Json]:
        return renderer.workspace.omitted_children(item.crate, numbers)

    def add_fields(prefix: str, owner: Member, data: Json, shape: Json | str) -> None:
        kind, content = variant(shape)
        numbers = content["fields"] if isinstance(content, dict) else content or []
        has_private = None in numbers or (isinstance(content, dict) and content["has_stripped_fields"])
        if not has_private and not omitted(numbers) and "non_exhaustive" not in data["attrs"]:
            owner.provides |= {"exhaustive", "braced" if isinstance(content, dict) else kind}
        for child in children(numbers):
            members[prefix + child["name"]] = [Member(inside.type(child["inner"]["struct_field"]), is_mandatory=True)]

    if item.kind == "trait":
        # Implementations rely on the absence of a supertrait, and callers on its presence.
        own.requires = {f"Self: {bound}" for bound in inside.bounds(inner["bounds"])}
        own.provides = own.requires | ({"dyn compatible"} if inner["is_dyn_compatible"] else set())
        # A required item that is hidden seals the trait.
        if not any(_member(inside, child).is_mandatory for child in omitted(inner["items"])):
            own.provides.add("exhaustive")
        return members | {child["name"]: [_member(inside, child)] for child in children(inner["items"])}
    _add_predicates(own, inside.predicates(inner["generics"]))
    if item.kind == "enum":
        own.provides |= set() if "non_exhaustive" in item.data["attrs"] or omitted(inner["variants"]) else {"exhaustive"}
        for child in children(inner["variants"]):
            members[child["name"]] = [Member("variant", is_mandatory=True)]
            add_fields(f"{child['name']}::", members[child["name"]][0], child, child["inner"]["variant"]["kind"])
    else:
        add_fields("", own, item.data, inner.get("kind", {"plain": inner}))
    for impl in (data["inner"]["impl"] for data in children(inner["impls"])):
        if impl["trait"] is None:
            in_impl = renderer.within_impl(impl)
            for child in children(impl["items"]):
                member = _member(in_impl, child)
                _add_predicates(member, in_impl.predicates(impl["generics"]))
                # A method may have the name of a field.
                members.setdefault(child["name"] + "()" * ("function" in child["inner"]), []).append(member)
    return members


def _member(renderer: Renderer, data: Json) -> Member:
    kind, inner = variant(data["inner"])
    match kind:
        case "function":
            inside, header = renderer.within(inner["generics"], "U"), inner["header"]
            count = len(parameters(inner["generics"]))
            signature = "async " * header["is_async"] + inside.signature(inner["sig"]) + f" with {count} type parameters" * (count > 0)
            member = Member(signature, is_mandatory=not inner["has_body"])
            member.requires |= {"unsafe"} if header["is_unsafe"] else set()
            member.provides |= {"const"} if header["is_const"] else set()
            _add_predicates(member, inside.predicates(inner["generics"]))
            return member
        case "constant" | "static" | "assoc_const":
            return Member(renderer.type(inner["type"]), is_mandatory=kind == "assoc_const" and inner["value"] is None)
        case "assoc_type":
            bounds = renderer.within(inner["generics"], "U").bounds(inner["bounds"])
            return Member("type", bounds, bounds, is_mandatory=inner["type"] is None)
        case _:
            return Member(kind)


def _add_predicates(member: Member, predicates: set[str]) -> None:
    relaxed = {predicate for predicate in predicates if predicate.endswith("?Sized")}
    member.requires |= predicates - relaxed
    member.provides |= relaxed


def _erased(text: str) -> str:
    return UNNAMEABLE.sub("_", text)


def _short(text: str) -> str:
    """Drops module paths, which change when an item moves."""
    return re.sub(r"\b(?:[a-z_][a-z0-9_]*::)+", "", UNNAMEABLE.sub(r"\1", text))
