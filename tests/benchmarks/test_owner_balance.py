"""The bytes of the busiest owner."""

from benchmarks.links.owner_balance import imbalance


def test_workers_that_own_equal_blocks_send_equally_much():
    assert imbalance([(64, 64)] * 8, workers=4) == 1


def test_the_owner_of_the_only_block_sends_half_of_all_bytes():
    assert imbalance([(64, 64)], workers=32) == 16
