"""Translation through fairseq: real text files, real ``fairseq-preprocess``, and two real worker processes."""

import gzip
import math
import os
import random
import re
import shutil
import sys
import warnings
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from lightning_slowmo.communication.equal_tensors import DivergenceWarning
from tests.harness import run_trainers
from tests.recipes.data import TINY_TRANSFORMER
from tests.recipes.small_runs import CONF, composed, train, train_here

pytest.importorskip("fairseq_cli", reason="translation is not installed: pip install 'lightning-slowmo[translation]'")

pytestmark = pytest.mark.processes

WORDS = {
    "dog": "Hund",
    "man": "Mann",
    "tree": "Baum",
    "ball": "Ball",
    "hat": "Hut",
    "boy": "Junge",
    "table": "Tisch",
    "bird": "Vogel",
    "red": "roter",
    "small": "kleiner",
    "old": "alter",
    "green": "grüner",
    "sees": "sieht",
    "likes": "mag",
    "has": "hat",
    "finds": "findet",
}
NOUNS, ADJECTIVES, VERBS = list(WORDS)[:8], list(WORDS)[8:12], list(WORDS)[12:]
SIZES = {"train": 241, "valid": 30, "test": 31}


def write_text(folder: Path) -> None:
    """Sentence pairs such as "A red dog sees a boy, not a hat." in the files of a raw corpus."""
    draw = random.Random(1)
    for split, size in SIZES.items():
        pairs = []
        for _ in range(size):
            words = [draw.choice(ADJECTIVES), draw.choice(NOUNS), draw.choice(VERBS), draw.choice(NOUNS)]
            source, target = "A {} {} {} a {}".format(*words), "Ein {} {} {} ein {}".format(*(WORDS[w] for w in words))
            for _ in range(draw.randrange(3)):
                noun = draw.choice(NOUNS)
                source, target = f"{source}, not a {noun}", f"{target}, nicht ein {WORDS[noun]}"
            pairs.append((source + ".", target + "."))
        for i, language in enumerate(("en", "de")):
            with gzip.open(folder / f"{split}.{language}.gz", "wt", encoding="utf-8") as file:
                file.writelines(pair[i] + "\n" for pair in pairs)


@pytest.fixture(scope="module")
def folder(tmp_path_factory) -> Path:
    """``raw`` text, and what the command ``fairseq-preprocess`` makes of it in ``binarized``."""
    folder = tmp_path_factory.mktemp("translation")
    (folder / "raw").mkdir()
    write_text(folder / "raw")
    for path in (folder / "raw").iterdir():
        words = gzip.decompress(path.read_bytes()).decode().replace(".", " .").replace(",", " ,")
        (folder / path.stem).write_text(words, encoding="utf-8")
    command = ["--source-lang", "en", "--target-lang", "de", "--joined-dictionary"]
    for split in SIZES:
        command += [f"--{split}pref", str(folder / split)]
    from recipes.translation.text import fairseq_preprocess

    fairseq_preprocess(*command, "--destdir", str(folder / "binarized"))
    return folder


# What two workers do, all of it in the same processes: importing fairseq takes them longest. --------------------------


def build(folder: str, strategy: Any, model: dict[str, Any] | None = None, **trainer: Any) -> tuple:
    """A model, data and a Trainer of two workers."""
    from functools import partial

    import lightning as L

    from recipes.training.schedules import inverse_sqrt
    from recipes.translation import RawText, Translation, TranslationData

    L.seed_everything(1, verbose=False)
    settings = {"encoder_embed_dim": 32, "encoder_ffn_embed_dim": 64, "dropout": 0.0, "share_all_embeddings": True}
    options: dict[str, Any] = {"settings": settings, "generation": {"beam": 4, "max_len_a": 1.2, "max_len_b": 5}}
    optimizer = partial(torch.optim.Adam, lr=0.01)
    network = Translation(
        "transformer_tiny", optimizer, partial(inverse_sqrt, warmup_steps=20), **options | (model or {})
    )
    text = RawText(merges=20, cache=f"{folder}/cache")
    data = TranslationData(f"{folder}/raw", text=text, max_tokens=100, test_max_tokens=150, batch_multiple=1)
    defaults = {"accelerator": "cpu", "devices": 2, "logger": False, "enable_checkpointing": False}
    quiet = {"enable_progress_bar": False, "enable_model_summary": False, "num_sanity_val_steps": 0, "max_epochs": 2}
    return network, data, L.Trainer(strategy=strategy, **(defaults | quiet | trainer))


def record(trainer: Any) -> dict[str, list]:
    """Let a Trainer remember the sentences it trains on and what it logs."""
    import lightning as L

    seen: dict[str, list] = {"ids": [], "logged": []}

    class Recorder(L.Callback):
        def on_train_batch_start(self, trainer, module, batch, batch_idx):
            seen["ids"].append((trainer.current_epoch, batch["id"].tolist()))

        def on_validation_end(self, trainer, module):
            seen["logged"].append({name: float(value) for name, value in trainer.callback_metrics.items()})

    trainer.callbacks.append(Recorder())
    return seen


def numbers(module: torch.nn.Module) -> list[float]:
    return torch.cat([p.detach().flatten() for p in module.parameters()]).tolist()


def work(rank: int, folder: str, runs: dict[str, dict]) -> dict[str, Any]:
    import logging

    from lightning.pytorch.callbacks import ModelCheckpoint

    from lightning_slowmo import SlowMo, SlowMoStrategy
    from recipes.translation import RawText, Translation

    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    warnings.simplefilter("error", DivergenceWarning)
    result: dict[str, Any] = {}
    text = RawText(merges=20, cache=f"{folder}/cache")
    result["cache"] = str(text.binarize(f"{folder}/raw", "en", "de"))  # both workers at the same time

    def slowmo() -> SlowMoStrategy:
        return SlowMoStrategy(SlowMo(sync_every=4, slow_momentum=0.2))

    network, data, trainer = build(folder, slowmo(), max_epochs=3)
    seen = record(trainer)
    trainer.fit(network, datamodule=data)
    result |= {"ids": seen["ids"], "logged": seen["logged"], "weights": numbers(network)}
    result["batches"] = len(data._iterator("train", 100).frozen_batches)
    result["valid"] = [batch["id"].tolist() if batch else [] for batch in data.val_dataloader()]
    result["tested"] = trainer.test(network, datamodule=data, verbose=False)[0]
    result["translations"] = network._translations
    result["references"] = data.references("test")

    # Saved in the middle of the second epoch, and resumed.
    stop = len(data.train_dataloader()) + 3
    middle = ModelCheckpoint(folder, filename="middle", every_n_train_steps=stop)
    keep = {"enable_checkpointing": True, "callbacks": middle}
    without_bleu = {"val_beam": None}
    network, data, trainer = build(folder, slowmo(), without_bleu, max_epochs=3, max_steps=stop + 1, **keep)
    trainer.fit(network, datamodule=data)
    network, data, trainer = build(folder, slowmo(), without_bleu, max_epochs=3)
    seen = record(trainer)
    trainer.fit(network, datamodule=data, ckpt_path=f"{folder}/middle.ckpt")
    result |= {"resumed ids": seen["ids"], "stop": stop, "resumed weights": numbers(network)}

    # A whole checkpoint opens without data, and translates as the Trainer's module does.
    trainer.save_checkpoint(f"{folder}/last.ckpt")
    opened = Translation.load_from_checkpoint(f"{folder}/last.ckpt", optimizer=torch.optim.Adam).eval()
    data.setup("test")
    batch = next(iter(data.test_dataloader()))
    network.eval()
    result["opened"] = [
        a.tolist() == b.tolist() for a, b in zip(opened.translate(batch), network.translate(batch), strict=True)
    ]

    # Other dictionaries are refused.
    network, data, trainer = build(folder, slowmo())
    data.text = RawText(merges=10, cache=f"{folder}/other")
    try:
        trainer.fit(network, datamodule=data, ckpt_path=f"{folder}/last.ckpt")
    except ValueError as error:
        result["other dictionaries"] = str(error)

    # Beam search leaves nothing behind in the network that is trained on.
    network = opened.train()
    before = network.criterion(network.network, batch)[0].item()
    network.translate(batch, beam=4)
    result["loss around beam search"] = (before, network.criterion(network.network.train(), batch)[0].item())

    # Lightning's own ddp, and all-reduce of gradients here, are the same training.
    for strategy in ("ddp", "allreduce"):
        network, data, trainer = build(folder, strategy, without_bleu, max_epochs=1, limit_train_batches=10)
        seen = record(trainer)
        trainer.fit(network, datamodule=data)
        result[strategy] = numbers(network)
    result["without bleu"] = sorted(trainer.callback_metrics)
    train(rank, runs)
    return result


EXPERIMENTS = sorted(
    f"{path.parent.name}/{path.stem}"
    for paper in ("multi30k", "wmt16")
    for path in (CONF / "experiment" / paper).glob("[!_]*.yaml")
)
SMALL = ["trainer=cpu", "trainer.devices=2"]
SMALL += [
    "trainer.max_epochs=1",
    "trainer.limit_train_batches=2",
    "trainer.limit_val_batches=1",
    "trainer.limit_test_batches=1",
    "data.max_tokens=100",
]
SMALL += ["model.architecture=transformer_tiny", "+model.generation={beam:2,max_len_b:5}"]
OF_PAPER = {
    "multi30k": ["data.text.test=test", "data.text.merges=20", "model.settings.encoder_embed_dim=32"],
    "wmt16": ["data.num_workers=0"],  # the processes of the tests may not have children
}


@pytest.fixture(scope="module")
def runs(folder) -> dict[Path, list[str]]:
    """What to train of every experiment, by where it is left."""
    found = {}
    for experiment in EXPERIMENTS:
        paper = experiment.split("/")[0]
        overrides = [f"experiment={experiment}", *SMALL, *OF_PAPER[paper]]
        if paper == "multi30k":
            overrides += [f"data.root={folder}/raw", f"data.text.cache={folder}/cache"]
        else:
            overrides += [f"data.root={folder}/binarized"]
        found[folder / "runs" / experiment] = overrides
    return found


@pytest.fixture(scope="module")
def workers(folder, runs) -> list[dict[str, Any]]:
    return run_trainers(2, work, str(folder), composed(runs), limit=500)


def epochs(ids: list) -> list[list[list[int]]]:
    """Batches by epoch."""
    return [[batch for epoch, batch in ids if epoch == which] for which in sorted({epoch for epoch, _ in ids})]


def test_raw_text_is_prepared_once_also_by_several_processes_at_a_time(workers, folder):
    cache = Path(workers[0]["cache"])
    assert workers[1]["cache"] == str(cache)
    assert list((folder / "cache").iterdir()) == [cache]
    assert {path.name for path in cache.iterdir()} >= {"dict.en.txt", "codes", "test.de", "train.en-de.de.bin"}
    assert "@@" in (cache / "dict.en.txt").read_text()  # fewer merges than words have letters


def test_one_command_makes_the_data_that_an_error_asks_for(folder, capsys):
    from recipes.translation.__main__ import main

    made = folder / "made"
    main([str(folder), str(made), "--encoded", "--processes", "1"])
    assert re.search(f"No raw references .*\n.*data.root={made}", capsys.readouterr().out)
    names = [path.name for path in (folder / "binarized").glob("*.*") if path.suffix != ".log"]
    assert len(names) == 14
    assert all((made / name).read_bytes() == (folder / "binarized" / name).read_bytes() for name in names)
    for arguments, message in (
        ([str(folder), str(made)], "already exists"),
        ([str(folder), str(folder / "elsewhere"), "--test", "newstest"], r"No newstest\.en\.gz, newstest\.de\.gz in"),
    ):
        with pytest.raises(SystemExit):
            main(arguments)
        assert re.search(message, capsys.readouterr().err)


def test_training_batches_are_sharded_without_overlap_and_equally_many(workers):
    orders = []
    for mine, other in zip(epochs(workers[0]["ids"]), epochs(workers[1]["ids"]), strict=True):
        assert len(mine) == len(other) == workers[0]["batches"] // 2
        sentences = [i for batch in mine + other for i in batch]
        assert len(sentences) == len(set(sentences))
        assert len(sentences) > 0.9 * SIZES["train"]
        orders.append(sentences)
    assert len(orders) == 3
    assert all(orders[i] != orders[0] for i in (1, 2))
    if workers[0]["batches"] % 2:  # what is left out changes
        assert set().union(*orders) > set(orders[0])


def test_validation_sees_every_sentence_once(workers):
    shards = [worker["valid"] for worker in workers]
    assert len(shards[0]) == len(shards[1])
    assert sorted(i for shard in shards for batch in shard for i in batch) == list(range(SIZES["valid"]))


def test_perplexity_falls_and_all_workers_log_the_same(workers):
    first, last = workers[0]["logged"][0], workers[0]["logged"][-1]
    assert last["val/perplexity"] < 0.7 * first["val/perplexity"]
    assert last["val/perplexity"] == pytest.approx(2 ** last["val/nll"], rel=1e-5)
    assert last["val/loss"] > last["val/nll"]  # label smoothing
    names = ("val/perplexity", "val/nll", "val/loss", "val/bleu")
    assert [[logged[name] for name in names] for logged in workers[0]["logged"]] == [
        [logged[name] for name in names] for logged in workers[1]["logged"]
    ]
    assert workers[0]["weights"] == workers[1]["weights"]


def test_bleu_is_that_of_sacrebleu_for_all_test_sentences_against_the_raw_text(workers, folder):
    import sacrebleu

    translations = dict(workers[0]["translations"]) | dict(workers[1]["translations"])
    assert sorted(translations) == list(range(SIZES["test"]))
    assert workers[0]["translations"]
    assert workers[1]["translations"]
    raw = gzip.decompress((folder / "raw" / "test.de.gz").read_bytes()).decode().splitlines()
    assert workers[0]["references"] == raw
    hypotheses = [translations[i] for i in range(len(raw))]
    assert not any("@@" in hypothesis or " ." in hypothesis for hypothesis in hypotheses)
    direct = sacrebleu.corpus_bleu(hypotheses, [raw]).score
    assert direct > 5
    for worker in workers:
        assert worker["tested"]["test/bleu"] == pytest.approx(direct, abs=1e-4)
        assert worker["tested"]["test/loss"] > worker["tested"]["test/nll"] > 0


def test_resumed_training_continues_with_the_next_batch_to_the_same_weights(workers):
    for worker in workers:
        assert worker["resumed ids"] == worker["ids"][worker["stop"] :]
        assert worker["resumed weights"] == worker["weights"]


def test_a_checkpoint_has_its_dictionaries(workers):
    for worker in workers:
        assert worker["opened"]
        assert all(worker["opened"])
        assert "trained with other dictionaries than those in" in worker["other dictionaries"]


def test_translating_does_not_change_what_is_trained(workers):
    for worker in workers:
        before, after = worker["loss around beam search"]
        assert before == after


def test_lightnings_ddp_trains_translation_as_allreduce_does(workers):
    ddp, allreduce = (torch.tensor(workers[0][name]) for name in ("ddp", "allreduce"))
    torch.testing.assert_close(ddp, allreduce, rtol=1e-4, atol=1e-5)
    assert workers[0]["without bleu"] == ["train/loss", "val/loss", "val/nll", "val/perplexity"]


# The experiments ------------------------------------------------------------------------------------------------------


def test_every_experiment_trains(workers, runs):
    from recipes.storage.record import Record

    assert len(runs) >= 10
    for folder, (experiment, *_) in runs.items():
        made = Record.read(folder)
        assert (f"experiment={made.experiment}", made.steps, made.workers) == (experiment, 2, 2)
        assert made.metric in ("test/bleu", "val/nll")
        if made.experiment.startswith("wmt16"):
            weights = torch.load(folder / "checkpoints/weights.ckpt", weights_only=False)["state_dict"]
            assert sum(tensor.numel() for tensor in weights.values()) >= made.parameters
            assert made.paper is not None
            assert {"title", "arxiv", "table", "row", "value", "unit", "unstated"} <= set(made.paper) | {"unit"}


def test_long_sentences_are_left_out_and_counted(folder):
    import numpy as np

    from recipes.translation import TranslationData

    data = TranslationData(folder / "binarized", max_tokens=100, batch_multiple=1)
    data.setup("fit")
    dataset = data.task.dataset("train")
    lengths = np.maximum(dataset.src_sizes, dataset.tgt_sizes)
    data.max_length = limit = int(np.median(lengths))
    longer = int((lengths > limit).sum())
    assert 0 < longer < len(lengths)
    expected = f"{longer} of {len(lengths)} sentences of train have more than {limit} tokens and are left out"
    with pytest.warns(UserWarning, match=expected):
        batches = data.train_dataloader()
    kept = {index for batch in batches.iterator.frozen_batches for index in batch}
    assert kept == set(np.flatnonzero(lengths <= limit))


# What goes wrong ------------------------------------------------------------------------------------------------------


def test_errors_say_what_to_do(folder, tmp_path):
    from recipes.translation import RawText, Translation, TranslationData

    with pytest.raises(FileNotFoundError, match=r"No train\.en\.gz, .*multi30k/dataset.*data\.root"):
        TranslationData(tmp_path, text=RawText()).prepare_data()
    with pytest.raises(FileNotFoundError, match=r"No dict\.en\.txt, .*slowmo-binarize TEXT"):
        TranslationData(tmp_path).prepare_data()
    with pytest.raises(ValueError, match="merges must be a whole number"):
        RawText(merges=0)
    with pytest.raises(ValueError, match=r"knows no architecture 'transformer_huge'.*transformer_tiny"):
        Translation("transformer_huge", torch.optim.Adam)
    with pytest.raises(ValueError, match=r"knows no encoder_layer among its settings. Did you mean .*encoder_layers"):
        Translation("transformer_tiny", torch.optim.Adam, settings={"encoder_layer": 2})
    with pytest.raises(ValueError, match=r"knows no beams among its generation. Did you mean beam"):
        Translation("transformer_tiny", torch.optim.Adam, generation={"beams": 2})
    data = TranslationData(folder / "binarized", max_tokens=1)
    data.setup("fit")
    with pytest.raises(ValueError, match=r"Every sentence of train has more than 1 tokens. Raise data.max_length"):
        data.train_dataloader()
    with pytest.raises(ValueError, match="max_length must be from 1 to max_tokens, which is 5, got 6"):
        TranslationData(folder / "binarized", max_tokens=5, max_length=6)
    (tmp_path / "uneven").mkdir()
    write_text(tmp_path / "uneven")
    with gzip.open(tmp_path / "uneven" / "valid.de.gz", "at") as file:
        file.write("Zu viel.\n")
    with pytest.raises(ValueError, match=r"valid.en.gz has 30 lines and .*valid.de.gz has 31"):
        RawText(merges=5, cache=str(tmp_path / "cache")).binarize(tmp_path / "uneven", "en", "de")
    assert not [path for path in (tmp_path / "cache").iterdir() if not path.name.startswith(".")]
    (tmp_path / "uneven" / "train.de").write_text("Alt.\n")
    with pytest.raises(ValueError, match=r"train.de.gz and train.de beside it have different text. Remove the wrong"):
        RawText().files(tmp_path / "uneven", "en", "de")


def test_references_come_from_the_tokens_where_there_is_no_raw_text(folder):
    from recipes.translation import TranslationData

    data = TranslationData(folder / "binarized")
    data.setup("test")
    raw = gzip.decompress((folder / "raw" / "test.de.gz").read_bytes()).decode().splitlines()
    assert data.references("test") == raw


# Other languages, and files as people have them -----------------------------------------------------------------------


def preprocess(folder: Path, sides: dict[str, list[str]], *options: str) -> Any:
    """Run the preprocessing command with the same sentences in every split, and return the loaded data module."""
    from recipes.translation import TranslationData
    from recipes.translation.__main__ import main

    for split in SIZES:
        for language, lines in sides.items():
            (folder / f"{split}.{language}").write_bytes("".join(line + "\n" for line in lines).encode())
    source, target = sides
    main([str(folder), str(folder / "data"), "--source", source, "--target", target, "--processes", "1", *options])
    data = TranslationData(folder / "data", source, target)
    data.setup("test")
    return data


@pytest.mark.parametrize("options", [["--encoded"], ["--merges", "20"]], ids=["encoded", "raw"])
def test_white_space_within_a_line_does_not_misalign_pairs(options, tmp_path):
    spaces = "\r\t\x0b\x0c\x1c\x85\u2028\u2029\u3000"
    english = [f"house{space}number {n}" for n, space in enumerate(spaces)]
    data = preprocess(tmp_path, {"en": english, "de": [f"Haus {n}" for n in range(len(spaces))]}, *options)
    pairs = data.task.dataset("test")
    found = [(data.decode(pairs.src[n]), data.decode(pairs.tgt[n])) for n in range(len(pairs))]
    assert found == [(f"house number {n}", f"Haus {n}") for n in range(len(spaces))]


SENTENCES = {
    "en": ["The dog's owner didn't see it.", "She isn't here, and he won't wait."],
    "fr": ["L'homme n'a pas dit qu'il part.", "Aujourd'hui, c'est l'été qu'elle préfère."],
    "zh": ["我们今天去市场买新鲜的蔬菜和水果。", "这本书讲的是一个小村庄的历史。"],
    "ja": ["今日は市場へ新鮮な野菜を買いに行きます。", "この本は小さな村の歴史について書いています。"],
    "th": ["วันนี้เราไปตลาดเพื่อซื้อผักสด", "หนังสือเล่มนี้เล่าเรื่องหมู่บ้านเล็ก"],
}


@pytest.mark.filterwarnings("ignore:BLEU for data.target")
@pytest.mark.parametrize(
    ("name", "language"),
    [("en_US", "en"), ("EN", "en"), ("eng_Latn", "en"), ("fr-FR", "fr"), ("zh_CN", "zh"), ("th", "th")],
)
def test_a_perfect_translation_has_bleu_100_however_the_language_is_named(name, language, tmp_path):
    from recipes.translation.languages import corpus_bleu

    data = preprocess(tmp_path, {"de": ["Ein Haus.", "Ein Hund."], name: SENTENCES[language]}, "--merges", "10")
    translations = [data.decode(tokens) for tokens in data.task.dataset("test").tgt]
    assert corpus_bleu(translations, data.references("test"), name) == pytest.approx(100)


@pytest.mark.parametrize(
    ("name", "language", "tokenizer"),
    [("zh", "zh", "zh"), ("zho_Hans", "zh", "zh"), ("tgt", "zh", "char"), ("th", "th", "char"), ("fr", "fr", "13a")],
)
def test_bleu_uses_a_tokenizer_that_can_split_the_target_language(name, language, tokenizer, recwarn):
    from recipes.translation.languages import corpus_bleu, sacrebleu

    references = [f"{sentence} (2024)" for sentence in SENTENCES[language]]  # "zh" and "char" split digits differently
    translations = [sentence[:3] + sentence[4:] for sentence in references]
    expected = sacrebleu.corpus_bleu(translations, [references], tokenize=tokenizer).score
    assert corpus_bleu(translations, references, name) == expected > 50
    assert any("tokenizer 'char'" in str(warning.message) for warning in recwarn) == (tokenizer == "char")


def test_japanese_without_mecab_is_scored_by_characters_with_a_warning(monkeypatch):
    from recipes.translation.languages import corpus_bleu

    monkeypatch.setattr("sacrebleu.tokenizers.tokenizer_ja_mecab.MeCab", None)
    with pytest.warns(UserWarning, match=r"tokenizer 'char'.*pip install 'sacrebleu\[ja\]'"):
        assert corpus_bleu([sentence[1:] for sentence in SENTENCES["ja"]], SENTENCES["ja"], "ja_JP") > 90


def test_binarized_data_serve_both_directions(folder):
    from recipes.translation import TranslationData

    data = TranslationData(folder / "binarized", source="de", target="en")
    data.prepare_data()
    data.setup("test")
    assert data.references("test") == gzip.decompress((folder / "raw/test.en.gz").read_bytes()).decode().splitlines()


@pytest.mark.parametrize("name", ["test.en-de.de.bin", "test.en-de.de.idx", "test.en-de.en.bin"])
@pytest.mark.parametrize("kept", [None, 0, 0.5], ids=["missing", "empty", "truncated"])
@pytest.mark.filterwarnings("ignore:Exception ignored in.*MMapIndexedDataset")  # fairseq's __del__ after the failure
def test_an_incomplete_copy_of_binarized_data_is_named(name, kept, folder, tmp_path):
    from recipes.translation import TranslationData

    path = shutil.copytree(folder / "binarized", tmp_path / "copy") / name
    if kept is None:
        path.unlink()
    else:
        os.truncate(path, int(kept * path.stat().st_size))
    with pytest.raises((FileNotFoundError, ValueError), match=r"copy/test\.en-de\..* Copy"):
        TranslationData(tmp_path / "copy").setup("test")


def test_an_unwritable_cache_names_its_option(folder):
    from recipes.translation import RawText

    with pytest.raises(OSError, match=r"train\.en/cache cannot be written .* Set data\.text\.cache="):
        RawText(merges=5, cache=str(folder / "train.en" / "cache")).binarize(folder / "raw", "en", "de")


# Importing fairseq ----------------------------------------------------------------------------------------------------


def import_it(rank: int, folder: str, conf: str) -> tuple[list[bool], str]:
    import logging
    import warnings

    from hydra import compose, initialize_config_dir
    from hydra.core.config_store import ConfigStore

    def state() -> list:
        root = logging.getLogger()
        return [sorted(ConfigStore.instance().repo), root.handlers[:], root.level, hasattr(torch.jit, "script")]

    before = state()
    import recipes.translation  # noqa: F401

    same = [old == new for old, new in zip(before, state(), strict=True)]
    warnings.simplefilter("error")
    with initialize_config_dir(conf, version_base="1.3"):
        return same, compose("train", ["optimizer=adam"]).optimizer._target_


def test_importing_fairseq_leaves_hydra_logging_and_torch_as_they_were(tmp_path):
    assert run_trainers(1, import_it, str(tmp_path), str(CONF)) == [([True] * 4, "torch.optim.Adam")]


def train_with(rank: int, folder: str, fairseq: str) -> str:
    """What ``slowmo-train`` writes where the module fairseq is another one."""
    from contextlib import redirect_stderr
    from io import StringIO
    from runpy import run_module

    Path(folder, "fairseq.py").write_text(fairseq)
    sys.path.insert(0, folder)
    sys.argv = ["train", "experiment=multi30k/slowmo", f"hydra.run.dir={folder}/run"]
    with redirect_stderr(StringIO()) as written, pytest.raises(SystemExit):
        run_module("recipes.train", run_name="__main__", alter_sys=True)
    return written.getvalue()


@pytest.mark.parametrize(
    ("fairseq", "message"),
    [
        ("import not_there", "'not_there' cannot be imported. Install them with: pip install"),
        (
            "import torch; torch.gone",
            "is incompatible with torch .*AttributeError: module 'torch' has no attribute 'gone'",
        ),
        ("import torch.gone", "is incompatible with torch .*No module named 'torch.gone'"),
    ],
)
def test_where_fairseq_cannot_be_imported_one_sentence_says_so(fairseq, message, tmp_path):
    [written] = run_trainers(1, train_with, str(tmp_path), fairseq)
    command, sentence, *_ = written.splitlines()
    assert command.startswith("Error executing job with overrides")
    assert re.match(f"Translation needs fairseq.*{message}", sentence)
    assert "Traceback" not in written


@pytest.mark.filterwarnings("ignore:1 pairs of")
def test_encoded_text_is_scored_against_the_raw_references_beside_it(tmp_path, capsys):
    (tmp_path / "news.tok.bpe.8.en").write_text("a house\n\na dog\n")
    (tmp_path / "news.tok.bpe.8.de").write_text("ein &quot; Ha@@ us &quot;\nleer\nein Hund\n")
    (tmp_path / "news.de").write_text("ein „Haus“\nleer\nein Hund\n", encoding="utf-8")
    data = preprocess(tmp_path, {"en": ["a dog"], "de": ["ein Hund"]}, "--encoded", "--test", "news.tok.bpe.8")
    assert data.references("test") == ["ein „Haus“", "ein Hund"]
    assert "No raw references" not in capsys.readouterr().out


# Exact evaluation, resuming and units ---------------------------------------------------------------------------------


@pytest.mark.parametrize("processes", [1, 3, 8])
@pytest.mark.parametrize("limits", [{}, {"max_tokens": 160}, {"max_length": 8}, {"test_max_tokens": 8}], ids=str)
def test_every_sentence_is_evaluated_once_with_any_number_of_processes(processes, limits, folder):
    from recipes.translation import TranslationData

    data = TranslationData(folder / "binarized", **limits)
    for stage, split, loader in (("validate", "valid", data.val_dataloader), ("test", "test", data.test_dataloader)):
        data.setup(stage)
        shards = []
        for rank in range(processes):
            data.trainer = SimpleNamespace(world_size=processes, global_rank=rank)
            shards.append([batch["id"].tolist() if batch else [] for batch in loader()])
        assert len(set(map(len, shards))) == 1
        assert sorted(i for shard in shards for batch in shard for i in batch) == list(range(SIZES[split]))


def test_a_sentence_beyond_fairseqs_default_of_1024_positions_is_scored(tmp_path):
    import lightning as L

    from recipes.translation import Translation

    data = preprocess(tmp_path, {"en": ["a dog", "dog " * 1100], "de": ["ein Hund", "Hund " * 1100]}, "--encoded")
    model = Translation("transformer_tiny", torch.optim.Adam, generation={"beam": 1, "max_len_b": 3})
    L.Trainer(accelerator="cpu", logger=False, enable_progress_bar=False).test(model, data, verbose=False)
    assert sorted(dict(model._translations)) == [0, 1]


@pytest.mark.parametrize("skipped", [0, 3])
def test_an_epochs_batches_do_not_depend_on_the_epochs_that_the_process_has_run(skipped, folder):
    from recipes.translation import TranslationData

    data = TranslationData(folder / "binarized", max_tokens=100)
    data.trainer = trainer = SimpleNamespace(world_size=1, global_rank=0)
    data.setup("fit")
    uninterrupted, orders = data.train_dataloader(), []
    for trainer.current_epoch in range(3):
        orders.append([batch["id"].tolist() for batch in uninterrupted])
        resumed = data.train_dataloader()
        resumed.seek(skipped)
        assert [batch["id"].tolist() for batch in resumed] == orders[-1][skipped:]
    assert orders[0] != orders[1] != orders[2]


@pytest.mark.usefixtures("without_rendering")
def test_all_losses_are_in_bits_also_in_the_report_of_an_older_run(folder, tmp_path):
    from recipes.report.runs import find

    words = ["experiment=wmt16/local_adam", f"data.root={folder}/binarized", "data.max_tokens=100", *TINY_TRANSFORMER]
    words += ["trainer.max_epochs=1", "trainer.limit_train_batches=1", "trainer.workers=1", "metric=val/nll"]
    record = train_here(tmp_path, *words)
    bits = record.metrics["train/epoch_loss"]
    assert bits == pytest.approx(record.metrics["train/loss"])
    assert record.inventory["test_sentences"] == SIZES["test"]
    assert record.inventory["references"] == "detokenized"
    older = replace(record, inventory=None, metrics=record.metrics | {"train/epoch_loss": bits * math.log(2)})
    for saved in (record, older):
        saved.write(tmp_path)
        (run,), _ = find([tmp_path])
        assert run.record.metrics == pytest.approx(record.metrics)


@pytest.mark.parametrize(("name", "size"), [("train.tok.clean.bpe.32000", 32768), ("other", 33008)])
def test_only_wmt16s_dictionary_is_cut_to_fairseqs_size(name, size, tmp_path):
    text = "".join(" ".join(f"w{first + i}" for i in range(100)) + "\n" for first in range(0, 33000, 100))
    for language in ("en", "de"):
        (tmp_path / f"{name}.{language}").write_text(text)
    data = preprocess(tmp_path, {"en": ["w1"], "de": ["w2"]}, "--encoded", "--train", name)
    assert len(data.task.target_dictionary) == size


@pytest.mark.parametrize(("scale", "perplexity"), [(1e4, math.inf), (math.nan, math.nan)])
def test_a_diverged_model_is_scored_without_an_error(scale, perplexity, folder):
    module, data, trainer = build(
        str(folder), "auto", devices=1, max_steps=1, limit_val_batches=0, limit_test_batches=1
    )
    trainer.fit(module, datamodule=data)
    module.network.decoder.output_projection.weight.data *= scale
    (metrics,) = trainer.test(module, datamodule=data, verbose=False)
    assert metrics["test/perplexity"] == pytest.approx(perplexity, nan_ok=True)
    assert metrics["test/bleu"] < 1


def test_muon_trains_the_layers_matrices_and_leaves_the_tied_embedding_to_adamw(folder):
    from recipes.training.muon import Muon

    network, data, trainer = build(str(folder), "auto", {"val_beam": None}, devices=1, max_steps=2, limit_val_batches=0)
    network.optimizer = Muon
    trainer.fit(network, datamodule=data)
    state = trainer.optimizers[0].state
    assert {p for p in network.parameters() if "momentum_buffer" in state[p]} == {
        p for p in network.parameters() if p.dim() == 2 and p is not network.network.encoder.embed_tokens.weight
    }
