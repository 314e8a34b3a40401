"""A recipe's model in other programs: through ``load_model``, and exported for fairseq and torchvision."""

import io
import json
import shutil
import subprocess
import textwrap
from pathlib import Path

import pytest
import torch
from hydra import compose, initialize
from torchvision.datasets import ImageFolder

import recipes.images.networks
from lightning_slowmo.recipes.evaluate import load_model, main
from recipes.training import job
from tests.harness import busy
from tests.preloaded import python
from tests.recipes.data import write_tree
from tests.recipes.small_runs import configuration, train_here
from tests.strategies.models import trainer

WITHOUT_US = """
import sys

ours = "lightning_slowmo", "recipes", "lightning"
sys.modules.update(dict.fromkeys([*ours, *(name for name in sys.modules if name.split(".")[0] in ours)]))
"""

TORCHVISION = """
import torch, torchvision

network = torchvision.models.resnet50(num_classes=10).eval()
network.load_state_dict(torch.load("exported/model.pt"), strict=True)
with torch.no_grad():
    torch.save(network(torch.load("images.pt")), "logits.pt")
"""

FAIRSEQ = """
import json, pathlib, shutil

from fairseq.checkpoint_utils import load_model_ensemble
from fairseq.models.transformer import TransformerModel

load_model_ensemble(["exported/model.pt"])
translator = TransformerModel.from_pretrained(shutil.move("exported", "moved")).eval()
lines = pathlib.Path("test.en").read_text().splitlines()
found = [[translator.encode(line).tolist(), translator.translate(line, beam=4)] for line in lines]
pathlib.Path("found.json").write_text(json.dumps(found))
"""


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run_without_us(program, first=""):
    subprocess.run([python(), "-c", first + WITHOUT_US + program], check=True, timeout=300 * busy())


def test_the_recipes_modules_are_the_same_under_both_names():
    from lightning_slowmo.recipes.images import networks

    assert networks is recipes.images.networks


def test_a_loaded_model_and_its_export_have_the_loss_that_the_run_recorded(tmp_path):
    record = train_here(tmp_path / "run", "callbacks=weights", "trainer.max_epochs=1", "model.network.hidden=16")
    main(["run", "--export", "exported", "--save", "alone.ckpt"])
    with initialize(version_base="1.3"):  # as in a script with a Hydra configuration of its own
        models = [load_model("run"), load_model("alone.ckpt", "model=mlp", "model.network.hidden=16")]
        assert compose(overrides=["+own=1"]) == {"own": 1}
    network = recipes.images.networks.mlp(hidden=16)
    network.load_state_dict(torch.load("exported/model.pt"))
    images = torch.randn(4, 1, 8, 8)
    assert all(not model.training and torch.equal(model(images), network(images)) for model in models)
    _, data = job.build(configuration(tmp_path, []))
    scores = trainer(1, "auto").test(models[0], datamodule=data, verbose=False)
    assert scores[0]["test/loss"] == pytest.approx(record.metrics["test/loss"])
    with pytest.raises(SystemExit, match="2"):  # argparse's code: the folder exists
        main(["run", "--export", "exported"])


def exported(capsys):
    """Export the run, and return the names that the printed code defines."""
    capsys.readouterr()
    main(["run", "--export", "exported"])
    names = {}
    exec(textwrap.dedent(capsys.readouterr().out.split("\n\n")[1]), names)
    return names


@pytest.mark.parametrize(
    "data",
    [["data=cifar10", "data.cache=cache"], ["data=imagenet", "data.size=32", "data.resize=40", "data.num_workers=0"]],
)
def test_the_printed_code_takes_an_image_file_to_the_logits_of_the_run(data, tmp_path, capsys):
    write_tree(tmp_path / "images", train=2, held_out=1)
    words = ["model=strided_cnn", "model.network.widths=[4,8]", *data, "data.root=images", "data.batch_size=2"]
    record = train_here(tmp_path / "run", *words, "trainer.max_epochs=1")
    names = exported(capsys)
    images = ImageFolder("images/test", names["preprocess"])
    logits = names["network"](torch.stack([image for image, _ in images]))
    loss = torch.nn.functional.cross_entropy(logits, torch.tensor(images.targets))
    assert loss.item() == pytest.approx(record.metrics["test/loss"], rel=1e-3)
    assert json.loads(Path("exported/preprocessing.json").read_text())["std"] == names["preprocess"].transforms[-1].std


def test_the_printed_code_builds_a_network_that_its_module_constructs(tmp_path, capsys):
    train_here(tmp_path / "run", "experiment=text/slowmo", "model.layers=1", "data.length=8", "trainer.max_epochs=1")
    tokens = torch.arange(8)[None]
    assert torch.equal(exported(capsys)["network"](tokens), load_model("run").network(tokens))


@pytest.mark.slow
def test_torchvision_loads_an_exported_resnet_strictly_and_computes_the_same_logits(tmp_path):
    write_tree(tmp_path / "images", train=2, held_out=1)
    words = ["model=resnet50", "model.network.num_classes=10", "data=cifar10", "data.root=images", "data.cache=cache"]
    words += ["data.batch_size=2", "trainer.limit_train_batches=1", "trainer.max_epochs=1", "strategy=local_sgd"]
    train_here(tmp_path / "run", *words, "callbacks=weights")
    main(["run", "--export", "exported"])
    torch.save(images := torch.randn(2, 3, 32, 32), "images.pt")
    run_without_us(f"import torch; torch.set_num_threads({torch.get_num_threads()})" + TORCHVISION)
    with torch.no_grad():
        assert torch.equal(torch.load("logits.pt"), load_model("run")(images))


@pytest.mark.slow
def test_fairseq_opens_an_exported_model_and_translates_raw_text_as_the_recipe_does(tmp_path):
    pytest.importorskip("fairseq_cli", reason="needs the translation extra")
    nouns = {"dog's": "Hund", "t-shirt": "Hemd", "salt & pepper": "Salz", "tree": "Baum"}
    for split in ("train", "valid", "test"):
        Path(f"{split}.en").write_text("".join(f"A {a}, no {b}.\n" for a in nouns for b in nouns))
        Path(f"{split}.de").write_text("".join(f"Ein {nouns[a]}, kein {nouns[b]}.\n" for a in nouns for b in nouns))
    words = ["model=transformer_tiny", "data=multi30k", f"data.root={tmp_path}", f"++data.text.cache={tmp_path}/cache"]
    words += ["data.text.valid=valid", "data.text.test=test", "data.text.merges=20", "data.num_workers=0"]
    words += ["optimizer=adam", "optimizer.lr=0.003", "strategy=local_sgd", "trainer.workers=1", "metric=test/bleu"]
    train_here(tmp_path / "run", *words, "trainer.max_epochs=40", "callbacks=weights")
    main(["run", "--export", "exported"])
    run_without_us(FAIRSEQ, first="import lightning_slowmo.recipes.translation")  # as the manual says

    model, (_, data) = load_model("run"), job.build(configuration(tmp_path, ["trainer=simulated", *words]))
    data.setup("test")
    expected = {}
    for batch in data.test_dataloader():
        for index, tokens in zip(batch["id"].tolist(), model.translate(batch), strict=True):
            expected[index] = [data.task.dataset("test").src[index].tolist(), data.decode(tokens)]
    assert len({text for _, text in expected.values()}) > 3, "the translations depend on the source"
    assert dict(enumerate(json.loads(Path("found.json").read_text()))) == expected


def test_an_image_model_is_exported_without_its_data(tmp_path, capsys):
    write_tree(tmp_path / "images", train=2, held_out=1)
    words = ["model=strided_cnn", "data=cifar10", "data.root=images", "data.cache=cache", "data.batch_size=2"]
    train_here(tmp_path / "run", *words, "trainer.max_epochs=1", "callbacks=weights")
    shutil.rmtree("images")
    main(["run", "--export", "exported"])
    assert Path("exported/model.pt").is_file()
    assert "was not evaluated: There is no images" in capsys.readouterr().out
    with pytest.raises(SystemExit, match="There is no images"):
        main(["run", "--export", "again", "--out", "scores.json"])


def test_a_translation_checkpoint_alone_is_exported_and_translates_plain_text(tmp_path, monkeypatch, capsys):
    pytest.importorskip("fairseq_cli", reason="needs the translation extra")
    from recipes.translation import RawText, translate

    pairs = {"A dog, please.": "Ein Hund, bitte.", "Two trees.": "Zwei Bäume."}
    for split in ("train", "valid", "test"):
        Path(f"{split}.en").write_text("".join(f"{line}\n" for line in pairs) * 4)
        Path(f"{split}.de").write_text("".join(f"{line}\n" for line in pairs.values()) * 4, encoding="utf-8")
    RawText(merges=10).write(".", "en", "de", tmp_path / "bin")
    for language in ("en", "de"):  # as in the dictionaries of pretrained models
        with Path(f"bin/dict.{language}.txt").open("a") as file:
            file.write("<s> 1 #fairseq:overwrite\n")
    words = ["model=transformer_tiny", "data=wmt16_en_de", "data.root=bin", "data.num_workers=0", "optimizer=adam"]
    words += ["optimizer.lr=0.003", "strategy=local_sgd", "trainer.workers=1", "metric=val/nll", "callbacks=weights"]
    train_here(tmp_path / "run", *words, "trainer.max_epochs=40", "trainer.check_val_every_n_epoch=40")
    shutil.rmtree("bin")
    main(["run", "--export", "of_the_run"])
    main([shutil.move("run/checkpoints/weights.ckpt", "alone.ckpt"), "--export", "exported"])
    assert Path("of_the_run/bpecodes").read_text() == Path("exported/bpecodes").read_text()
    capsys.readouterr()
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO("\n\n".join(pairs).encode())))
    translate.main(["exported"])
    assert capsys.readouterr().out == "\n\n".join(pairs.values()) + "\n"
    piped = "\r\n".join(["A dog, ple\u00adase.", "dog " * 1024, "Two trees."]).encode("utf-8-sig")
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(piped), "utf-8"))
    with pytest.raises(SystemExit, match=r"^Line 2 was left blank: it has \d+ tokens, and the model takes 1024"):
        translate.main(["exported"])
    assert capsys.readouterr().out == "\n\n".join(pairs.values()) + "\n"

    call = "open('ran', 'w').close() or 1"
    checkpoint, export = torch.load("alone.ckpt"), torch.load("exported/model.pt")
    checkpoint["hyper_parameters"]["settings"]["adaptive_softmax_cutoff"] = call
    torch.save(checkpoint, "edited.ckpt")
    with pytest.raises(SystemExit, match=r"adaptive_softmax_cutoff=.*--trust-code"):
        main(["edited.ckpt", "--export", "edited"])
    for section, key, value in ("model", "adaptive_softmax_cutoff", call), ("task", "_name", "language_modeling"):
        config = export["cfg"] | {section: export["cfg"][section] | {key: value}}
        torch.save(export | {"cfg": config}, "exported/model.pt")
        with pytest.raises(SystemExit, match=f"{key}=.*--trust-code"):
            translate.main(["exported"])
    assert not Path("ran").exists()
