"""Tests of the comparison, on small hand-built rustdoc documents: `pytest dist/api`."""

from __future__ import annotations

from .compare import compare, compared_part
from .workspace import Json, Workspace

NO_GENERICS: Json = {"params": [], "where_predicates": []}
U32: Json = {"primitive": "u32"}
EXPLICIT: Json = {"blanket_impl": None, "is_negative": False, "is_synthetic": False}


class Crate:
    """Builds the rustdoc JSON of a crate. Each method returns the number of the item that it adds."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.json: Json = {"root": 0, "index": {}, "paths": {}}
        self.root_items: list[int] = []
        self.add("", "module", {"items": self.root_items, "is_stripped": False})

    def add(self, name: str, kind: str, inner: Json, *, in_root: bool = False) -> int:
        number = len(self.json["paths"])
        self.json["index"][str(number)] = {"id": number, "name": name, "attrs": [], "inner": {kind: inner}}
        self.json["paths"][str(number)] = {"crate_id": 0, "kind": kind, "path": [self.name, name][: 1 + bool(name)]}
        self.root_items += [number] * in_root
        return number

    def external(self, kind: str, *path: str) -> int:
        number = len(self.json["paths"])
        self.json["paths"][str(number)] = {"crate_id": 1, "kind": kind, "path": list(path)}
        return number

    def reexport(self, name: str, target: int) -> int:
        return self.add("*", "use", {"name": name, "id": target, "is_glob": name == "*"}, in_root=True)

    def function(self, name: str, output: Json, *, in_root: bool = True, has_body: bool = True) -> int:
        header = {"is_async": False, "is_const": False, "is_unsafe": False}
        inner = {"sig": {"inputs": [], "output": output}, "generics": NO_GENERICS, "header": header, "has_body": has_body}
        return self.add(name, "function", inner, in_root=in_root)

    def struct(self, name: str, fields: str = "", methods: str = "", *, in_root: bool = True, has_private: bool = False) -> int:
        plain = {"fields": [self.add(field, "struct_field", U32) for field in fields.split()], "has_stripped_fields": has_private}
        items = [self.function(method, U32, in_root=False) for method in methods.split()]
        impl = self.add("impl", "impl", {"trait": None, "generics": NO_GENERICS, "for": U32, "items": items, **EXPLICIT})
        return self.add(name, "struct", {"kind": {"plain": plain}, "generics": NO_GENERICS, "impls": [impl]}, in_root=in_root)

    def trait(self, name: str, **has_body: bool) -> int:
        items = [self.function(method, U32, in_root=False, has_body=body) for method, body in has_body.items()]
        return self.add(name, "trait", {"items": items, "generics": NO_GENERICS, "bounds": [], "is_dyn_compatible": True}, in_root=True)

    def implement(self, trait: str, target: int) -> int:
        path = {"path": trait, "id": self.external("trait", "core", trait), "args": None}
        return self.add("impl", "impl", {"trait": path, "generics": NO_GENERICS, "for": named(target), "items": [], **EXPLICIT})


def named(number: int) -> Json:
    return {"resolved_path": {"id": number, "args": None}}


def changes(old: Crate, *new: Crate) -> list[str]:
    before, now = (Workspace({crate.name: compared_part(crate.json) for crate in crates}, {}) for crates in ([old], new))
    return [f"{found.path}: {found.change}" for found in compare(before, now)]


def test_a_type_is_followed_through_a_rename_into_another_crate() -> None:
    old, new, types = Crate("a"), Crate("a"), Crate("types")
    old.function("make", named(old.struct("Place", methods="line column")))
    types.struct("Location", methods="line")
    location = new.external("struct", "types", "Location")
    new.function("make", named(location))
    assert "a::Place: struct removed" in changes(old, new, types)
    new.reexport("Place", location)
    assert changes(old, new, types) == ["a::Place::column(): removed"]


def test_a_glob_is_followed_and_an_explicit_item_shadows_it() -> None:
    old, new, types = Crate("a"), Crate("a"), Crate("types")
    for crate in (old, types):
        crate.function("moved", U32)
        crate.function("shadowed", U32)
    new.reexport("*", new.external("module", "types"))
    new.function("shadowed", {"primitive": "u64"})
    assert changes(old, new, types) == ["a::shadowed: signature changed"]


def test_an_alias_is_the_type_that_it_names() -> None:
    old, new = Crate("a"), Crate("a")
    old.function("count", U32)
    new.function("count", named(new.add("Count", "type_alias", {"type": U32, "generics": NO_GENERICS}, in_root=True)))
    assert changes(old, new) == []


def test_a_type_without_a_public_path_may_be_renamed_but_keeps_its_methods() -> None:
    old, new = Crate("a"), Crate("a")
    old.function("builder", named(old.struct("Old", methods="size build", in_root=False)))
    new.function("builder", named(new.struct("New", methods="build", in_root=False)))
    assert changes(old, new) == ["a::Old::size(): removed"]


def test_a_new_field_breaks_only_a_struct_that_programs_can_construct() -> None:
    old, new = Crate("a"), Crate("a")
    for crate, fields in ((old, "x"), (new, "x y")):
        crate.struct("Open", fields)
        crate.struct("Closed", fields, has_private=True)
    assert changes(old, new) == ["a::Open::y: field added"]


def test_a_trait_may_gain_only_methods_with_a_default() -> None:
    old, new = Crate("a"), Crate("a")
    old.trait("Sink", write=False, flush=True)
    new.trait("Sink", write=False, flush=False, close=False, describe=True)
    assert changes(old, new) == ["a::Sink::close: required trait item added", "a::Sink::flush: required trait item added"]


def test_a_removed_impl_is_found() -> None:
    old, new = Crate("a"), Crate("a")
    old.implement("Clone", old.struct("Row"))
    new.implement("Debug", new.struct("Row"))
    assert changes(old, new) == ["a: `impl Clone for Row` removed"]


def test_features_keep_their_names_and_what_they_enable() -> None:
    old = Workspace({}, {"a": {"default": ["sql", "cli"], "sql": ["dep:parser"], "cli": [], "tls": []}})
    new = Workspace({}, {"a": {"default": ["full"], "full": ["sql"], "sql": [], "cli": []}})
    assert [found.change for found in compare(old, new)] == ["feature `default` no longer enables `cli`", "feature `tls` removed"]


def test_an_argument_may_become_a_trait_that_its_type_implements() -> None:
    old, new = Crate("a"), Crate("a")
    row = new.struct("Row")
    bound = {"trait_bound": {"modifier": "none", "trait": {"id": new.external("trait", "core", "Debug"), "args": None}}}
    for crate, argument in ((old, named(old.struct("Row"))), (new, {"impl_trait": [bound]})):
        function = crate.function("size", U32)
        crate.json["index"][str(function)]["inner"]["function"]["sig"]["inputs"] = [["row", argument]]
    assert changes(old, new) == ["a::size: signature changed"]
    new.implement("Debug", row)
    assert changes(old, new) == []
