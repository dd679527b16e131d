"""Each room of the package imports only the rooms below it, and no files import each other in a circle."""

import ast
import graphlib
import importlib.util
from pathlib import Path

import fencegate

PACKAGE = Path(fencegate.__file__).parent
# Three files are below all rooms. The other files beside the rooms are the integrations, above them.
BASE = {"_threads", "_drivers", "_errors"}
MAY_IMPORT = {
    "_threads": set(),
    "_drivers": set(),
    "_errors": set(),
    "_rows": BASE,
    "_lease": BASE | {"_rows"},
    "_connection": BASE,
    "_service": BASE | {"_rows", "_lease", "_connection"},
    "_guard": BASE | {"_lease"},
    "_client": BASE | {"_rows", "_lease", "_connection", "_service", "_guard"},
}
FILES = {".".join(path.relative_to(PACKAGE).with_suffix("").parts): path for path in PACKAGE.rglob("*.py")}


def imports(name):
    """The files of the package that a file imports, also inside its functions and only for their types."""
    tree = ast.parse(FILES[name].read_text(encoding="utf-8"))
    found = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom):
            relative = "." * node.level + (node.module or "")
            module = importlib.util.resolve_name(relative, f"fencegate.{name}".rpartition(".")[0])
            found |= {module, *(f"{module}.{alias.name}" for alias in node.names)}
        elif isinstance(node, ast.Import):
            found |= {alias.name for alias in node.names}
    own = {module.removeprefix("fencegate.") for module in found if module.startswith("fencegate.")}
    return own & FILES.keys() | ({"__init__"} if "fencegate" in found and "." in name else set())


def test_each_room_imports_only_those_below_it():
    folders = {name.partition(".")[0] for name in FILES if "." in name}
    assert folders - {"django_testing"} == MAY_IMPORT.keys() - BASE  # That one is an integration.
    wrong = [
        f"{name} imports {other}"
        for name in FILES
        if (room := name.partition(".")[0]) in MAY_IMPORT
        for other in imports(name)
        if not {other, other.partition(".")[0]} & {room, *MAY_IMPORT[room]}
    ]
    assert wrong == []


def test_no_files_import_each_other_in_a_circle():
    graph = {name: imports(name) for name in FILES}
    order = list(graphlib.TopologicalSorter(graph).static_order())
    assert order.index("_errors") < order.index("_guard.guard") < order.index("_client.client")
