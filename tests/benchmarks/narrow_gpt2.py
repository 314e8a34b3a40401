"""A small model that the benchmarks of fine-tuning load in place of a pretrained one."""

import pytest
import torch

transformers = pytest.importorskip("transformers")

MODEL_BYTES = 4 * 1_238_016
"""Its size in float32."""


def save_model(folder, dtype=torch.float32):
    """Save the model with its tokenizer."""
    transformers.set_seed(0)
    transformers.GPT2LMHeadModel(transformers.GPT2Config(n_embd=24, n_layer=1)).to(dtype).save_pretrained(folder)
    transformers.AutoTokenizer.from_pretrained("distilbert/distilgpt2").save_pretrained(folder)
