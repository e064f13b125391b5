"""Renders types and signatures as text that is equal when the API is equal.

Type aliases, `Self` and default type arguments are expanded, type parameters are numbered, and lifetimes
other than `'static` are left out.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace

from .workspace import Item, Json, Workspace, variant


def parameters(generics: Json) -> list[Json]:
    """Returns the type and const parameters that a caller can specify."""
    kinds = ((parameter, *variant(parameter["kind"])) for parameter in generics["params"])
    return [parameter for parameter, kind, inner in kinds if kind != "lifetime" and not inner.get("is_synthetic")]


def default_of(parameter: Json) -> Json | str | None:
    default: Json | str | None = variant(parameter["kind"])[1]["default"]
    return default


@dataclass(frozen=True)
class Renderer:
    """Renders the types of one crate. `name_of` names an item, and `scope` maps type parameters to text."""

    workspace: Workspace
    crate: str
    name_of: Callable[[Item], str]
    scope: dict[str, str] = field(default_factory=dict)

    def within(self, generics: Json, prefix: str) -> Renderer:
        numbered = {parameter["name"]: f"{prefix}{i}" for i, parameter in enumerate(parameters(generics))}
        return replace(self, scope=self.scope | numbered)

    def within_impl(self, impl: Json) -> Renderer:
        inside = self.within(impl["generics"], "T")
        return replace(inside, scope=inside.scope | {"Self": inside.type(impl["for"])})

    def type(self, value: Json | str | None) -> str:
        if value is None:
            return "()"
        kind, inner = variant(value)
        match kind:
            case "resolved_path":
                return self.path(inner)
            case "generic" | "primitive":
                return self.scope.get(inner, inner)
            case "tuple":
                return f"({', '.join(map(self.type, inner))})"
            case "slice":
                return f"[{self.type(inner)}]"
            case "array":
                return f"[{self.type(inner['type'])}; {self.scope.get(inner['len'], inner['len'])}]"
            case "borrowed_ref" | "raw_pointer":
                sigil = "*" if kind == "raw_pointer" else "&'static " if inner["lifetime"] == "'static" else "&"
                return f"{sigil}{'mut ' if inner['is_mutable'] else ''}{self.type(inner['type'])}"
            case "impl_trait":
                return f"impl {' + '.join(sorted(self.bounds(inner)))}"
            case "dyn_trait":
                return f"dyn {' + '.join(sorted(self.path(bound['trait']) for bound in inner['traits']))}"
            case "function_pointer":
                return self.signature(inner["sig"])
            case "qualified_path":
                arguments = ", ".join(self.arguments(inner["args"]))
                return f"{self.type(inner['self_type'])}::{inner['name']}" + (f"<{arguments}>" if arguments else "")
            case _:
                raise ValueError(f"unsupported kind of type in rustdoc's JSON: {kind}")

    def path(self, path: Json) -> str:
        item, arguments = self.workspace.resolve(self.crate, path["id"]), self.arguments(path["args"])
        if item is None:
            return "_"
        if item.data and item.kind != "trait":
            definition = replace(self, crate=item.crate, scope={})
            for i, parameter in enumerate(parameters(item.inner["generics"])):
                if i == len(arguments):
                    default = default_of(parameter)
                    arguments.append(default if isinstance(default, str) else definition.type(default))
                definition.scope[parameter["name"]] = arguments[i]
            if item.kind == "type_alias":
                return definition.type(item.inner["type"])
        return self.name_of(item) + (f"<{', '.join(arguments)}>" if arguments else "")

    def arguments(self, value: Json | None) -> list[str]:
        if value is None:
            return []
        kind, inner = variant(value)
        if kind == "parenthesized":
            return [f"({', '.join(map(self.type, inner['inputs']))}) -> {self.type(inner['output'])}"]
        arguments = [self.term(argument) for argument in inner["args"] if "lifetime" not in argument]
        for constraint in inner["constraints"]:
            kind, binding = variant(constraint["binding"])
            bound = self.term(binding) if kind == "equality" else " + ".join(sorted(self.bounds(binding)))
            arguments.append(f"{constraint['name']} = {bound}")
        return arguments

    def term(self, value: Json) -> str:
        kind, inner = variant(value)
        return self.type(inner) if kind == "type" else self.scope.get(inner["expr"], inner["expr"])

    def bounds(self, bounds: list[Json]) -> set[str]:
        rendered = set()
        for kind, inner in map(variant, bounds):
            if kind == "trait_bound":
                rendered.add("?Sized" if inner["modifier"] == "maybe" else self.path(inner["trait"]))
            elif inner == "'static":
                rendered.add(inner)
        return rendered

    def predicates(self, generics: Json) -> set[str]:
        """Returns one text for each bound, whether it is written inline or in a `where` clause."""
        bounded = [({"generic": p["name"]}, p["kind"]["type"]["bounds"]) for p in parameters(generics) if "type" in p["kind"]]
        clauses = (clause["bound_predicate"] for clause in generics["where_predicates"] if "bound_predicate" in clause)
        bounded += [(clause["type"], clause["bounds"]) for clause in clauses]
        return {f"{self.type(subject)}: {bound}" for subject, bounds in bounded for bound in self.bounds(bounds)}

    def signature(self, signature: Json) -> str:
        inputs = (("self: " if name == "self" else "") + self.type(value) for name, value in signature["inputs"])
        return f"fn({', '.join(inputs)}) -> {self.type(signature['output'])}"
