"""A kernel that keeps a GPU's stream busy for a given time, on a single warp."""

import triton
import triton.language as tl


def hold(seconds: float) -> None:
    """Delay the current stream. ``torch.cuda._sleep`` counts cycles instead, whose length follows the card's load."""
    _spin[(1,)](round(1e9 * seconds), num_warps=1)


@triton.jit(do_not_specialize=["nanoseconds"])
def _spin(nanoseconds: int) -> None:
    start = tl.extra.cuda.globaltimer()
    now = start
    while now - start < nanoseconds:
        now = tl.extra.cuda.globaltimer()
