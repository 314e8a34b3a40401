"""Benchmark problems: data, a model that runs batched over all workers, and an evaluation metric."""

from benchmarks.problems.embeddings import BagOfWords, NewToken, Recommender
from benchmarks.problems.images import Images
from benchmarks.problems.language_model import DistilGPT2
from benchmarks.problems.pretrained import Captions, Photos
from benchmarks.problems.problem import Measure, Problem, Split
from benchmarks.problems.text import Text
from benchmarks.problems.translation import Translation

__all__ = [
    "BagOfWords",
    "Captions",
    "DistilGPT2",
    "Images",
    "Measure",
    "NewToken",
    "Photos",
    "Problem",
    "Recommender",
    "Split",
    "Text",
    "Translation",
]
