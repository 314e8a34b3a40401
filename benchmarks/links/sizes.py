"""The shapes of GPT-2's parameters, at full size and at a tenth."""

Shape = tuple[int, ...]


def gpt(vocabulary: int, length: int, layers: int, width: int) -> list[Shape]:
    """Return the shapes of a GPT's parameters: embeddings, blocks, and the last normalization."""
    block = [(width,), (width,), (3 * width, width), (3 * width,), (width, width), (width,), (width,), (width,)]
    block += [(4 * width, width), (4 * width,), (width, 4 * width), (width,)]
    return [(vocabulary, width), (length, width), *block * layers, (width,), (width,)]


MODELS = {"gpt2": gpt(50257, 1024, 12, 768), "gpt2_tenth": gpt(16000, 1024, 12, 240)}
"""GPT-2 has 124 million parameters."""
