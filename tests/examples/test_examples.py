"""Every file in examples runs, and does what it says: ``make examples``."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
import torch

from benchmarks.hosts.network import Network
from tests.docs.pages import blocks_of
from tests.harness import free_port
from tests.preloaded import python, search_path

pytestmark = pytest.mark.examples

EXAMPLES = Path(__file__).parents[2] / "examples"
LIMIT = 1200
"""Seconds. On two idle cores the slowest, fine_tuning.py, takes about 440."""


def run(folder: Path, *arguments: str, launcher: tuple[str, ...] = ()) -> str:
    """Run a file of examples in a folder, with Python or a launcher of its, and return what it printed.

    Raises:
        AssertionError: with its output, if it fails.
    """
    environment = {**os.environ, "PYTHONPATH": str(EXAMPLES.parent)}
    command = [python(), *launcher, str(EXAMPLES / arguments[0]), *arguments[1:]]
    done = subprocess.run(command, cwd=folder, env=environment, timeout=LIMIT, text=True, capture_output=True)
    assert done.returncode == 0, f"{done.stdout[-4000:]}\n{done.stderr[-4000:]}"
    assert "DivergenceWarning" not in done.stderr, done.stderr[-4000:]
    assert "without no_sync" not in done.stderr, done.stderr[-4000:]
    return done.stdout


def numbers(text: str) -> list[float]:
    """All numbers of a text, without the commas in them."""
    return [float(number) for number in re.findall(r"\d+(?:\.\d+)?", text.replace(",", ""))]


def test_every_example_is_tested():
    here = Path(__file__).read_text()
    assert not [file.name for file in EXAMPLES.iterdir() if file.is_file() and f'"{file.name}"' not in here]


def test_the_quickstart_sends_a_twelfth_of_ddps_bytes_and_saves_its_plot(tmp_path: Path):
    printed = run(tmp_path, "quickstart.py")
    sent = {row.split()[0]: float(row.split()[4]) for row in printed.splitlines() if " % " in row}
    assert set(sent) == {"ddp", "quantized", "local_sgd", "slowmo", "lean", "choco_sgd"}
    assert "ESTIMATED speed-up" in printed
    assert sent["ddp"] / sent["quantized"] == pytest.approx(32 / 4.25, rel=0.03)  # vectors are sent exactly
    assert sent["ddp"] / sent["slowmo"] == pytest.approx(12, rel=0.01)
    assert (tmp_path / "quickstart.png").exists()


@pytest.mark.usefixtures("link")
def test_behind_the_link_the_quickstart_measures_its_speed_up_at_ddps_accuracy(tmp_path: Path):
    printed = run(tmp_path, "slow_link.py", sys.executable, str(EXAMPLES / "quickstart.py"), "--behind-link")
    rows = [numbers(row) for row in printed.splitlines() if " % " in row]
    ddp_accuracy, _, ddp_megabytes, ddp_seconds, _ = rows[0]
    assert "ESTIMATED" not in printed
    assert ddp_seconds > 8 * ddp_megabytes / 25
    for accuracy, _, _, seconds, speed_up in rows[1:]:
        assert accuracy > ddp_accuracy - 1.2
        assert speed_up == pytest.approx(ddp_seconds / seconds, rel=0.06)  # all three are rounded


def test_elastic_training_survives_failures_and_plots_them(tmp_path: Path):
    printed = run(tmp_path, "elastic.py")
    assert re.findall(r"^\w+ (?:joins|is killed|resumes)$", printed, re.MULTILINE) == [
        "A is killed",
        "D joins",
        "B resumes",
    ]
    losses = [float(line.split()[1]) for line in (tmp_path / "D.txt").read_text().splitlines()[:-1]]
    assert sum(losses[-20:]) / 20 < 1  # 2.3 by guessing
    assert (tmp_path / "elastic.png").exists()


def test_two_machines_train_together(network_rights, tmp_path: Path):
    """With networks of their own, where this machine's name leads each to itself."""
    with Network(hosts=2, rate=1e9) as network:
        usual = {name: value for name, value in os.environ.items() if name != "GLOO_SOCKET_IFNAME"}
        usual |= {"MASTER_ADDR": network.address(0), "MASTER_PORT": "29500"}
        machines = [
            subprocess.Popen(
                ["ip", "netns", "exec", network.name(rank), sys.executable, str(EXAMPLES / "two_machines.py")],
                cwd=tmp_path,
                env={**usual, "NODE_RANK": str(rank)},
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                text=True,
            )
            for rank in (0, 1)
        ]
        try:
            (first, warned), (second, _) = (machine.communicate(timeout=LIMIT) for machine in machines)
        finally:
            for machine in machines:
                machine.kill()
    assert numbers(first.splitlines()[-1])[0] > 85  # 25 by guessing
    assert "accuracy" not in second
    assert "DivergenceWarning" not in warned


@pytest.mark.parametrize("name", ["quantized", "slowmo", "lean"])
def test_the_examples_learn_under_each_main_strategy_by_the_flag_alone(name: str, tmp_path: Path):
    *epochs, report = run(tmp_path, "fabric.py", "--strategy", name).splitlines()
    assert [numbers(line)[0] for line in epochs] == [4, 5, 6, 7, 8]  # it resumes after the fourth
    assert numbers(epochs[-1])[1] > 80  # 10 by guessing
    assert report.startswith("SyncReport(bytes_sent=")
    assert numbers(report)[0] > 0

    printed = run(tmp_path, "cli.py", "fit", "--config", str(EXAMPLES / "cli.yaml"), f"--trainer.strategy={name}")
    accuracy, syncs = numbers(printed)
    assert accuracy > 80
    assert syncs > 10

    suffix = "_find_unused_parameters_true" if name == "quantized" else ""
    before, after, syncs, sent = numbers(run(tmp_path, "gan.py", "--strategy", name + suffix))
    assert after < 0.5 * before
    assert syncs > 10
    assert sent > 1


def test_hugging_faces_trainer_learns_with_one_callback(tmp_path: Path):
    pytest.importorskip("transformers")
    pytest.importorskip("accelerate")
    launcher = ("-m", "torch.distributed.run", "--nproc-per-node", "2")
    names = "ddp", "quantized", "local_sgd", "slowmo", "lean"
    printed = run(tmp_path, "transformers_trainer.py", "--strategies", *names, launcher=launcher)
    losses = {name: numbers(row)[:4] for name, row in re.findall(r"^(\w+): loss (.*)$", printed, re.MULTILINE)}
    for name in names:
        assert losses[name] == sorted(losses[name], reverse=True)
    for name in ("quantized", "local_sgd"):
        assert losses[name][-1] < 1.1 * losses["ddp"][-1]


@contextmanager
def two_hosts(folder: Path, *arguments: str):
    """Run the commands of the guide to fine-tuning, each in a folder of its own."""
    guide, port = EXAMPLES.parent / "docs" / "how-to" / "fine-tuning.md", free_port()
    commands = next(block for block in blocks_of(guide) if "lora_on_two_hosts.py" in block.body).commands()
    environment = {**os.environ, "PYTHONPATH": str(EXAMPLES.parent), "PATH": search_path()}
    with ExitStack() as stack:
        hosts = []
        for rank, (command, _) in enumerate(commands):
            *launcher, script = command.split()
            words = [*launcher, f"--master-port={port}", str(EXAMPLES.parent / script), "--cpu", *arguments]
            (own := folder / str(rank)).mkdir(parents=True, exist_ok=True)
            log = stack.enter_context((own / "log").open("w"))
            hosts.append(stack.enter_context(subprocess.Popen(words, cwd=own, env=environment, stdout=log, stderr=log)))
            stack.callback(hosts[-1].terminate)
        yield hosts


@pytest.mark.parametrize("strategy", ["quantized", "lean"])
def test_lora_on_two_hosts_stops_resumes_and_exports(strategy: str, tmp_path: Path):
    transformers, peft = pytest.importorskip("transformers"), pytest.importorskip("peft")
    transformers.set_seed(0)
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2}
    narrow = transformers.LlamaConfig(vocab_size=49152, **sizes)
    transformers.LlamaForCausalLM(narrow).save_pretrained(base := tmp_path / "base")
    transformers.AutoTokenizer.from_pretrained("HuggingFaceTB/SmolLM2-135M").save_pretrained(base)
    arguments, out = ("--model", str(base), "--strategy", strategy, "--steps", "30"), Path("outputs", "lora")

    def finish(name: str) -> Path:
        with two_hosts(tmp_path / name, *arguments) as hosts:
            assert [host.wait(LIMIT) for host in hosts] == [0, 0], (tmp_path / name / "0" / "log").read_text()
        return tmp_path / name

    with two_hosts(tmp_path / "stopped", *arguments) as hosts:
        saved = [tmp_path / "stopped" / rank / out / "checkpoint-24" / "trainer_state.json" for rank in "01"]
        deadline = time.monotonic() + LIMIT
        while not all(file.exists() for file in saved):
            assert time.monotonic() < deadline
            assert hosts[0].poll() is None, (tmp_path / "stopped" / "0" / "log").read_text()
            time.sleep(0.01)
        hosts[1].send_signal(signal.SIGINT)
        assert all(host.wait(LIMIT) for host in hosts)
    saved[1].unlink()  # as if the second host had been stopped during that save
    whole, resumed = finish("whole"), finish("stopped")
    adapters = [file.read_bytes() for job in (whole, resumed) for file in job.glob(f"*/{out}/adapter/*.safetensors")]
    assert adapters == [adapters[0]] * 4
    logs = [(job / "0" / "log").read_text() for job in (whole, resumed)]
    syncs = [int(re.search(r"(\d+) (syncs|quantized all-reduces).* would have sent", log)[1]) for log in logs]
    assert syncs == ([30, 18] if strategy == "quantized" else [15, 9])  # from step 12

    load, tokens = transformers.AutoModelForCausalLM.from_pretrained, torch.arange(16)[None]
    merged, adapted = (
        load(whole / "1" / out / "model"),
        peft.PeftModel.from_pretrained(load(base), whole / "1" / out / "adapter"),
    )
    torch.testing.assert_close(merged(tokens).logits, adapted(tokens).logits)
    assert not torch.allclose(merged(tokens).logits, load(base)(tokens).logits, atol=1e-3)


def test_a_pretrained_network_learns_in_120_steps(tmp_path: Path):
    rows = run(tmp_path, "fine_tuning.py").splitlines()[-3:]
    accuracy, sent = zip(*(numbers(row)[:2] for row in rows), strict=True)
    assert min(accuracy) > 90  # 10 by guessing
    assert sent[0] > 10 * sent[1] > 30 * sent[2]


@pytest.mark.parametrize(("strategy", "bits"), [("lean_fsdp", (2 + 4 / 3) * 3), ("quantized_fsdp", 12 * 4.25)])
def test_a_sharded_language_model_learns(strategy: str, bits: float, tmp_path: Path):
    """With a narrow GPT-2, because four processes of the example's default need 11 GB."""
    transformers = pytest.importorskip("transformers")
    transformers.set_seed(0)
    transformers.GPT2LMHeadModel(transformers.GPT2Config(n_embd=24, n_layer=2)).save_pretrained(tmp_path)
    transformers.AutoTokenizer.from_pretrained("distilbert/distilgpt2").save_pretrained(tmp_path)
    printed = run(tmp_path, "sharded_fine_tuning.py", "--model", str(tmp_path), "--steps", "12", "--strategy", strategy)
    before, after, sent = numbers(printed.splitlines()[-1])
    assert after < before
    assert sent == pytest.approx(1.25 * bits / 8, rel=0.1)  # 1.25 million; lean sends all twice, then four thirds


def test_the_command_line_takes_the_file_and_overrides(tmp_path: Path):
    arguments = ["cli.py", "fit", "--config", str(EXAMPLES / "cli.yaml")]
    accuracy, syncs = numbers(run(tmp_path, *arguments))
    assert accuracy > 80
    more = numbers(run(tmp_path, *arguments, "--trainer.strategy.init_args.algorithm.init_args.sync_every=24"))
    assert more[1] < syncs


def test_the_custom_algorithm_reduces_to_local_sgd(tmp_path: Path):
    printed = run(tmp_path, "own_algorithm.py")
    assert "it is Local SGD: True" in printed
    assert numbers(printed.splitlines()[0])[-1] > 0


def test_diloco_sends_a_fraction_of_ddps_bytes_over_a_slow_link(network_rights, tmp_path: Path):
    rows = run(tmp_path, "diloco_over_slow_links.py").splitlines()
    megabytes = {row.split()[0]: numbers(row)[1] for row in rows[1:]}
    assert 0 < megabytes["diloco"] < 0.25 * megabytes["ddp"]


def test_a_plain_script_becomes_a_sweep_with_wandb_and_a_report(tmp_path: Path):
    """Runs the three commands of the example's docstring."""
    folder = shutil.copytree(EXAMPLES / "own_model", tmp_path / "own_model")
    commands = re.findall(r"^    (\S.*?) +#", (folder / "my_project.py").read_text(), re.MULTILINE)
    environment = {**os.environ, "PYTHONPATH": str(EXAMPLES.parent), "PATH": search_path()}
    assert len(commands) == 3
    for command in commands:
        done = subprocess.run(
            command.split(), cwd=folder, env=environment, timeout=LIMIT, text=True, capture_output=True
        )
        assert done.returncode == 0, f"{done.stdout[-4000:]}\n{done.stderr[-4000:]}"
    records = [json.loads(file.read_text()) for file in folder.glob("multirun/*/*/*/result.json")]
    assert [record["steps"] for record in records] == [5 * 1408 // (2 * 16)] * 4
    assert len({record["settings"]["model.lr"] for record in records}) == 4
    assert max(record["value"] for record in records) > 0.85  # 0.1 by guessing
    assert len(list(folder.glob("multirun/*/*/*/wandb/offline-run-*"))) == 4
    assert "<h1>search</h1>" in (folder / "report" / "index.html").read_text()


def test_the_notebook_runs_from_top_to_bottom(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    nbclient, nbformat = pytest.importorskip("nbclient"), pytest.importorskip("nbformat")
    monkeypatch.setenv("PYTHONPATH", str(EXAMPLES.parent))
    notebook = nbformat.read(EXAMPLES / "notebook.ipynb", 4)
    assert not [cell for cell in notebook.cells if cell.get("outputs")]  # outputs would go stale
    here = {"metadata": {"path": str(tmp_path)}}
    nbclient.NotebookClient(notebook, timeout=LIMIT, kernel_name="python3", resources=here).execute()
    printed = json.dumps([output for cell in notebook.cells for output in cell.get("outputs", [])])
    logged, by_hand = re.search(r"accuracy ([\d.]+)%.*here: ([\d.]+)%", printed).groups()
    assert float(logged) > 80
    assert logged == by_hand
    assert "DivergenceWarning" not in printed
