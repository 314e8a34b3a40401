"""The sync protocol with custom algorithms and uneven workers, and the layering of the package."""

import ast
import re
from dataclasses import dataclass
from graphlib import TopologicalSorter
from pathlib import Path

import pytest
import torch

import lightning_slowmo
from lightning_slowmo import Algorithm, Engine, SyncError, Workers, local_steps, together
from lightning_slowmo.algorithms.base import Running


class Averaging(Running):
    def sync(self):
        self.mean()


@dataclass(frozen=True)
class Custom(Algorithm):
    def bind(self, optimizer, workers):
        return Averaging(optimizer, workers, sync_every=12)


def test_a_custom_sync_need_not_reset_the_step_counter():
    def train(workers):
        p = torch.nn.Parameter(torch.zeros(3))
        optimizer = torch.optim.SGD([p], 0.1)
        engine = Engine(Custom(), [optimizer], workers)
        for _ in range(48):
            p.grad = p.detach() - workers.rank
            engine.after_backward()
            optimizer.step()
            engine.after_step()
        return engine.total.count

    assert together(Workers.simulated(2), train) == [4, 4]


@pytest.mark.parametrize("algorithm", ["allreduce", "apmsqueeze", "sketched_sgd", "sensed_sgd"])
def test_uneven_batches_with_a_gradient_exchange_raise_on_all_workers(algorithm):
    def train(workers):
        net = torch.nn.Linear(4, 1)
        optimizer = (torch.optim.Adam if algorithm == "apmsqueeze" else torch.optim.SGD)(net.parameters(), 0.1)

        def loop():
            with local_steps(net, optimizer, algorithm, workers):
                for _ in range(2 + workers.rank):
                    net(torch.randn(4, 4)).square().mean().backward()
                    optimizer.step()

        with pytest.raises(SyncError, match="Rank 0 has taken fewer steps"):
            loop()

    together(Workers.simulated(2), train)


def import_graph():
    """Return the package's modules that each of its modules imports, lazily and for type checking included."""
    root = Path(lightning_slowmo.__file__).parent
    files = {
        ".".join(f.relative_to(root.parent).with_suffix("").parts).removesuffix(".__init__"): f
        for f in root.rglob("*.py")
    }
    graph = {}
    for module, file in files.items():
        imported = set()
        for node in ast.walk(ast.parse(file.read_text(encoding="utf-8"))):
            if isinstance(node, ast.ImportFrom):
                imported |= {
                    f"{node.module}.{n.name}" if f"{node.module}.{n.name}" in files else node.module for n in node.names
                }
            elif isinstance(node, ast.Import):
                imported |= {name.name for name in node.names}
        graph[module] = imported & files.keys()
    return graph


def test_imports_have_no_cycles_and_the_core_does_not_import_the_compatibility_layer():
    graph = {module: imported for module, imported in import_graph().items() if ".compat" not in module}
    TopologicalSorter(graph).prepare()
    importers = {module for module, imported in graph.items() if any(".compat" in name for name in imported)}
    assert importers == {"lightning_slowmo", "lightning_slowmo.plan"}  # the entry points, which install it


def test_strategies_change_an_engine_only_through_its_methods():
    part = re.compile(r"\b(engines?|membership|replica\.overwrites|runtimes?|averaged_model|guard)(\[.*\])?\.")
    mutators, changed = {"add", "update", "discard", "clear", "append", "pop"}, []
    for file in Path(lightning_slowmo.__file__).with_name("strategies").glob("*.py"):
        for node in ast.walk(ast.parse(file.read_text(encoding="utf-8"))):
            if isinstance(node, ast.Attribute | ast.Subscript):
                changes = not isinstance(node.ctx, ast.Load) or getattr(node, "attr", None) in mutators
                if changes and part.search(ast.unparse(node).replace("._engine", ".engine")):
                    changed.append(f"{file.name}: {ast.unparse(node)}")
    assert not changed
