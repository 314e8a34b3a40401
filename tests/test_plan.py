"""The plan: its bytes are those that simulated workers count, and its command says what to write."""

import json
import subprocess
import sys
from argparse import Namespace
from dataclasses import replace
from itertools import permutations
from statistics import fmean, median
from unittest.mock import DEFAULT, patch

import pytest
import torch
from lightning.pytorch.strategies import StrategyRegistry

from benchmarks.compute.sync_cost import passes
from benchmarks.result_rows import grouped
from benchmarks.step_time.estimates import estimate
from benchmarks.step_time.report import timings_of
from docs.figures import fine_tuning
from docs.figures.tables import load
from lightning_slowmo import PRESETS, Engine, Stages, Workers, together
from lightning_slowmo.commands import link, sync_cost
from lightning_slowmo.commands.plan_configuration import most_like, plan_of
from lightning_slowmo.commands.plan_tables import TOUCHED
from lightning_slowmo.costs.model import (
    _HOOK_ON_GPU,
    _PAYLOAD_OF_8_BITS,
    AT_FIRST,
    COMPUTATION,
    EXCHANGES,
    HIDDEN,
    KEPT,
    PARTS,
    TRAFFIC,
    Cost,
    costs_on,
    hook_buckets,
    plan,
)
from lightning_slowmo.costs.recommendation import SAFEST_FIRST
from lightning_slowmo.plan import find_costs, main, parse, written
from lightning_slowmo.presets import SIMULATED
from lightning_slowmo.quantized.ddp_hook import bucket_options
from lightning_slowmo.runtime.schedules import fragment_count
from lightning_slowmo.strategies.sharded import _supports_shards
from tests.harness import busy
from tests.preloaded import python

QUICK = ("quantized", "quantized_2bit", "slowmo", "iso_loco", "lean", "qprsgd", "sparse_loco", "apmsqueeze")
"""What CI counts; `make test-long` counts all."""

COMMAND = ["--params", "25.6M", "--step-ms", "170", "--workers", "32", "--bandwidth", "500mbit"]


def test_the_cost_table_agrees_with_the_presets():
    assert COMPUTATION.keys() == SIMULATED.keys()
    for name, algorithm in SIMULATED.items():
        assert EXCHANGES[TRAFFIC[name][1]](8) == algorithm.messages(8), name
        assert HIDDEN.get(name, 0) == algorithm.overlap_steps, name
        periods = getattr(algorithm, "sync_every", None)
        last = algorithm.schedule().stage(10**6, 0).fragments if name.startswith("lean") else None
        assert PARTS.get(name, 1) == fragment_count(periods, last or getattr(algorithm, "fragments", 1)), name
        if isinstance(periods, Stages):
            assert AT_FIRST[name] == (periods.shortest, max(periods.stages)), name


def test_shards_divide_the_state_but_not_the_bytes_and_limit_the_presets(capsys):
    def printed(*options):
        main([*COMMAND, "--json", *options])
        return json.loads(capsys.readouterr().out)

    whole, sharded = printed(), printed("--shards", "8")
    assert sharded["strategy"] == '"lean_fsdp"'
    assert sharded["predicted"]["lean"]["kept"] == pytest.approx(whole["predicted"]["lean"]["kept"] / 8)
    assert sharded["predicted"]["lean"]["sent"] == pytest.approx(whole["predicted"]["lean"]["sent"])
    presets = {name for name in PRESETS if _supports_shards(PRESETS[name])}
    assert set(sharded["predicted"]) == {"ddp", "quantized", "quantized_2bit", *presets}


def count_control_messages(workers: Workers) -> list[int]:
    """Return a list to which the bytes of each further control all-gather of a worker are appended."""
    gather, counts = workers.gather_numbers, []

    def counted(message):
        before, wait = workers.sent, gather(message)
        counts.append(workers.sent - before)
        return wait

    workers.gather_numbers = counted
    return counts


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[] if name in QUICK else pytest.mark.slow) for name in SIMULATED]
)
def test_workers_send_what_is_planned(name):
    algorithm, every = SIMULATED[name], TRAFFIC[name][0]
    if every >= 12:
        algorithm, every = replace(algorithm, sync_every=2), 2
    if name == "apmsqueeze":
        algorithm = replace(algorithm, warmup_steps=1)
    steps = {"des_loc": 6 * every, "slowmo_sgp": 48, "slowmo_osgp": 48, "slowmo_dpsgd": 48}.get(name, every)

    def train(workers: Workers) -> list[float]:
        parameter = torch.nn.Parameter(torch.ones(256, 1024))
        kind = torch.optim.Adam if name in ("apmsqueeze", "des_loc") else torch.optim.SGD
        optimizer = kind([parameter], lr=0.1)
        engine, control = Engine(algorithm, [optimizer], workers), count_control_messages(workers)
        for step in range(2 * every + steps):
            if step == 2 * every:
                before = workers.sent, engine.total.bytes_sent
                control.clear()
            parameter.grad = (2 * workers.rank - 1) * parameter.detach()
            engine.after_backward()
            optimizer.step()
            engine.after_step()
        sent = workers.sent - before[0], engine.total.bytes_sent - before[1]
        return [(count - sum(control)) / steps for count in sent]  # the plan omits control messages

    planned = plan(2**18, 0.1, 4, 1e9, 0, sync_every=2)[name]["sent"]
    for sent in map(fmean, zip(*together(Workers.simulated(4), train), strict=True)):
        assert planned == pytest.approx(sent, rel=0.05)


@pytest.mark.parametrize("name", [*QUICK[:-1], "slowmo_osgp", "allreduce", "squarm_sgd"])
def test_a_configuration_is_planned_as_its_preset(name):
    link = {"params": 2**18, "step": 0.1, "workers": 4, "bandwidth": 1e9, "latency": 0}
    kept = []
    for at_first in (False, True):
        own = plan_of(SIMULATED[name], **link, at_first=at_first, cost=costs_on("cpu")[name])
        table = plan(**link, at_first=at_first, costs=costs_on("cpu"))[name]
        assert own["step"] == pytest.approx(table["step"], rel=0.02)
        assert own["sent"] == pytest.approx(table["sent"], rel=0.1, abs=600)
        kept.append(own["kept"])
    assert max(kept) == pytest.approx(KEPT[name], abs=0.2)


def test_fragments_and_overlap_shorten_the_planned_step():
    link = {"params": 124e6, "step": 0.8, "workers": 4, "bandwidth": 1e8, "latency": 0}
    whole, parts = (
        written(f"IsoLoCo(Stages({{0: 6, 400: 24}}), compressor=Uniform(3), {more})")
        for more in ("overlap=1", "overlap=3, fragments=8")
    )
    seconds = 8 * 1.5 * 0.383 * 124e6 / 1e8
    assert plan_of(whole, **link)["step"] == pytest.approx(0.8 + (seconds - 0.8) / 24, rel=0.02)
    assert plan_of(parts, **link)["step"] == 0.8
    assert plan_of(parts, **link, at_first=True)["step"] == pytest.approx(seconds / 6, rel=0.1)
    assert plan_of(parts, **link)["kept"] + 0.8 < plan_of(whole, **link)["kept"]
    one, same = (written(f"DiLoCo(4{more})") for more in ("", ", fragments=None"))
    assert plan_of(one, **link) == plan_of(same, **link)


@pytest.mark.parametrize("text", ["leen", "DiLoCo(0)", "open('/dev/null')", "DiLoCo(compressor=print)", "DiLoCo("])
def test_a_text_that_is_no_configuration_is_refused(text, capsys):
    with pytest.raises(SystemExit):
        main([*COMMAND, "--algorithm", text])
    assert "argument --algorithm: " in capsys.readouterr().err


def test_the_plan_mentions_memory_only_if_it_is_large(capsys):
    main([*COMMAND, "--params", "7B", "--algorithm", "DiLoCo(24, overlap=1)"])
    printed = capsys.readouterr().out
    assert "lean keeps 79 GB" in printed
    peaks = [line.split()[-1] for line in printed.splitlines()[1:7]]
    assert peaks == ["140", "140", "157", "157", "213", "280"]
    assert "DiLoCo(24, overlap=1)" in printed


def test_a_step_waits_for_its_share_of_bytes_and_messages():
    rows = plan(1e6, step=0.1, workers=4, bandwidth=1e8, latency=1e-3)
    ring = 6 * 1e-3 + 8 * 6e6 / 1e8
    assert rows["slowmo"]["step"] == pytest.approx(0.1 + (ring + 1e-3) / 12)
    assert rows["allreduce"]["step"] == pytest.approx(0.1 + ring)
    assert rows["ddp"]["step"] == pytest.approx(0.1 + ring)  # the model fits into one bucket
    assert list(rows) == sorted(rows, key=lambda name: rows[name]["step"])
    assert plan(1e6, 0.1, 4, 1e8, 0, counted={"slowmo": 1e6})["slowmo"]["step"] == pytest.approx(0.1 + 0.08)
    assert {row["step"] for row in plan(1e6, 0.1, 1, 1e8, 1e-3).values()} == {0.1}


def test_a_step_computes_its_share_of_the_syncs_even_if_they_overlap():
    costs = dict.fromkeys(TRAFFIC, Cost(per_sync=0.006, per_parameter=24e-9))
    last, first = (plan(1e6, 0.1, 2, 1e18, 0, at_first=at_first, costs=costs) for at_first in (False, True))
    assert last["slowmo"]["step"] == pytest.approx(0.1 + (0.006 + 0.024) / 12)
    assert last["lean"]["step"] == pytest.approx(0.1 + 0.006 / 2 + 0.024 / 24)  # a fragment in every other step
    assert first["lean"]["step"] == pytest.approx(0.1 + 0.006 / 2 + 0.024 / 6)
    assert plan(1e6, 0.1, 1, 1e18, 0, costs=costs)["lean"]["step"] == 0.1


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[] if name in ("slowmo", "qprsgd", "quantized") else pytest.mark.slow)
        for name in SIMULATED
    ],
)
def test_the_table_has_the_passes_of_the_plain_kernels(name):
    assert COMPUTATION[name][2] == pytest.approx(passes(SIMULATED[name]), rel=0.1)


@pytest.mark.parametrize(
    ("text", "preset"),
    [
        ("Lean(12)", "lean"),
        ("SlowMo(Gossip(), 24)", "slowmo_sgp"),
        ("Quantized(8)", "quantized"),
        ("Quantized(2, seed=1)", "quantized_2bit"),
        ("QPRSGD(3)", "qprsgd"),
        ("LocalSGD(2)", "local_sgd"),
    ],
)
def test_a_configuration_costs_as_much_as_the_preset_that_is_most_like_it(text, preset):
    assert costs_on("cpu")[most_like(written(text))] == costs_on("cpu")[preset]


def test_a_cost_is_split_into_what_every_sync_and_every_parameter_takes(monkeypatch):
    run_period = sync_cost.Trial.run_period

    def with_known_seconds(trial):
        assert run_period(trial) > 0
        return 3 * 0.002 + 5e-9 * trial.parameters  # lean starts with three fragments

    monkeypatch.setattr(sync_cost.Trial, "run_period", with_known_seconds)
    monkeypatch.setattr(sync_cost, "NARROW", 4)
    monkeypatch.setattr(sync_cost, "WIDE", 8)
    assert sync_cost.measure_cost(PRESETS["lean"], "cpu") == pytest.approx((0.002, 5e-9))


def test_ddp_is_recommended_where_the_syncs_compute_more_than_they_save(capsys):
    main(["--params", "1e4", "--step-ms", "5", "--workers", "2", "--bandwidth", "10gbit", "--device", "cpu"])
    printed = capsys.readouterr().out
    assert "Stay with DDP" in printed
    assert "computation, estimated from measurements on one CPU core" in printed


def test_ddp_overlaps_the_backward_pass_after_its_first_bucket():
    rows = plan(25 * 2**20, step=1.0, workers=2, bandwidth=1e8, latency=0)  # four buckets
    assert rows["allreduce"]["step"] - rows["ddp"]["step"] == pytest.approx(0.75 * HIDDEN["ddp"])


def test_a_distant_link_costs_round_trips_for_rings_slow_start_and_full_windows():
    def round_trips(name, params, workers, steps):
        return steps * plan(params, 0, workers, bandwidth=1e18, latency=1.0)[name]["step"]

    assert [round_trips("lean", 100, workers, 2) for workers in (2, 32)] == pytest.approx([2, 2])
    assert round_trips("slowmo", 100, 32, 12) == pytest.approx(1 + 62)
    assert round_trips("slowmo", 8 * 14_480, 4, 12) == pytest.approx(1 + 6 + 3)  # eight initial windows per message
    assert round_trips("allreduce", 2**23, 2, 1) == pytest.approx(16)


def test_the_command_needs_no_torch_and_leaves_the_exports_available():
    code = "import sys; from lightning_slowmo.plan import main; main(); assert 'torch' not in sys.modules"
    subprocess.run([sys.executable, "-c", f"{code}; from lightning_slowmo import SlowMo", *COMMAND], check=True)


def test_the_command_prints_six_rows(capsys):
    main(COMMAND)
    printed = capsys.readouterr().out
    names = [line.split()[0] for line in printed.splitlines()[1:7]]
    assert names == ["ddp", "ddp_16bit", "quantized", "quantized_2bit", "slowmo", "lean"]
    assert "estimated for a GPU" in printed
    assert printed.endswith('\n    Trainer(strategy="lean")\n')


@pytest.mark.parametrize(("bandwidth", "name"), [("100gbit", "ddp"), ("3gbit", "quantized"), ("100mbit", "lean")])
def test_the_advice_depends_on_the_link_and_is_valid_code(bandwidth, name, capsys):
    main([*COMMAND, "--bandwidth", bandwidth, "--json"])
    printed = json.loads(capsys.readouterr().out)
    assert (printed["recommended"], printed["strategy"], printed["strategies"]) == (name, f'"{name}"', [f'"{name}"'])
    assert printed["code"] == f'Trainer(strategy="{name}")'
    assert set(printed["predicted"]) == {"ddp", "ddp_16bit", *SIMULATED}
    assert printed["inputs"]["params"] == 25.6e6


def test_the_command_counts_an_all_reduce_in_steps(capsys):
    arguments = "--params 1e6 --step-ms 100 --workers 2 --bandwidth 80mbit --latency 0"
    assert planned(capsys, arguments)["all_reduce_steps"] == pytest.approx(4)
    main(arguments.split())
    assert "A float32 all-reduce takes 4.0 steps" in capsys.readouterr().out


def test_gpt_2_on_a_fast_link_is_not_advised_to_take_local_steps(capsys):
    printed = planned(capsys, "--params 124e6 --step-ms 46 --workers 4 --bandwidth 100gbit")
    assert printed["recommended"] in SAFEST_FIRST[:-1]


def test_the_16_bit_hook_sends_half_of_ddps_bytes_overlaps_as_much_and_computes_more():
    rows = plan(1e8, step=1.0, workers=2, bandwidth=1e8, latency=0)
    assert rows["ddp_16bit"]["sent"] == rows["ddp"]["sent"] / 2
    assert rows["ddp"]["step"] - rows["ddp_16bit"]["step"] == pytest.approx(16)
    free = plan(1e8, step=1.0, workers=2, bandwidth=1e18, latency=0, costs=costs_on("gpu"))
    assert free["ddp_16bit"]["step"] > free["ddp"]["step"]


TABLES = "--params 13.7M --step-ms 150 --workers 2 --bandwidth 100mbit"


@pytest.mark.parametrize("device", ["cpu", "gpu"])
def test_quantized_sends_and_quantizes_only_the_touched_rows_of_tables(device, capsys):
    def rows(options):
        return planned(capsys, f"{TABLES} --device {device} {options}")["predicted"]

    dense, tables = rows(""), rows("--tables 85%")
    measured = 1.2e6
    assert measured / 2 < tables["quantized"]["sent"] < 2 * measured < dense["quantized"]["sent"]
    assert tables["ddp_16bit"] == dense["ddp_16bit"]
    free = "--bandwidth 10000gbit --latency 0"
    assert rows(f"{free} --tables 85%")["quantized"]["step"] < rows(free)["quantized"]["step"]


def test_untouched_rows_are_not_exchanged_within_a_node(capsys):
    arguments = "--params 1e9 --step-ms 1 --workers 4 --bandwidth 10000gbit --latency 0"
    dense, tables = (planned(capsys, f"{arguments} --tables {share}")["predicted"] for share in (0, 1))
    assert tables["quantized"]["step"] < dense["quantized"]["step"] / 4


@pytest.mark.parametrize("options", ["", "--optimizer muon", "--shards 8"])
def test_a_tiny_share_of_tables_leaves_the_bytes_of_a_dense_model(options, capsys):
    dense, tables = (planned(capsys, f"{TABLES} {options} --tables {share}")["predicted"] for share in (0, 0.0001))
    for name, row in dense.items():
        assert tables[name]["sent"] == pytest.approx(row["sent"], rel=0.02), name


def test_the_command_states_the_assumed_share_of_touched_rows(capsys):
    assert planned(capsys, f"{TABLES} --tables 0.85")["tables"] == {"share": 0.85, "touched": TOUCHED}
    main(f"{TABLES} --tables 0.85".split())
    assert f"touch {TOUCHED:.0%} of the tables' rows" in capsys.readouterr().out


def planned(capsys, arguments):
    main([*arguments.split(), "--json"])
    return json.loads(capsys.readouterr().out)


def lines_to_copy(capsys, arguments):
    main(arguments.split())
    return [line.strip() for line in capsys.readouterr().out.splitlines() if "Trainer(" in line]


@pytest.mark.parametrize(
    ("arguments", "strategy"),
    [
        ("--params 25.6e6 --step-ms 170 --workers 4 --bandwidth 100gbit", "ddp"),
        ("--params 25.6e6 --step-ms 170 --workers 4 --bandwidth 100gbit --optimizer muon", "ddp"),
        ("--params 25.6e6 --step-ms 170 --workers 4 --bandwidth 2.5gbit", "quantized"),
        ("--params 25.6e6 --step-ms 170 --workers 4 --bandwidth 2.5gbit --optimizer SOAP", "quantized"),
        ("--params 25.6e6 --step-ms 170 --workers 4 --bandwidth 1gbit", "quantized_2bit"),
        ("--params 25.6e6 --step-ms 170 --workers 2 --bandwidth 100mbit --latency 30ms", "lean"),
        ("--params 7e9 --step-ms 3000 --workers 2 --shards 8 --bandwidth 60gbit", "quantized_fsdp"),
        ("--params 7e9 --step-ms 3000 --workers 2 --shards 8 --bandwidth 10gbit", "quantized_2bit_fsdp"),
        ("--params 7e9 --step-ms 3000 --workers 2 --shards 8 --bandwidth 1gbit", "lean_fsdp"),
    ],
)
def test_common_setups_get_the_manuals_advice_without_any_setting(arguments, strategy, capsys):
    assert strategy in planned(capsys, arguments)["recommendation"].lower()
    assert lines_to_copy(capsys, arguments) == [f'Trainer(strategy="{strategy}")']
    assert strategy in StrategyRegistry


SLOW_LINK = "--params 7e9 --step-ms 3000 --workers 2 --bandwidth 1gbit"


@pytest.mark.parametrize("optimizer", ["Muon", "soap", "shampoo", "scion", "other"])
def test_lean_is_advised_only_over_elementwise_optimizers(optimizer, capsys):
    lines = lines_to_copy(capsys, f"{SLOW_LINK} --optimizer {optimizer}")
    assert lines == ['Trainer(strategy="quantized_fsdp")', 'Trainer(strategy="quantized")']


@pytest.mark.parametrize(("optimizer", "bits", "feedback"), [("sgd", 4, False), ("adamw", 4, False), ("muon", 8, True)])
def test_quantized_is_priced_at_the_precision_that_it_chooses(optimizer, bits, feedback, capsys):
    explicit = f"Quantized({bits},error_feedback={feedback})"
    printed = planned(capsys, f"{SLOW_LINK} --optimizer {optimizer} --algorithm Quantized() --algorithm {explicit}")
    rows = printed["predicted"]
    assert (printed["bits"], rows["quantized"]["kept"] > 0) == (bits, feedback)
    assert rows["Quantized()"] == rows[explicit]
    for column in "step", "sent", "kept":
        assert rows["quantized"][column] == pytest.approx(rows[explicit][column], rel=0.01)


@pytest.mark.parametrize("file", ["speed/fine_tuning", "speed/fine_tuning_allocators"])
def test_the_estimates_for_cpus_agree_with_the_stored_times_of_the_fine_tune(file, capsys):
    for rows in grouped(load(file), "machine", "allocator", "rate").values():
        times = {name: fine_tuning.step_seconds(own) for name, own in grouped(rows, "strategy").items()}
        setting = f"--step-ms {times[fine_tuning.ALONE]}s --workers 2 --bandwidth {rows[0]['rate']}bit"
        estimates = planned(capsys, f"--device cpu --params {fine_tuning.PARAMETERS} {setting}")["predicted"]
        assert estimates["quantized"]["step"] == pytest.approx(times["quantized"], rel=0.2)
        for one, other in permutations(times.keys() & estimates.keys(), 2):
            assert times[one] > times[other] / 2 or estimates[one]["step"] < estimates[other]["step"]


def test_8_bits_send_what_is_planned():
    sent = plan_of(written("Quantized(8)"), 1e6, 0.1, workers=2, bandwidth=1e9, latency=0)["sent"]
    assert sent == pytest.approx(1e6 * _PAYLOAD_OF_8_BITS, rel=0.001)


@pytest.mark.parametrize(("options", "advised"), [("7e9", True), ("7e9 --shards 8", False), ("1e9", False)])
def test_a_model_too_large_for_one_gpu_is_advised_to_be_sharded(options, advised, capsys):
    advice = planned(capsys, f"--step-ms 3000 --workers 2 --bandwidth 25gbit --params {options}")
    assert ("--shards" in advice["recommendation"]) == advised


@pytest.mark.parametrize("link", ["1gbit", "25gbit", "50gbit", "400gbit"])
def test_the_first_advice_for_a_model_too_large_for_one_gpu_is_that_for_eight_shards(link, capsys):
    arguments = f"--params 7e9 --step-ms 3000 --workers 2 --bandwidth {link}"
    sharded = lines_to_copy(capsys, f"{arguments} --shards 8")
    assert lines_to_copy(capsys, arguments)[: len(sharded)] == sharded


def test_eight_shards_are_not_advised_for_a_model_that_they_cannot_hold(capsys):
    advice = planned(capsys, "--params 70e9 --step-ms 3000 --workers 2 --bandwidth 25gbit")["recommendation"]
    assert "--shards" in advice
    assert "--shards 8" not in advice


@pytest.mark.parametrize("params", [2**17, 2**19, 2**21, 2**23, 2**28])
def test_the_planned_buckets_have_the_size_that_the_strategy_gives_ddp(params):
    module = torch.nn.ParameterList([torch.zeros(1).expand(params)])
    assert hook_buckets(params, "cpu") == 4 * params / 2**20 / bucket_options(module, {})["bucket_cap_mb"]


@pytest.mark.parametrize("file", ["speed/quantized", "speed/choice"])
def test_the_estimate_for_quantized_is_within_a_fifth_of_the_stored_times_of_the_xeon(file):
    on_xeon = [row for row in load(file) if "Xeon" in (row["machine"] or "")]
    assert on_xeon
    for rows in grouped(on_xeon, "machine", "model", "hosts", "rate").values():
        alone, quantized = ([t for t in timings_of(rows) if t.run.row == row] for row in ("alone", "quantized"))
        estimated = estimate(quantized[0].run, median(t.seconds for t in alone))
        assert estimated == pytest.approx(median(t.seconds for t in quantized), rel=0.2)


def test_measuring_quantized_replaces_only_the_time_of_its_kernels_for_cpus(monkeypatch):
    measured = Cost(1e-3, COMPUTATION["quantized"][1] / 1e9 + 7e-9)
    monkeypatch.setattr(sync_cost, "measure_cost", lambda *_: measured)
    _, given = parse([*COMMAND, "--step-ms", "10s", "--measure", "--device", "cpu"])
    costs, _ = find_costs(given, ["ddp", "ddp_16bit", "quantized", "Quantized(8)"])
    per_sync, per_parameter = costs_on("cpu", given.params)["quantized"]
    assert costs["quantized"] == costs["Quantized(8)"] == pytest.approx((per_sync, per_parameter + 7e-9))
    assert costs["ddp"] == measured
    assert measured.per_parameter < costs["ddp_16bit"].per_parameter < 2 * measured.per_parameter
    monkeypatch.setattr("lightning_slowmo.plan.own_device", lambda _: "cuda:0")
    assert find_costs(given, ["quantized"])[0]["quantized"] == costs_on("gpu", given.params)["quantized"]


@pytest.mark.parametrize(("layout", "kind"), [(0, "shards"), (1, "nodes")])
def test_the_plan_has_the_counts_of_the_triton_kernels(layout, kind):
    pytest.importorskip("triton")
    from benchmarks.compute.hook_costs import LAYOUTS, count

    counted, _ = count("resnet50", [*LAYOUTS][layout], "triton")
    (launches, collectives, traffic), buckets = _HOOK_ON_GPU[kind], hook_buckets(25.6e6)
    counted["launches"] -= 3  # for the noise of the whole pass
    expected = {"launches": launches * buckets, "collectives": collectives * buckets, "bytes_per_parameter": traffic}
    assert counted == pytest.approx(expected, rel=0.1)


def test_quantized_takes_at_least_its_exchange_within_a_node_and_the_command_names_the_assumption(capsys):
    arguments = "--params 124e6 --step-ms 1 --workers 4 --bandwidth 100gbit --algorithm Quantized(seed=1)"
    pcie, nvlink = (planned(capsys, f"{arguments} {flag}") for flag in ("", "--interconnect NVLink"))
    assert (pcie["interconnect"], nvlink["interconnect"]) == ("pcie", "nvlink")
    for row in "quantized", "Quantized(seed=1)":
        assert pcie["predicted"][row]["step"] > 0.049 > 1.5 * nvlink["predicted"][row]["step"]  # 490 MB at 10 GB/s
    assert pcie["predicted"]["lean"] == nvlink["predicted"]["lean"]
    main(COMMAND)
    assert "8 GPUs on PCIe at 10 GB/s; for NVLink, pass --interconnect nvlink." in capsys.readouterr().out


@pytest.mark.parametrize("option", ["--device cpu", "--shards 8", "--workers 1"])
def test_the_exchange_within_a_node_counts_only_for_whole_models_on_several_nodes_of_gpus(option, capsys):
    arguments = f"--params 124e6 --step-ms 1 --workers 4 --bandwidth 100gbit {option}"
    pcie, nvlink = (planned(capsys, f"{arguments} --interconnect {name}") for name in ("pcie", "nvlink"))
    assert pcie == nvlink
    assert pcie["interconnect"] is None


@pytest.mark.parametrize(("link", "seconds"), [("10gbit", 2e-4), ("100gbit", 50e-6), ("100gbit --latency 0", 0)])
def test_the_round_trip_is_the_given_one_or_depends_on_the_link(link, seconds, capsys):
    assert planned(capsys, f"{TABLES} --bandwidth {link}")["inputs"]["latency"] == seconds


@pytest.mark.parametrize(
    ("arguments", "complaint"),
    [
        (["--params", "3M"], "--params, --step-ms, --workers and --bandwidth must be given"),
        ([*COMMAND, "--bandwidth", "1G"], "--bandwidth: must be a number above 0 with a unit, such as 100mbit"),
        ([*COMMAND, "--latency", "2"], "--latency: must be a number with a unit of us, ms or s, or 0, got '2'"),
        ([*COMMAND, "--params", "nan"], "--params: must be a number above 0"),
        ([*COMMAND, "--bandwidth", "2,5 Gbit/s"], "--bandwidth: must have no comma"),
        ([*COMMAND, "--step-ms", "0"], "--step-ms: must be a number above 0"),
        ([*COMMAND, "--tables", "85"], "--tables: must be a number from 0 to 1, or in percent"),
        ([*COMMAND, "--tables", "12M"], "--tables: must be a number from 0 to 1, or in percent"),
        ([*COMMAND, "--sync-every", "-1"], "--sync-every: "),
        (["--measure", "--params", "3M"], "--measure needs torchrun"),
    ],
)
def test_the_command_names_an_invalid_argument(arguments, complaint, capsys):
    with pytest.raises(SystemExit):
        main(arguments)
    assert complaint in " ".join(capsys.readouterr().err.split())


def tiny():
    """A model and its step, for the command."""
    model = torch.nn.Linear(100, 100)
    return model, lambda: model(torch.ones(1, 100)).sum().backward()


@pytest.mark.slow
@pytest.mark.processes
def test_the_command_measures_under_torchrun():
    torchrun = [python(), "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"]
    command = [*torchrun, "-m", "lightning_slowmo.plan", "--measure", "--step", "tests.test_plan:tiny", "--json"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=180 * busy())
    assert done.returncode == 0, done.stderr
    printed = json.loads(done.stdout[done.stdout.index("{") :])
    inputs = printed["inputs"]
    assert printed["computation"].startswith("measured on ")
    assert (inputs["workers"], inputs["params"]) == (2, 10_100)
    assert 0 < inputs["latency"] < 1 < inputs["bandwidth"]
    assert 0 < printed["background"]["latency"] < 1 < printed["background"]["bandwidth"]
    assert 0 < inputs["step"] < 10


def test_presets_that_overlap_get_the_measured_link_of_the_background_transfers(capsys, monkeypatch):
    def estimating(given):
        return Namespace(**vars(given) | {"measure": False, "device": "gpu"})

    def predicted(*arguments):
        main(["--params", "25.6e6", "--step-ms", "17", "--workers", "2", "--json", *own, *arguments])
        return {name: row["step"] for name, row in json.loads(capsys.readouterr().out)["predicted"].items()}

    own = "--algorithm", "DiLoCo(24, overlap=1)", "--algorithm", "DiLoCo(24)"
    over_nccl, over_gloo = (predicted("--bandwidth", rate, "--latency", "0") for rate in ("100gbit", "100mbit"))
    monkeypatch.setenv("WORLD_SIZE", "2")
    monkeypatch.setattr(link, "measure_link", lambda *_, background=False: link.Link(1e8 if background else 1e11, 0.0))
    monkeypatch.setattr("lightning_slowmo.plan.find_costs", lambda given, shown: find_costs(estimating(given), shown))
    with patch.multiple(torch.distributed, init_process_group=DEFAULT, destroy_process_group=DEFAULT):
        measured = predicted("--measure", "--device", "cpu")
    overlapping = {name for name, preset in PRESETS.items() if preset.overlap_steps} | {own[1]}
    assert measured == {name: (over_gloo if name in overlapping else over_nccl)[name] for name in over_nccl}
    assert over_gloo["lean"] > over_nccl["lean"]


@pytest.mark.parametrize(("workers", "advised"), [(8, False), (32, True)])
def test_dozens_of_workers_are_advised_to_try_a_lower_rate(capsys, workers, advised):
    main(f"--params 25.6e6 --step-ms 170 --workers {workers} --bandwidth 100mbit".split())
    assert ("half the rate" in capsys.readouterr().out) == advised
