"""Evaluates the saved weights of a run, or the average of its last checkpoints, on one device.

    slowmo-evaluate outputs/wmt16
    slowmo-evaluate multirun/my_sweep
    slowmo-evaluate outputs/wmt16 --average 5 model.generation.beam=4 model.generation.lenpen=0.6
    slowmo-evaluate outputs/multi30k/checkpoints/last.ckpt data.text.test=test2017
    slowmo-evaluate weights.ckpt experiment=cifar10/sgp data.root=data/cifar10
    slowmo-evaluate outputs/wmt16 --average 5 --export en-de

The model and the data are built from the configuration in the run's folder. Overrides change it as in slowmo-train;
data=NAME replaces the whole data set. A checkpoint outside its run's folder needs experiment=NAME, or model=NAME and
data=NAME. callbacks=average makes a training run keep the checkpoints for --average. weights_only=false loads a
trusted checkpoint that contains Python objects. --export needs no data, and for translation only the checkpoint.

Only the recipes' own classes are built from a run's folder. For any other, add --trust-code, or name it yourself: in an
override, or in a file of --config-dir that you select with experiment=NAME, model=NAME or data=NAME.
"""

import argparse
from pathlib import Path

from recipes.configuration.folders import output_folder


def make_parser() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    parser = argparse.ArgumentParser(
        prog="slowmo-evaluate", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("path", type=Path, help="a run's folder, a sweep's folder for its best run, or a checkpoint")
    parser.add_argument("overrides", nargs="*", help="config overrides, such as model.generation.beam=4")
    parser.add_argument("--average", type=int, default=1, metavar="N", help="average the last N checkpoints")
    parser.add_argument("--split", choices=("test", "val"), default="test", help="data to evaluate on (default: test)")
    parser.add_argument(
        "--save", type=output_folder, metavar="FILE", help="keep the evaluated weights in this new checkpoint"
    )
    parser.add_argument(
        "--export",
        type=output_folder,
        metavar="FOLDER",
        help="write the network to this new folder, for fairseq or torchvision",
    )
    parser.add_argument(
        "--out", type=output_folder, metavar="FILE", help="write the metrics and their inputs to this JSON file"
    )
    parser.add_argument("--trust-code", action="store_true", help="run any code that the run's configuration names")
    parser.add_argument("--config-dir", metavar="FOLDER", help="your own config files, as for slowmo-train")
    return parser
