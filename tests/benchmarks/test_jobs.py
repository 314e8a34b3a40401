"""The benchmark of whole jobs assigns each byte to its phase, in every loop."""

import subprocess
import sys
from pathlib import Path

import pytest

pytest.importorskip("transformers")
pytest.importorskip("peft")

from benchmarks.result_rows import grouped, read_rows
from tests.benchmarks.narrow_gpt2 import MODEL_BYTES, save_model


@pytest.mark.slow
def test_ddp_sends_the_model_at_its_start_and_resume_and_lean_at_its_end(network_rights, tmp_path):
    save_model(tmp_path)
    command = [sys.executable, "-m", "benchmarks.links.jobs", "--model", tmp_path, "--out", tmp_path / "rows.jsonl"]
    options = "--rate 1gbit --steps 5 --batch 1 --held-out 2 --resume --loops lightning fabric transformers"
    words = [*command, *options.split(), "--strategies", "alone", "ddp", "lean"]
    subprocess.run(words, cwd=Path(__file__).parents[2], check=True, timeout=1500)
    runs = grouped(read_rows(tmp_path / "rows.jsonl"), "strategy")
    copies = {"alone": (0, 0, 0), "ddp": (1, 1, 0), "lean": (0, 0, 2 / 4)}  # two hosts, in 8 bits of 32
    for name, expected in copies.items():
        assert len(runs[name]) == 3
        for row in runs[name]:
            sent = [row[f"{phase}_bytes"] / MODEL_BYTES for phase in ("start", "resume", "end")]
            assert sent == pytest.approx(expected, rel=0.15, abs=0.05)  # with the packets' headers
            assert (row["evaluation_bytes"] > 0.1 * MODEL_BYTES) == (name == "lean")
