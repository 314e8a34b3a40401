"""Loaded once by the fork server, so that no run of a fine-tune waits for transformers' lazy imports."""

import benchmarks.hosts.preload  # noqa: F401  # isort: skip  # it limits the threads before torch is imported

from transformers import AutoModelForCausalLM, Trainer  # noqa: F401
