from threading import current_thread
from unittest.mock import Mock, patch

import pytest
import torch

from lightning_slowmo.communication.transfer import BackgroundThread
from lightning_slowmo.quantized.hook_transport import ThreadedTransport


def new_transport():
    return ThreadedTransport(Mock(size=lambda: 1, rank=lambda: 0), [[0]], torch.device("cpu"))


@pytest.mark.parametrize("create", [new_transport, lambda: BackgroundThread({})], ids=["hook", "lane"])
def test_one_new_thread_starts_torchs_pool_before_several_could_race_for_it_after_a_fork(create):
    callers = []
    with patch.object(torch, "get_num_threads", lambda: callers.append(current_thread())):
        create()
    (caller,) = callers
    assert caller is not current_thread()  # which has done so before the fork, and would not do it again
    assert not caller.is_alive()
