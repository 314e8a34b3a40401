"""How each row of the papers' tables is shortened, and what its logs must show.

All figures come from the papers and from the comments in ``conf/experiment``. None is computed by the package. Steps
count from 0, as in the logs. A warm-up of W steps from the fraction f starts at f + (1 - f) / (W + 1).
"""

from dataclasses import dataclass


@dataclass(frozen=True)
class Row:
    """What the logs of one row must show.

    Attributes:
        peak: the highest learning rate.
        syncs: the number of syncs.
        bits: the payload that a worker sends in the whole run, in bits per parameter, if no trigger skips a message.
        slow_updates: the number of slow updates. One that falls on the last step is not taken.
        beta: the slow momentum factor of the last slow update.
        tolerance: the relative tolerance of ``bits``.
        freeze: the numbers of steps after which APMSqueeze may freeze its second moment.
    """

    peak: float
    syncs: int
    bits: float
    slow_updates: int = 0
    beta: float | None = None
    tolerance: float = 0.005
    freeze: tuple[int, ...] = ()


def compressed(peak: float, syncs: int, bits: float) -> Row:
    """Return a row whose messages also hold a scale, a seed or a rounded-up count for each of the tiny tensors."""
    return Row(peak, syncs, bits, tolerance=0.05)


@dataclass(frozen=True, eq=False)
class Rehearsal:
    """Rows of a table that are shortened alike.

    Attributes:
        table: the file of ``conf/table``.
        workers: the number of simulated workers.
        images: the number of training images; None for translation.
        overrides: the config overrides that shorten the runs.
        steps: the number of steps that result.
        rates: the learning rate at some steps, as a fraction of its peak.
        rows: what each experiment must show.
    """

    table: str
    workers: int
    images: int | None
    overrides: str
    steps: int
    rates: dict[int, float]
    rows: dict[str, Row]


# The copies of a message that a worker sends in one sync. With two workers, an all-reduce sends one.
ALL_REDUCE, PEER, RING = 4 / 3, 1, 2  # of three workers

FLOAT = 32
THREE_BITS = 3 + 32 / 512  # and a scale for each 512 elements
FOUR_BITS = (150 * (4 * 64 + 16) + 267 * FLOAT) / 9738  # 148 groups and 266 exact elements, padded for three owners
SIGNS_OF_TOP_1 = 0.01 * (1 + 8.6) + 0.02  # a sign and an Elias-Fano index for each, and five tensors' scales

RARE_VALIDATION = "trainer.check_val_every_n_epoch=25"

# SlowMo, Table 1 ------------------------------------------------------------------------------------------------------

CIFAR10 = Rehearsal(
    "cifar10", 3, 1536, f"trainer.limit_train_batches=2 {RARE_VALIDATION}", 400,
    # 200 epochs: five of warm-up from 1/16, and drops at 100, 150 and 175.
    {0: 0.1477, 9: 0.9148, 10: 1, 199: 1, 200: 0.1, 299: 0.1, 300: 0.01, 349: 0.01, 350: 0.001, 399: 0.001},
    {
        "cifar10/slowmo_osgp": Row(1.6, 400, FLOAT * (367 * PEER + 33 * ALL_REDUCE), 33, 0.6),
        "cifar10/local_sgd": Row(1.6, 33, FLOAT * 33 * ALL_REDUCE),
        "cifar10/slowmo_local_sgd": Row(1.6, 33, FLOAT * 33 * ALL_REDUCE, 33, 0.7),
        "cifar10/osgp": Row(1.6, 400, FLOAT * 400 * PEER),
        "cifar10/sgp": Row(1.6, 400, FLOAT * 400 * PEER),
        "cifar10/slowmo_sgp": Row(1.6, 400, FLOAT * (367 * PEER + 33 * ALL_REDUCE), 33, 0.6),
        "cifar10/ar_sgd": Row(1.6, 400, FLOAT * 400 * ALL_REDUCE),
        "cifar10/slowmo_ar_sgd": Row(1.6, 400, FLOAT * 400 * ALL_REDUCE, 33, 0.6),
    },
)  # fmt: skip

CIFAR10_SMALL_NETWORK = Rehearsal(
    "cifar10_small_network", 3, 1536, CIFAR10.overrides, 400, CIFAR10.rates,
    {
        "cifar10_small_network/slowmo_local_sgd": Row(0.2, 33, FLOAT * 33 * ALL_REDUCE, 33, 0.7),
        "cifar10_small_network/local_sgd": Row(0.2, 33, FLOAT * 33 * ALL_REDUCE),
        "cifar10_small_network/sgp": Row(0.4, 400, FLOAT * 400 * PEER),
        "cifar10_small_network/slowmo_sgp": Row(0.8, 400, FLOAT * (367 * PEER + 33 * ALL_REDUCE), 33, 0.6),
        "cifar10_small_network/ar_sgd": Row(0.8, 400, FLOAT * 400 * ALL_REDUCE),
    },
)  # fmt: skip

IMAGENET = Rehearsal(
    "imagenet", 3, 2304, f"trainer.limit_train_batches=3 {RARE_VALIDATION}", 270,
    # 90 epochs: five of warm-up from 1/32, and drops at 30, 60 and 80.
    {0: 0.0918, 14: 0.9395, 15: 1, 89: 1, 90: 0.1, 179: 0.1, 180: 0.01, 239: 0.01, 240: 0.001, 269: 0.001},
    {
        "imagenet/slowmo_sgp": Row(3.2, 270, FLOAT * (265 * PEER + 5 * ALL_REDUCE), 5, 0.6),
        "imagenet/local_sgd": Row(3.2, 22, FLOAT * 22 * ALL_REDUCE),
        "imagenet/slowmo_local_sgd": Row(3.2, 22, FLOAT * 22 * ALL_REDUCE, 22, 0.7),
        "imagenet/osgp": Row(3.2, 270, FLOAT * 270 * PEER),
        "imagenet/slowmo_osgp": Row(3.2, 270, FLOAT * (265 * PEER + 5 * ALL_REDUCE), 5, 0.6),
        "imagenet/sgp": Row(3.2, 270, FLOAT * 270 * PEER),
        "imagenet/ar_sgd": Row(3.2, 270, FLOAT * 270 * ALL_REDUCE),
        "imagenet/slowmo_ar_sgd": Row(3.2, 270, FLOAT * 270 * ALL_REDUCE, 5, 0.6),
        # Double averaging is SlowMo without slow momentum, which also all-reduces the inner momentum.
        "imagenet/double_averaging_local_sgd": Row(3.2, 22, FLOAT * 22 * 2 * ALL_REDUCE, 22, 0),
        "imagenet/double_averaging_sgp": Row(3.2, 270, FLOAT * (265 * PEER + 5 * 2 * ALL_REDUCE), 5, 0),
        "imagenet/slowmo_sgp_noaverage": Row(3.2, 270, FLOAT * 270 * PEER, 5, 0.6),
    },
)  # fmt: skip

# A classifier stands in for the transformer, which Multi30k's rows have.
WMT16_AS_DIGITS = "data=digits model=mlp ~data.max_tokens metric=test/loss mode=min trainer.check_val_every_n_epoch=5"
WMT16_AS_DIGITS += " schedule.warmup_steps=200"

WMT16_RATES = {0: 1e-4, 2000: 0.5, 3960: 0.99, 4000: 1, 4099: 0.9879}
"""From 1e-7 to 1e-3 in 4,000 steps, and then the inverse square root. This is checked without training."""

WMT16_SHORT_RATES = {0: 1e-4, 100: 0.5, 198: 0.99, 200: 1, 249: 0.8962}
"""The same with a twentieth of the warm-up."""

WMT16 = Rehearsal(
    "wmt16", 2, 10 * 2 * 16, WMT16_AS_DIGITS, 25 * 10, WMT16_SHORT_RATES,
    {
        "wmt16/slowmo_local_adam": Row(1e-3, 20, FLOAT * 20, 20, 0.5),
        "wmt16/local_adam": Row(1e-3, 20, FLOAT * 20),
        "wmt16/sgp": Row(1e-3, 250, FLOAT * 250),
        "wmt16/slowmo_sgp": Row(1e-3, 250, FLOAT * 250, 5, 0.5),
        "wmt16/slowmo_sgp_noaverage": Row(1e-3, 250, FLOAT * 250, 5, 0.6),
        "wmt16/ar_adam": Row(1e-3, 250, FLOAT * 250),
    },
)  # fmt: skip

# SlowMo, Table 1 at small scale ---------------------------------------------------------------------------------------

# Each worker has as many images as one of the table's 32, so that an epoch keeps its number of steps.
CIFAR10_SHARE, TINY_IMAGENET_SHARE = 3 * 50_000 // 32, 3 * 100_000 // 32

CIFAR10_WARM_UP = {0: 0.07776, 30: 0.5354, 59: 0.9779, 61: 1}
"""60 steps, or exactly 0.31 epochs of 195, from 1/16."""

CIFAR10_SCALED_RATES = CIFAR10_WARM_UP | {119: 1, 120: 0.1, 179: 0.1, 180: 0.01, 209: 0.01, 210: 0.001, 239: 0.001}

CIFAR10_SCALED = Rehearsal(
    "cifar10_scaled", 3, CIFAR10_SHARE, "trainer.max_steps=240", 240, CIFAR10_SCALED_RATES,
    {
        "cifar10_scaled/slowmo_local_sgd": Row(0.04, 20, FLOAT * 20 * ALL_REDUCE, 19, 0.7),
        "cifar10_scaled/local_sgd": Row(0.08, 20, FLOAT * 20 * ALL_REDUCE),
        "cifar10_scaled/osgp": Row(0.08, 240, FLOAT * 240 * PEER),
        "cifar10_scaled/slowmo_osgp": Row(0.04, 240, FLOAT * (220 * PEER + 20 * ALL_REDUCE), 19, 0.6),
        "cifar10_scaled/sgp": Row(0.16, 240, FLOAT * 240 * PEER),
        "cifar10_scaled/slowmo_sgp": Row(0.02, 240, FLOAT * (220 * PEER + 20 * ALL_REDUCE), 19, 0.6),
        "cifar10_scaled/ar_sgd": Row(0.08, 240, FLOAT * 240 * ALL_REDUCE),
    },
)  # fmt: skip

# Every other step, lean sends a fragment: each parameter every 6 steps, every 12 from step 400, and 24 from 1,200.
CIFAR10_SCALED_LEAN = Rehearsal(
    "cifar10_scaled", 3, CIFAR10_SHARE, "trainer.max_steps=1440", 1440,
    CIFAR10_WARM_UP | {719: 1, 720: 0.1, 1079: 0.1, 1080: 0.01, 1259: 0.01, 1260: 0.001},
    {"cifar10_scaled/lean": compressed(0.08, 720, THREE_BITS * ALL_REDUCE * (400 / 6 + 800 / 12 + 240 / 24))},
)  # fmt: skip

CIFAR10_GOSSIP = Rehearsal(
    "cifar10_gossip", 3, CIFAR10_SHARE, "trainer.max_steps=240", 240, CIFAR10_SCALED_RATES,
    {
        "cifar10_gossip/osgp": Row(0.08, 240, FLOAT * 240 * PEER),
        "cifar10_gossip/slowmo_osgp": Row(0.04, 240, FLOAT * (220 * PEER + 20 * ALL_REDUCE), 19, 0.6),
        "cifar10_gossip/sgp": Row(0.16, 240, FLOAT * 240 * PEER),
        "cifar10_gossip/slowmo_sgp": Row(0.01, 240, FLOAT * (220 * PEER + 20 * ALL_REDUCE), 19, 0.6),
    },
)  # fmt: skip

# 200 epochs of two steps, as in CIFAR10. The table's own subset gives 18 steps, and so 300 slow updates.
CIFAR10_FIT = Rehearsal(
    "cifar10_fit", 3, 1536, "data.held_out=0 trainer.limit_train_batches=2", 400, CIFAR10.rates,
    {
        "cifar10_fit/slowmo_sgp": Row(0.08, 400, FLOAT * (367 * PEER + 33 * ALL_REDUCE), 33, 0.4),
        "cifar10_fit/local_sgd": Row(0.04, 33, FLOAT * 33 * ALL_REDUCE),
        "cifar10_fit/slowmo_local_sgd": Row(0.02, 33, FLOAT * 33 * ALL_REDUCE, 33, 0.4),
        "cifar10_fit/osgp": Row(0.08, 400, FLOAT * 400 * PEER),
        "cifar10_fit/slowmo_osgp": Row(0.08, 400, FLOAT * (367 * PEER + 33 * ALL_REDUCE), 33, 0.4),
        "cifar10_fit/sgp": Row(0.02, 400, FLOAT * 400 * PEER),
    },
)  # fmt: skip

TINY_IMAGENET_WARM_UP = {0: 0.03927, 60: 0.5207, 118: 0.9861, 120: 1}
"""120 steps, or exactly 0.307 epochs of 390, from 1/32."""

IMAGENET_SCALED = Rehearsal(
    "imagenet_scaled", 3, TINY_IMAGENET_SHARE, "trainer.max_steps=432", 432,
    TINY_IMAGENET_WARM_UP | {143: 1, 144: 0.1, 287: 0.1, 288: 0.01, 383: 0.01, 384: 0.001, 431: 0.001},
    {
        "imagenet_scaled/local_sgd": Row(0.08, 36, FLOAT * 36 * ALL_REDUCE),
        "imagenet_scaled/slowmo_local_sgd": Row(0.08, 36, FLOAT * 36 * ALL_REDUCE, 35, 0.7),
        "imagenet_scaled/sgp": Row(0.16, 432, FLOAT * 432 * PEER),
        "imagenet_scaled/slowmo_sgp": Row(0.16, 432, FLOAT * (423 * PEER + 9 * ALL_REDUCE), 8, 0.6),
        "imagenet_scaled/ar_sgd": Row(0.32, 432, FLOAT * 432 * ALL_REDUCE),
        "imagenet_scaled/double_averaging_local_sgd": Row(0.32, 36, FLOAT * 36 * 2 * ALL_REDUCE, 35, 0),
    },
)  # fmt: skip

IMAGENET_SCALED_LEAN = Rehearsal(
    "imagenet_scaled", 3, TINY_IMAGENET_SHARE, "trainer.max_steps=1440", 1440,
    TINY_IMAGENET_WARM_UP | {479: 1, 480: 0.1, 959: 0.1, 960: 0.01, 1279: 0.01, 1280: 0.001},
    {"imagenet_scaled/lean": compressed(0.32, 720, THREE_BITS * ALL_REDUCE * (400 / 6 + 800 / 12 + 240 / 24))},
)  # fmt: skip

MULTI30K_RATES = {0: 0, 120: 0.5, 239: 0.9958, 240: 1, 269: 0.9446}
"""From nearly 0 in 240 steps, and then the inverse square root."""

MULTI30K_SCALED = Rehearsal(
    "multi30k_scaled", 2, None, "trainer.max_steps=270", 270, MULTI30K_RATES,
    {
        "multi30k_scaled/slowmo_local_adam": Row(0.01, 22, FLOAT * 22, 22, 0.4),
        "multi30k_scaled/local_adam": Row(0.02, 22, FLOAT * 22),
        "multi30k_scaled/ar_adam": Row(0.01, 270, FLOAT * 270),
    },
)  # fmt: skip

MULTI30K_SCALED_LEAN = Rehearsal(
    "multi30k_scaled", 2, None, "trainer.max_steps=496", 496, MULTI30K_RATES | {495: 0.6963},
    {"multi30k_scaled/lean": compressed(0.01, 248, THREE_BITS * (400 / 6 + 96 / 12))},
)  # fmt: skip

MULTI30K_LONG = Rehearsal(
    "multi30k_long", 2, None, "trainer.max_steps=270", 270, MULTI30K_RATES,
    {"multi30k_long/local_adam": Row(0.017, 22, FLOAT * 22), "multi30k_long/sgp": Row(0.024, 270, FLOAT * 270)},
)  # fmt: skip

# The slow momentum rises to 0.5 within 100 slow updates.
MULTI30K_LONG_SLOWMO = Rehearsal(
    "multi30k_long", 2, None, "trainer.max_steps=1215", 1215, MULTI30K_RATES | {960: 0.5},
    {
        "multi30k_long/slowmo_local_adam": Row(0.02, 101, FLOAT * 101, 101, 0.5),
        "multi30k_long/slowmo_sgp": Row(0.02, 1215, FLOAT * 1215, 101, 0.5),
    },
)  # fmt: skip

# Compressed communication ---------------------------------------------------------------------------------------------

CHOCO = Rehearsal(
    "choco", 3, 384, RARE_VALIDATION, 300,
    # 300 epochs: five of warm-up from 1/16, and drops at 150 and 225.
    {0: 0.21875, 4: 0.84375, 5: 1, 149: 1, 150: 0.1, 224: 0.1, 225: 0.01, 299: 0.01},
    {
        # The authors do not count QSGD's sign.
        "choco/qsgd_4bit": compressed(1.6, 300, 300 * RING * 5),
        "choco/qsgd_2bit": compressed(1.6, 300, 300 * RING * 3),
        "choco/qsgd_8bit": compressed(1.6, 300, 300 * RING * 9),
        "choco/qsgd_16bit": compressed(1.6, 300, 300 * RING * 16),
        "choco/all_reduce": Row(1.6, 300, FLOAT * 300 * ALL_REDUCE),
        "choco/random_50": compressed(1.6, 300, 300 * RING * 0.5 * FLOAT),
        "choco/random_10": compressed(1.6, 300, 300 * RING * 0.1 * FLOAT),
        # 1 % of each tensor, rounded up, is 100 of the 9,738 parameters. A message adds a seed.
        "choco/random_1": Row(1.6, 300, 300 * RING * (100 * FLOAT + 64) / 9738),
        # An index takes 2 + log2(1 / fraction) bits, or all indices take a bitmap.
        "choco/top_50": compressed(1.6, 300, 300 * RING * (0.5 * FLOAT + 1)),
        "choco/top_10": compressed(1.6, 300, 300 * RING * 0.1 * (FLOAT + 5.3)),
        "choco/sign": compressed(1.6, 300, 300 * RING * 1),
    },
)  # fmt: skip

CHOCO_TOP_1 = Rehearsal(
    "choco", 3, 384, RARE_VALIDATION, 300, CHOCO.rates | {0: 0.2404, 4: 0.8481},  # from 0.1 to 1.13
    {"choco/top_1": compressed(1.13, 300, 300 * RING * 0.01 * (FLOAT + 8.6))},
)  # fmt: skip

SQUARM = Rehearsal(
    "squarm", 3, 1536, f"trainer.limit_train_batches=1 {RARE_VALIDATION}", 300,
    # 300 epochs: five of warm-up, and drops to a fifth at 150 and 225.
    {0: 0.1667, 4: 0.8333, 5: 1, 149: 1, 150: 0.2, 224: 0.2, 225: 0.04, 299: 0.04},
    {
        "squarm/squarm_sgd": compressed(0.1, 60, 60 * RING * SIGNS_OF_TOP_1),
        "squarm/sparq_sgd": compressed(0.1, 60, 60 * RING * SIGNS_OF_TOP_1),
        "squarm/choco_sgd": compressed(0.1, 300, 300 * RING * SIGNS_OF_TOP_1),
        "squarm/dpsgd": Row(0.1, 300, FLOAT * 300 * RING),
    },
)  # fmt: skip

SQUARM_SCALED = Rehearsal(
    "squarm_scaled", 3, 54 * 3 * 16, "trainer.check_val_every_n_epoch=5", 810,
    # 15 epochs: a quarter of one for the warm-up, and drops after 1/2 and 3/4 of all.
    {0: 0.1514, 12: 0.9057, 14: 1, 404: 1, 405: 0.1, 607: 0.1, 608: 0.01, 809: 0.01},
    {
        "squarm_scaled/squarm_sgd": compressed(0.14, 162, 162 * RING * SIGNS_OF_TOP_1),
        "squarm_scaled/sparq_sgd": compressed(0.14, 162, 162 * RING * SIGNS_OF_TOP_1),
        "squarm_scaled/choco_top_1": compressed(0.14, 810, 810 * RING * 0.01 * (FLOAT + 8.6)),
        "squarm_scaled/choco_sign": compressed(0.14, 810, 810 * RING * 1),
        "squarm_scaled/dpsgd": Row(0.14, 810, FLOAT * 810 * RING),
        "squarm_scaled/all_reduce": Row(0.14, 810, FLOAT * 810 * ALL_REDUCE),
    },
)  # fmt: skip

QPRSGD = Rehearsal(
    "qprsgd", 3, 1536, f"trainer.limit_train_batches=1 {RARE_VALIDATION}", 200,
    # 200 epochs: five of warm-up, and drops at 100 and 150.
    {0: 0.1667, 4: 0.8333, 5: 1, 99: 1, 100: 0.1, 149: 0.1, 150: 0.01, 199: 0.01},
    {
        "qprsgd/ring": compressed(0.1, 16, 16 * ALL_REDUCE * THREE_BITS),
        "qprsgd/gossip": compressed(0.1, 16, 16 * RING * THREE_BITS),
        "qprsgd/local_sgd": Row(0.1, 16, FLOAT * 16 * ALL_REDUCE),
    },
)  # fmt: skip

APMSQUEEZE_FREEZE = 30 * 48
"""The steps of 30 epochs. This is checked without training, and the rehearsal freezes after a quarter of it."""

APMSQUEEZE = Rehearsal(
    "apmsqueeze", 2, 2 * 2 * 128, f"strategy.algorithm.warmup_steps=360 {RARE_VALIDATION}", 400,
    # 200 epochs without a warm-up, and a drop at 100.
    {0: 1, 199: 1, 200: 0.1, 399: 0.1},
    {"apmsqueeze/resnet18": Row(1e-3, 400, FLOAT * 360 + 40, freeze=(360,))},
)  # fmt: skip

APMSQUEEZE_ADAM = Rehearsal(
    "apmsqueeze", 2, APMSQUEEZE.images, RARE_VALIDATION, 400, APMSQUEEZE.rates,
    {"apmsqueeze/resnet18_adam": Row(1e-3, 400, FLOAT * 400)},
)  # fmt: skip

# A quarter of the run is over before the rate peaks, so the freeze follows the first step at a lower rate.
APMSQUEEZE_WMT16 = Rehearsal(
    "apmsqueeze_wmt16", 2, 10 * 2 * 16, WMT16_AS_DIGITS, 25 * 10, WMT16_SHORT_RATES,
    {"wmt16/apmsqueeze": Row(1e-3, 250, FLOAT * 202 + 48 * 1.02, freeze=(201, 202))},
)  # fmt: skip

# The papers' claims on MNIST, at full length. Each worker has as many images as one of the table's. -------------------

MNIST_SLOWMO = Rehearsal(
    "mnist_slowmo", 3, 3 * 60_000 // 16, "", 351,
    # Three epochs of 117 steps: a quarter of one for the warm-up, and drops after 1/2, 3/4 and 7/8 of all.
    {0: 0.03306, 29: 0.9917, 30: 1, 175: 1, 176: 0.1, 263: 0.1, 264: 0.01, 307: 0.01, 308: 0.001, 350: 0.001},
    {
        "mnist_slowmo/lean": compressed(0.2, 175, THREE_BITS * ALL_REDUCE * 350 / 6),
        "mnist_slowmo/local_sgd": Row(0.1, 29, FLOAT * 29 * ALL_REDUCE),
        "mnist_slowmo/slowmo_local_sgd": Row(0.05, 29, FLOAT * 29 * ALL_REDUCE, 29, 0.6),
        "mnist_slowmo/sgp": Row(0.2, 351, FLOAT * 351 * PEER),
        "mnist_slowmo/slowmo_sgp": Row(0.1, 351, FLOAT * (322 * PEER + 29 * ALL_REDUCE), 29, 0.6),
        "mnist_slowmo/osgp": Row(0.2, 351, FLOAT * 351 * PEER),
        "mnist_slowmo/slowmo_osgp": Row(0.1, 351, FLOAT * (322 * PEER + 29 * ALL_REDUCE), 29, 0.6),
    },
)  # fmt: skip

MNIST_RATES = {0: 0.04098, 23: 0.9836, 24: 1, 135: 0.8524, 246: 0.4989, 467: 0}
"""Two epochs of 234 steps: a tenth of one for the warm-up, and then a cosine."""

MNIST_LEAN = THREE_BITS * (400 / 6 + 68 / 12)

MNIST_SQUARM = Rehearsal(
    "mnist_squarm", 3, 3 * 60_000 // 8, "", 468, MNIST_RATES,
    {
        "mnist_squarm/sparq_sgd": compressed(0.2, 93, 93 * RING * SIGNS_OF_TOP_1),
        "mnist_squarm/squarm_sgd": compressed(0.04, 93, 93 * RING * SIGNS_OF_TOP_1),
        "mnist_squarm/choco_sgd": compressed(0.2, 468, 468 * RING * SIGNS_OF_TOP_1),
        "mnist_squarm/dpsgd": Row(0.2, 468, FLOAT * 468 * RING),
        "mnist_squarm/lean": compressed(0.2, 234, MNIST_LEAN * ALL_REDUCE),
    },
)  # fmt: skip

MNIST_QPRSGD = Rehearsal(
    "mnist_qprsgd", 3, 3 * 60_000 // 8, "", 468, MNIST_RATES,
    {
        "mnist_qprsgd/gossip": compressed(0.4, 39, 39 * RING * THREE_BITS),
        "mnist_qprsgd/ring": compressed(0.4, 39, 39 * ALL_REDUCE * THREE_BITS),
        "mnist_qprsgd/local_sgd": Row(0.4, 39, FLOAT * 39 * ALL_REDUCE),
        "mnist_qprsgd/allreduce": Row(0.4, 468, FLOAT * 468 * ALL_REDUCE),
        "mnist_qprsgd/lean": compressed(0.4, 234, MNIST_LEAN * ALL_REDUCE),
    },
)  # fmt: skip

MNIST_APMSQUEEZE = Rehearsal(
    "mnist_apmsqueeze", 2, 2 * 60_000 // 8, "", 468, MNIST_RATES,
    {
        "mnist_apmsqueeze/apmsqueeze": Row(0.016, 468, FLOAT * 70 + 398 * 1.02, freeze=(70,)),  # signs and scales
        "mnist_apmsqueeze/adam": Row(0.016, 468, FLOAT * 468),
        "mnist_apmsqueeze/lean": compressed(0.016, 234, MNIST_LEAN),
    },
)  # fmt: skip

# The presets with their defaults --------------------------------------------------------------------------------------

CIFAR10_LONG = Rehearsal(
    "cifar10_long", 3, 15 * 3 * 32, "trainer.check_val_every_n_epoch=8", 240,
    # 16 epochs: one of warm-up, and then a cosine.
    {0: 0.0625, 14: 0.9375, 15: 1, 90: 0.75, 165: 0.25, 239: 4.874e-5},
    {
        "cifar10_long/apmsqueeze": Row(0.032, 240, ALL_REDUCE * (FLOAT * 60 + 180 * 1.02), freeze=(60,)),
        "cifar10_long/allreduce_adam": Row(0.032, 240, FLOAT * 240 * ALL_REDUCE),
        "cifar10_long/allreduce": Row(0.4, 240, FLOAT * 240 * ALL_REDUCE),
        "cifar10_long/local_sgd": Row(0.4, 20, FLOAT * 20 * ALL_REDUCE),
        "cifar10_long/slowmo": Row(0.4, 20, FLOAT * 20 * ALL_REDUCE, 19, 0.5),
        "cifar10_long/sgp": Row(0.4, 240, FLOAT * 240 * PEER),
        "cifar10_long/slowmo_sgp": Row(0.4, 240, FLOAT * (235 * PEER + 5 * ALL_REDUCE), 4, 0.5),
        "cifar10_long/qprsgd": compressed(0.4, 20, 20 * ALL_REDUCE * (THREE_BITS + 1)),
        "cifar10_long/choco_sgd": compressed(0.4, 240, 240 * RING * 1),
        "cifar10_long/squarm_sgd": compressed(0.4, 120, 120 * RING * 1),
        "cifar10_long/lean": compressed(0.4, 120, THREE_BITS * ALL_REDUCE * 240 / 6),
        "cifar10_long/lean_every_2": compressed(0.4, 120, THREE_BITS * ALL_REDUCE * 240 / 2),
        "cifar10_long/quantized": Row(0.4, 240, 240 * ALL_REDUCE * FOUR_BITS),
    },
)  # fmt: skip

REHEARSALS = (
    *(CIFAR10, CIFAR10_SMALL_NETWORK, IMAGENET, WMT16, CIFAR10_SCALED, CIFAR10_SCALED_LEAN, CIFAR10_GOSSIP),
    *(IMAGENET_SCALED, IMAGENET_SCALED_LEAN, MULTI30K_SCALED, MULTI30K_SCALED_LEAN, MULTI30K_LONG),
    *(MULTI30K_LONG_SLOWMO, CHOCO, CHOCO_TOP_1, SQUARM, QPRSGD, APMSQUEEZE, APMSQUEEZE_ADAM, APMSQUEEZE_WMT16),
    *(MNIST_SLOWMO, MNIST_SQUARM, MNIST_QPRSGD, MNIST_APMSQUEEZE, CIFAR10_LONG, CIFAR10_FIT, SQUARM_SCALED),
)
"""The first row of each table is the one that is trained if the others are not."""

AT_FULL_SCALE = {"cifar10", "imagenet", "wmt16", "choco", "squarm", "qprsgd", "apmsqueeze", "apmsqueeze_wmt16"}
"""The papers' own tables. The other rehearsed ones are small versions of them."""

SMALL_ROWS = {name: each for each in REHEARSALS if each.table not in AT_FULL_SCALE for name in each.rows}
"""The rehearsal of each row of those small tables."""

OF_NO_PAPER = {
    *("digits", "digits_tau_sweep", "cifar10_small", "cifar10_small_tau_sweep", "cifar10_tau_sweep"),
    *("multi30k", "text"),
}
"""The tables that stand for no table or claim of a paper, and are not rehearsed."""
