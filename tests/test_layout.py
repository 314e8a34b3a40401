"""The layering of the package, and of its tests."""

import ast
import pkgutil
import re
import subprocess
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

import lightning_slowmo


def nodes_that_run(tree):
    """Yield the nodes of a syntax tree, except lazy imports and those under ``if TYPE_CHECKING``."""
    yield tree
    for node in ast.iter_child_nodes(tree):
        is_for_types = isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"
        if not (is_for_types or getattr(node, "is_lazy", False)):
            yield from nodes_that_run(node)


@cache
def syntax_tree(file):
    return ast.parse(file.read_text(encoding="utf-8"))


def import_graph(packages=("lightning_slowmo",), walk=ast.walk):
    """Return the project's modules that each of its modules imports, by default also lazily and for type checking."""
    root = Path(lightning_slowmo.__file__).parents[1]
    files = {
        ".".join(f.relative_to(root).with_suffix("").parts).removesuffix(".__init__"): f
        for package in packages
        for f in (root / package).rglob("*.py")
    }
    graph = {}
    for module, file in files.items():
        imported = set()
        for node in walk(syntax_tree(file)):
            if isinstance(node, ast.ImportFrom):
                imported |= {
                    f"{node.module}.{n.name}" if f"{node.module}.{n.name}" in files else node.module for n in node.names
                }
            elif isinstance(node, ast.Import):
                imported |= {name.name for name in node.names}
        graph[module] = imported & files.keys()
    return graph


def test_imports_that_run_have_no_cycles():
    graph = import_graph(["lightning_slowmo", "recipes"], nodes_that_run)
    del graph["lightning_slowmo"]  # it imports the registry only after Lightning has been imported
    TopologicalSorter(graph).prepare()


def test_strategies_change_an_engine_only_through_its_methods():
    part = re.compile(r"\b(engines?|membership|replica\.overwrites|runtimes?|averaged_model|guard)(\[.*\])?\.")
    mutators, changed = {"add", "update", "discard", "clear", "append", "pop"}, []
    for file in Path(lightning_slowmo.__file__).with_name("strategies").rglob("*.py"):
        for node in ast.walk(syntax_tree(file)):
            if isinstance(node, ast.Attribute | ast.Subscript):
                changes = not isinstance(node.ctx, ast.Load) or getattr(node, "attr", None) in mutators
                if changes and part.search(ast.unparse(node).replace("._engine", ".engine")):
                    changed.append(f"{file.name}: {ast.unparse(node)}")
    assert not changed


ROOMS = {
    "lightning_slowmo": "attributes checks colours profiling topology costs communication compression kernels runtime "
    "quantized algorithms presets engine checkpoints elastic strategies pl commands compare plan recipes",
    "recipes": "configuration storage tracking training launching images text translation report reproduce "
    "tune evaluation evaluate train",
}
"""Every folder and file at the top of each package, in the order in which they may import each other."""


@pytest.mark.parametrize("package", ROOMS)
def test_each_file_imports_only_from_its_own_room_and_earlier_ones(package):
    rooms, graph = ROOMS[package].split(), import_graph([package])
    room = {module: module.split(".")[1] for module in graph if module != package}
    assert set(room.values()) == set(rooms)
    assert not [(a, b) for a in room for b in graph[a] - {package} if rooms.index(room[a]) < rooms.index(room[b])]


def test_no_path_has_a_leading_underscore():
    assert not [module for module in import_graph(ROOMS) if re.search(r"\._(?!_)", module)]


def test_the_presets_import_no_lightning():
    """They are imported while Lightning is, to register their names."""
    rooms = ROOMS["lightning_slowmo"].split()
    top = Path(lightning_slowmo.__file__).parent
    files = [file for room in rooms[: rooms.index("presets") + 1] for file in top.glob(f"{room}*/**/*.py")]
    files += [*top.glob("presets.py"), *top.glob("topology.py"), *top.glob("checks.py")]
    assert not [file for file in files if re.search(r"^(from|import) lightning\b", file.read_text("utf-8"), re.M)]


def test_the_packages_docstring_shows_each_public_name():
    shown = set(re.findall(r"``(\w+)``", lightning_slowmo.__doc__))
    assert shown - {"pytorch_lightning"} == set(dir(lightning_slowmo))


PARTS = {"strategies": "lightning adapters fit hooks", "engine": "tensors migrations monitors membership"}
"""The folders of two rooms, in the order in which they may import each other."""


@pytest.mark.parametrize("room", PARTS)
def test_each_folder_of_a_room_imports_only_from_earlier_ones(room):
    folders, graph = PARTS[room].split(), import_graph(walk=nodes_that_run)
    parts = {module: module.split(".")[2] for module in graph if module.startswith(f"lightning_slowmo.{room}.")}
    ranks = {module: folders.index(part) for module, part in parts.items() if part in folders}
    assert not [(a, b) for a in ranks for b in graph[a] & ranks.keys() if ranks[a] < ranks[b]]


def test_each_file_or_package_in_algorithms_defines_an_algorithm():
    defining = {type(preset).__module__.split(".")[2] for preset in lightning_slowmo.presets.SIMULATED.values()}
    assert {module.name for module in pkgutil.iter_modules(lightning_slowmo.algorithms.__path__)} == defining


def test_the_benchmarks_do_not_import_the_tests():
    graph = import_graph(["benchmarks", "tests"])
    imported = set().union(*(names for module, names in graph.items() if module.startswith("benchmarks")))
    assert {name.partition(".")[0] for name in imported} == {"benchmarks"}


def test_each_test_file_is_named_after_a_module_of_the_folder_that_it_mirrors():
    """The name may go on with a topic. ``test_all_`` starts the name of a file that covers its whole folder."""
    root, unmatched = Path(__file__).parents[1], []
    sources = [*(root / "lightning_slowmo").glob("*/__init__.py"), root / "recipes/__init__.py"]
    for package in {source.parent for source in sources}:
        for file in (root / "tests" / package.name).rglob("test_*.py"):
            mirrored = package / file.parent.relative_to(root / "tests" / package.name)
            names = ["all", *(module.stem.strip("_") for module in mirrored.glob("*.py"))]
            if mirrored.is_dir() and not any(f"{file.stem}_".startswith(f"test_{name}_") for name in names):
                unmatched.append(file.relative_to(root).as_posix())
    assert not unmatched


def test_no_test_file_imports_another():
    imports = re.compile(r"^ *(from|import) tests\b.*\btest_", re.M)
    assert not [
        file for file in Path(__file__).parent.rglob("*.py") if imports.search(file.read_text(encoding="utf-8"))
    ]


def test_the_base_strategy_declares_every_attribute_that_it_sets():
    folder = Path(lightning_slowmo.__file__).with_name("strategies")
    files = [folder / "base.py", *(folder / "hooks").glob("*.py")]
    classes = [node for file in files for node in syntax_tree(file).body if isinstance(node, ast.ClassDef)]
    members = [member for each in classes for member in each.body]
    names = {node.id for each in members if not isinstance(each, ast.FunctionDef) for node in stored(each)}
    attributes = {ast.unparse(node) for each in members for node in stored(each) if isinstance(node, ast.Attribute)}
    assert {name for name in attributes if re.fullmatch(r"self\.\w+", name)} <= {f"self.{name}" for name in names}


def stored(tree):
    """Return the targets of all assignments in a syntax tree."""
    return [node for node in ast.walk(tree) if isinstance(getattr(node, "ctx", None), ast.Store)]


def test_git_ignores_no_source_file():
    """The wheel and ruff leave out what ``.gitignore`` matches, such as a package that is named like a run's folder."""
    root = Path(__file__).parents[1]
    if not (root / ".git").exists():
        pytest.skip("needs a clone")
    assert not subprocess.check_output(["git", "ls-files", "--cached", "--ignored", "--exclude-standard"], cwd=root)
