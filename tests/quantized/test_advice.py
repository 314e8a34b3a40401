"""The warnings of optimizers that magnify rounding errors, and of models that are sent exactly."""

import warnings
import weakref

import pytest
import torch
from lightning.pytorch.core.optimizer import LightningOptimizer
from torch.optim import SGD, AdamW, Muon, Optimizer

from lightning_slowmo import Engine, Quantized, Workers, together

pytestmark = pytest.mark.core


def named(name, base=SGD):
    return type(name, (base,), {})


def within(attribute, hold):
    """Return an optimizer that wraps a Muon, which refers back to it."""

    def make(parameters):
        wrapper, inner = named("Wrapper")(parameters), Muon(parameters)
        inner.owner = wrapper
        setattr(wrapper, attribute, hold(inner))
        return wrapper

    return make


def warnings_of(config, make_optimizer, shapes=((8, 8),), size=2):
    def step(workers):
        parameters = [torch.nn.Parameter(torch.zeros(shape)) for shape in shapes]
        engine = Engine(config, [make_optimizer(parameters)], workers)
        for _ in range(2):
            for p in parameters:
                p.grad = torch.ones_like(p)
            engine.after_backward()

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        together(Workers.simulated(size), step)
    return [str(each.message) for each in caught if each.category is UserWarning]


@pytest.mark.parametrize(
    ("make", "name"),
    [
        (Muon, "Muon"),
        (named("Mine", Muon), "Mine"),
        (named("SingleDeviceMuonWithAuxAdam"), "SingleDeviceMuonWithAuxAdam"),
        (named("Tuned", named("NorMuon")), "Tuned"),
        (named("SCION"), "SCION"),
        (named("ScionLight"), "ScionLight"),
        (within("base_optimizer", lambda muon: muon), "Muon"),
        (within("optimizers", lambda muon: [weakref.proxy(set()), muon]), "Muon"),
        (within("by_name", lambda muon: {"hidden": muon}), "Muon"),
    ],
)
def test_an_orthogonalizing_optimizer_is_named_once_with_both_remedies_and_either_silences_the_warning(make, name):
    (warning,) = warnings_of(Quantized(), make)
    assert warning.startswith(f"{name} orthogonalizes")
    assert warning.endswith("error_feedback=True or bits=8.")
    assert warnings_of(Quantized(error_feedback=True), make) == warnings_of(Quantized(8), make) == []


@pytest.mark.parametrize("name", ["SOAP", "ForeachSOAP", "DistributedShampoo"])
@pytest.mark.parametrize("error_feedback", [False, True])
def test_only_eight_bits_silence_the_warning_of_a_preconditioner(name, error_feedback):
    (warning,) = warnings_of(Quantized(error_feedback=error_feedback), named(name))
    assert warning.startswith(f"{name} preconditions")
    assert "bits=8" in warning
    assert "error_feedback=True" not in warning
    assert warnings_of(Quantized(8, error_feedback=error_feedback), named(name)) == []


@pytest.mark.parametrize("name", ["SPlus", "Splus", "DistributedSPlus"])
def test_splus_is_named_with_both_remedies_and_either_silences_the_warning(name):
    (warning,) = warnings_of(Quantized(), named(name))
    assert warning.startswith(f"{name} preconditions")
    assert warning.endswith("error_feedback=True or bits=8.")
    assert warnings_of(Quantized(error_feedback=True), named(name)) == warnings_of(Quantized(8), named(name)) == []


def test_a_preconditioner_beside_muon_gets_the_remedy_that_serves_both():
    parameters = [torch.nn.Parameter(torch.zeros(8, 8))]
    optimizers: list[Optimizer] = [named("SOAP")(parameters), LightningOptimizer(Muon(parameters))]
    with pytest.warns(UserWarning, match="SOAP preconditions") as caught:
        Quantized()._warn_of(optimizers)
    assert len(caught) == 1


def test_other_optimizers_and_a_single_worker_get_no_warning():
    assert warnings_of(Quantized(), SGD) == warnings_of(Quantized(), AdamW) == []
    assert warnings_of(Quantized(), named("LARSPlus")) == warnings_of(Quantized(), named("MarsPlus")) == []
    assert warnings_of(Quantized(), Muon, size=1) == []


def test_a_model_gets_a_warning_only_if_it_is_large_and_mostly_vectors():
    (warning,) = warnings_of(Quantized(), SGD, [(1, 600_000), (400, 1000)])
    assert "sends 60% of this model exactly" in warning
    assert "600,000 elements" in warning
    assert warnings_of(Quantized(), SGD, [(500_000,), (500, 1000)]) == warnings_of(Quantized(), SGD, [(900_000,)]) == []
