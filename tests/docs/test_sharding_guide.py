"""The code of the sharding guide runs as it is printed, on two nodes of two CPU processes."""

import os
import warnings

import pytest
import torch
import torch.distributed as dist

from tests.docs.pages import ROOT, blocks_of
from tests.harness import run_trainers
from tests.strategies.hybrid_fits import join_two_nodes, whole

pytestmark = [pytest.mark.docs, pytest.mark.processes]

PRETRAINED = "HuggingFaceTB/SmolLM2-135M-Instruct"


def code_of(page, text):
    """Return the blocks of a page that have a text in their body or in their comment."""
    blocks = blocks_of(ROOT / "docs" / "how-to" / page)
    return [compile(block.body, str(block), "exec") for block in blocks if text in f"{block.body} {block.wishes}"]


def run_guide(rank, folder):
    from transformers import TrainingArguments

    join_two_nodes(rank)
    os.chdir(folder)
    names = {"__name__": "__page__"}
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for code in code_of("sharding.md", "test_sharding_guide.py"):
            exec(code, names)
        module = names["Module"]()
        module.test_step = module.training_step
        trainer = names["L"].Trainer(strategy="quantized_fsdp", **names["cluster"])
        trainer.fit(module, names["DataLoader"](names["samples"], 2))
        trainer.test(module, names["DataLoader"](names["samples"], 2), verbose=False)
        for code in code_of("other-loops.md", 'SlowMoCallback("quantized")'):
            exec(code, names)
        arguments = TrainingArguments("by-trainer", max_steps=1, save_strategy="no", use_cpu=True, report_to="none")
        data = [{"input_ids": row, "labels": row} for row in names["samples"]]
        names["train_sharded"](PRETRAINED, arguments, data, 2, 2)
    dist.barrier()
    return {
        "weights": whole(names["fine_tuning"].net.named_parameters()),
        "warnings": "\n".join(str(each.message) for each in caught),
    }


def test_the_guide_trains_and_exports_without_a_warning_of_its_own(tmp_path):
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
    small = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=256, tie_word_embeddings=True, **sizes))
    small.save_pretrained(tmp_path / PRETRAINED)  # a folder of that name takes the place of the download
    ranks = run_trainers(4, run_guide, tmp_path, limit=600)
    exported = dict(transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "fine-tuned").named_parameters())
    assert not exported["model.norm.weight"].equal(small.model.norm.weight)
    for found in ranks:
        torch.testing.assert_close(found["weights"], exported, rtol=0, atol=0)
        for text in ("same first batch", "differs between the workers"):
            assert text not in found["warnings"]
