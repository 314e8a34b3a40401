"""Fine-tune a pretrained language model with FSDP2 within each worker, and `lean` or `quantized` between the workers.

    python examples/sharded_fine_tuning.py       # one machine: two workers, of two CPU processes or half the GPUs each
    python examples/sharded_fine_tuning.py --strategy quantized_fsdp       # a 4-bit all-reduce at every step
    MASTER_ADDR=first-node MASTER_PORT=29500 NODE_RANK=0 python examples/sharded_fine_tuning.py --nodes 2

On your own model, try "quantized_fsdp" first, and this script's default, "lean_fsdp", if the link is still too slow.

On several nodes, start it on each with its NODE_RANK, or with srun; each node is then one worker. It downloads
DistilGPT2 (353 MB) from Hugging Face, and trains on Python's help texts. On CPUs it needs about 11 GB of memory.
"""

import argparse
from pydoc_data.topics import topics

import lightning as L
import torch
from torch.distributed.fsdp import FSDPModule, MixedPrecisionPolicy, fully_shard
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, AutoTokenizer

from lightning_slowmo import QuantizedModelParallelStrategy, SlowMoModelParallelStrategy

LENGTH, VALIDATED = 32, 16  # tokens per sample; samples

ON_ONE_MACHINE = {  # the names alone make one worker of each machine
    "lean_fsdp": lambda: SlowMoModelParallelStrategy("lean", workers=2),
    "quantized_fsdp": lambda: QuantizedModelParallelStrategy(workers=2),
}


class LanguageModel(L.LightningModule):
    """Any causal language model of transformers."""

    def __init__(self, name):
        super().__init__()
        self.net = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32, use_cache=False).train()

    def configure_model(self):
        if isinstance(self.net, FSDPModule):  # Lightning calls this before each fit and each validate
            return
        mesh = self.device_mesh["data_parallel"]  # this worker's processes only
        policy = MixedPrecisionPolicy(torch.bfloat16 if mesh.device_type == "cuda" else None, torch.float32)
        blocks = [part for part in self.net.modules() if type(part).__name__ in self.net._no_split_modules]
        for part in (*blocks, self.net):  # the tied embeddings stay together, in the root
            fully_shard(part, mesh=mesh, mp_policy=policy)

    def training_step(self, tokens):
        return self.net(input_ids=tokens, labels=tokens).loss

    def validation_step(self, tokens):
        self.log("loss", self.training_step(tokens), sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=5e-5, fused=True)


def main():
    """Fine-tune, and print the validation loss before and after."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="distilbert/distilgpt2", help="a name on Hugging Face, or a folder")
    parser.add_argument("--strategy", choices=ON_ONE_MACHINE, default="lean_fsdp")
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--steps", type=int, default=24)
    given = parser.parse_args()
    L.seed_everything(1, verbose=False)
    tokens = AutoTokenizer.from_pretrained(given.model)("".join(topics.values()), verbose=False)["input_ids"]
    samples = torch.tensor(tokens).unfold(0, LENGTH, LENGTH)
    validation, training = samples[torch.randperm(len(samples))].tensor_split([VALIDATED])
    on_gpus, one_machine = torch.cuda.device_count() > 1, given.nodes == 1
    cpu_processes = 4 if one_machine else 2
    trainer = L.Trainer(
        strategy=ON_ONE_MACHINE[given.strategy]() if one_machine else given.strategy,
        accelerator="cuda" if on_gpus else "cpu",
        devices="auto" if on_gpus else cpu_processes,
        num_nodes=given.nodes,
        max_steps=given.steps,
        gradient_clip_val=1.0,
        logger=False,
        enable_checkpointing=False,
    )
    model = LanguageModel(given.model)
    (before,) = trainer.validate(model, DataLoader(validation, 4), verbose=False)
    trainer.fit(model, DataLoader(training, 1, shuffle=True))
    report = trainer.strategy.report
    (after,) = trainer.validate(model, DataLoader(validation, 4), verbose=False)
    trainer.print(
        f"loss {before['loss']:.3f} -> {after['loss']:.3f}; the syncs sent {report.payload_bytes / 1e6:.1f} MB"
    )


if __name__ == "__main__":
    main()
