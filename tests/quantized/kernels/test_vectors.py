"""An operation on a vector gives numpy's numbers, or does not compile."""

import numba
import numpy as np
import pytest
from numba.core.errors import TypingError

from lightning_slowmo.quantized.kernels import vectors as v
from lightning_slowmo.quantized.kernels.groups import GROUP


def applied(operation, value, source, target):
    given, found = np.full(GROUP, value, source), np.zeros(GROUP, target)
    compiled = numba.njit(forceinline=True, no_cpython_wrapper=True)(operation)
    numba.njit(lambda a, b: v.store(b, compiled(v.load(a, source))))(given.ctypes.data, found.ctypes.data)
    return set(found.tolist())


@pytest.mark.parametrize(
    ("value", "source", "target"), [(200, np.uint8, np.float32), (3e9, np.float32, np.uint32), (-1, np.int32, np.int64)]
)
def test_a_conversion_that_would_mistake_the_sign_does_not_compile(value, source, target):
    with pytest.raises(TypingError, match="cannot be converted"):
        applied(lambda x: v.convert(x, target), value, source, target)


def test_a_right_shift_of_unsigned_elements_does_not_compile():
    with pytest.raises(TypingError, match="convert it to int32 first"):
        applied(lambda x: x >> 4, 200, np.uint8, np.uint8)


def test_unsigned_elements_keep_their_value_through_int32():
    assert applied(lambda x: v.convert(v.convert(x, np.int32) >> 4, np.float32), 200, np.uint8, np.float32) == {12.0}
