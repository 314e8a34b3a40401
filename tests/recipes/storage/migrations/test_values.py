"""What earlier releases saved is read in today's terms. ``launching/test_kept_settings.py`` resumes frozen runs."""

import copy

import pytest
from hydra.utils import get_object, instantiate

from lightning_slowmo import SignTopK, SQuARM, Threshold
from recipes.configuration.settings import flattened
from recipes.storage.migrations import values as migrations

SAVED = {
    "strategy": {
        "_target_": "lightning_slowmo.SlowMoStrategy",
        "workers_per_node": 2,
        "shard_slow_state": True,
        "bucket_cap_mb": 5,
        "algorithm": {"_target_": "lightning_slowmo.Lean", "match_row_norms": True, "as_far": False}
        | {"sgd_lr_scale": "auto", "sgd_share": None, "divided": True},
    },
    "schedule": {"_target_": "recipes.schedules.cosine"},
    "callbacks": {
        "warm_up": {"_target_": "recipes.compat.schedules.ShortWarmUp"},
        "endless": {"_target_": "recipes.training.earlier_warm_ups.EndlessWarmUp"},
    },
    "run": {"overrides": ["+strategy.bucket_cap_mb=5", "strategy.workers_per_node=2", "seed=3", "~data.crop"]},
    "versions": {"lightning_slowmo": "0.12.0"},
}


def test_retired_arguments_and_moved_targets_become_todays():
    saved = copy.deepcopy(SAVED)
    config = migrations.configuration(saved)
    algorithm = instantiate(config["strategy"], _convert_="all").algorithm
    assert (algorithm.match_row_norms, algorithm.sgd_lr_scale) == (False, "auto")
    assert config["strategy"].keys() == {"_target_", "processes_per_worker", "algorithm"}
    assert config["run"]["overrides"] == ["strategy.processes_per_worker=2", "seed=3", "~data.crop"]
    assert get_object(config["schedule"]["_target_"]).__name__ == "cosine"
    assert get_object(config["callbacks"]["warm_up"]["_target_"]).__name__ == "ShortWarmUp"
    assert get_object(config["callbacks"]["endless"]["_target_"]).__name__ == "EndlessWarmUp"
    assert saved == SAVED
    assert migrations.configuration(config) == config


def test_results_and_checkpoints_are_upgraded_as_configurations_are():
    groups = ("strategy", "schedule", "callbacks")
    old, new = (
        {key: value for key, value in flattened(config) if key.startswith(groups) and value is not None}
        for config in (SAVED, migrations.configuration(SAVED))
    )
    history = {"settings": old, "parts": [{"settings": old}, {"settings": None}]}
    result = history | {"versions": SAVED["versions"], "overrides": [], "metric": "loss", "value": 1.0}
    for upgraded in (migrations.history_of_run(history), migrations.record(result)):
        assert upgraded["settings"] == new
        assert upgraded["parts"] == [{"settings": new}, {"settings": None}]


def test_a_run_of_0_20_keeps_the_defaults_of_squarm():
    saved = {"algorithm": {"_target_": "lightning_slowmo.SQuARM"}}
    then, now = (
        instantiate(migrations.configuration(saved | {"versions": {"lightning_slowmo": version}})["algorithm"])
        for version in ("0.20.0", "0.21.0.dev0")
    )
    assert then == SQuARM("ring", 5, SignTopK(0.01), trigger=Threshold()) != now


def test_an_argument_that_is_retired_for_one_class_stays_for_another():
    saved = {
        "strategy": {"_target_": "lightning.pytorch.strategies.DDPStrategy", "bucket_cap_mb": 5},
        "other": {"_target_": "lightning_slowmo.IsoLoCo", "as_far": True},
    }
    assert migrations.configuration(saved) == saved


@pytest.mark.parametrize(
    ("version", "stored", "expected"),
    [
        ("0.17.0", {}, "workers"),
        ("0.9.1", {"divide_by": None}, "workers"),
        ("0.18.0.dev0", {}, None),
        ("0.17.0", {"divide_by": "senders"}, "senders"),
    ],
)
def test_an_absent_or_null_argument_gets_the_value_that_its_release_gave_it(version, stored, expected):
    saved = {"algorithm": {"_target_": "lightning_slowmo.SparseLoCo", **stored}}
    config = migrations.configuration(saved | {"versions": {"lightning_slowmo": version}})
    assert config["algorithm"].get("divide_by") == expected
