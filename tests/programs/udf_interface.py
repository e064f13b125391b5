"""A probe for each name of PyFlink's UDF interface. The same probes run in PyFlink and in Streamkeeper's Python worker.

As a program, it prints the public names of the installed PyFlink and the results of the probes, as JSON.
"""

import copy
import json
import pickle

from pyflink.common import Row, RowKind
from pyflink.table import DataTypes
from pyflink.table.data_view import DataView, ListView, MapView


def person():
    return Row(name="Ada", count=2, index=3, pets=[Row(kind="cat")])


def after(value, change):
    change(value)
    return value


def listed():
    return after(ListView(), lambda view: view.add_all([1, 2]))


def mapped():
    return after(MapView(), lambda view: view.put_all({"a": 1, "b": 2}))


# These need no JVM, so PyFlink's results are the expected ones.
PROBES = {
    "Row": lambda: (person().name, person().count, person().index, Row(1, 2), copy.deepcopy(person())),
    "Row.as_dict": lambda: (person().as_dict(), person().as_dict(recursive=True)),
    "Row.get_fields_by_names": lambda: (person().get_fields_by_names(["index", "name"]), Row(1).get_fields_by_names(["a"])),
    "Row.get_row_kind": lambda: person().get_row_kind(),
    "Row.of_kind": lambda: Row.of_kind(RowKind.DELETE, a=1).get_row_kind(),
    "Row.set_field_names": lambda: after(Row(1, 2), lambda row: row.set_field_names(["a", "b"])).b,
    "Row.set_row_kind": lambda: after(Row(1), lambda row: row.set_row_kind(RowKind.UPDATE_AFTER)).get_row_kind(),
    "Row.__call__": lambda: Row("a", "b")(1, 2),
    "Row.__contains__": lambda: ("name" in person(), "Ada" in person(), 1 in Row(1)),
    "Row.__eq__": lambda: (Row(a=1, b=2) == Row(b=2, a=1), Row(a=1) != Row(1), Row(1) == Row(1), Row(1) == Row.of_kind(RowKind.DELETE, 1)),
    "Row.__getattr__": lambda: (person().pets[0].kind, hasattr(person(), "age")),
    "Row.__getitem__": lambda: (person()[0], person()[-2], person()["count"], person()[1:3]),
    "Row.__hash__": lambda: len({Row(1, 2), Row(1, 2), Row(2, 1)}),
    "Row.__iter__": lambda: list(after(Row(1, 2), lambda row: row.__setitem__(0, 5))),
    "Row.__len__": lambda: len(person()),
    "Row.__reduce__": lambda: pickle.loads(pickle.dumps(person())),
    "Row.__repr__": lambda: (str(person()), str(Row(1, "a"))),
    "Row.__setitem__": lambda: after(person(), lambda row: row.__setitem__("count", 7)),
    "RowKind": lambda: [(kind.name, kind.value) for kind in RowKind],
    "RowKind.__str__": lambda: [str(kind) for kind in RowKind],
    "DataView": lambda: isinstance(listed(), DataView),
    "DataView.clear": lambda: list(after(listed(), lambda view: view.clear())),
    "ListView": lambda: list(ListView[int]()),
    "ListView.add": lambda: list(after(listed(), lambda view: view.add(3))),
    "ListView.add_all": lambda: list(listed()),
    "ListView.clear": lambda: list(after(listed(), lambda view: view.clear())),
    "ListView.get": lambda: list(listed().get()),
    "ListView.__eq__": lambda: (listed() == listed(), listed() == ListView()),
    "ListView.__iter__": lambda: next(iter(listed())),
    "MapView": lambda: list(MapView[str, int]()),
    "MapView.clear": lambda: list(after(mapped(), lambda view: view.clear())),
    "MapView.contains": lambda: (mapped().contains("a"), mapped().contains("z")),
    "MapView.get": lambda: mapped().get("b"),
    "MapView.is_empty": lambda: (mapped().is_empty(), MapView().is_empty()),
    "MapView.items": lambda: list(mapped().items()),
    "MapView.keys": lambda: list(mapped().keys()),
    "MapView.put": lambda: after(mapped(), lambda view: view.put("a", 5))["a"],
    "MapView.put_all": lambda: list(mapped()),
    "MapView.remove": lambda: list(after(mapped(), lambda view: view.remove("a"))),
    "MapView.values": lambda: list(mapped().values()),
    "MapView.__contains__": lambda: ("a" in mapped(), 1 in mapped()),
    "MapView.__delitem__": lambda: list(after(mapped(), lambda view: view.__delitem__("a"))),
    "MapView.__eq__": lambda: (mapped() == mapped(), mapped() == MapView()),
    "MapView.__getitem__": lambda: mapped()["a"],
    "MapView.__iter__": lambda: next(iter(mapped())),
    "MapView.__setitem__": lambda: list(after(mapped(), lambda view: view.__setitem__("c", 3))),
}


def probe(name: str) -> str:
    return repr(PROBES[name]())


def interface():
    """The parameters of each public function and method, by name. A class has none."""
    import inspect

    from pyflink.metrics import metricbase
    from pyflink.table import data_view, udf

    def parameters(function):
        return [name for name, each in inspect.signature(function).parameters.items() if name != "self" and each.kind == each.POSITIONAL_OR_KEYWORD]

    items = [getattr(module, name) for module in (udf, data_view) for name in module.__all__]
    items += [udf.UserDefinedFunction, udf.ImperativeAggregateFunction, Row, RowKind, DataTypes]
    items += [metricbase.MetricGroup, metricbase.Counter, metricbase.Meter, metricbase.Distribution]
    found = {}
    for item in items:
        found[item.__name__] = parameters(item) if inspect.isfunction(item) else []
        for name, member in vars(item).items() if inspect.isclass(item) else ():
            function = getattr(member, "__func__", member)
            is_public = not name.startswith("_") or (name.endswith("__") and name not in ("__init__", "__new__"))
            if is_public and inspect.isfunction(function) and function.__module__.startswith("pyflink"):
                found[f"{item.__name__}.{name}"] = parameters(function)
    return found


if __name__ == "__main__":
    print(json.dumps({"interface": interface(), "results": {name: probe(name) for name in PROBES}}))
