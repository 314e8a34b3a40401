"""A numba type for the 64 elements of a group, on which the loops of groups and of tiles compute in registers.

Each operation is one vector instruction of LLVM, which divides it among the registers that the CPU has. It rounds as
the same operation on numbers does. A number beside a vector is converted to the vector's type of element.
"""

import operator
from collections.abc import Callable, Iterable
from typing import Any

from llvmlite import ir
from numba import types
from numba.core import cgutils
from numba.core.errors import TypingError
from numba.extending import intrinsic, lower_builtin, models, register_model, type_callable

from lightning_slowmo.quantized.kernels.groups import GROUP

HALF, CACHE_LINE = GROUP // 2, 64


class Vector(types.Type):
    """The type of a group's elements."""

    def __init__(self, element: Any) -> None:
        self.element = element
        super().__init__(f"Vector({element})")


@register_model(Vector)
class _Model(models.PrimitiveModel):
    def __init__(self, manager: Any, kind: Vector) -> None:
        super().__init__(manager, kind, ir.VectorType(manager.lookup(kind.element).get_value_type(), GROUP))


FLOATS, INTEGERS, MASK = map(Vector, (types.float32, types.int32, types.boolean))


def _is_unsigned(element: Any) -> bool:
    return isinstance(element, types.Integer) and not element.signed


def _lanes(values: Iterable[int]) -> ir.Constant:
    numbers = [*values]
    return ir.Constant(ir.VectorType(ir.IntType(32), len(numbers)), numbers)


def _as_vector(context: Any, builder: Any, value: Any, given: Any, kind: Vector) -> Any:
    """Return a vector as it is, and a number repeated."""
    if isinstance(given, Vector):
        return value
    empty, number = context.get_value_type(kind)(ir.Undefined), context.cast(builder, value, given, kind.element)
    return builder.shuffle_vector(builder.insert_element(empty, number, ir.IntType(32)(0)), empty, _lanes([0] * GROUP))


def _call(builder: Any, name: str, result: ir.Type, *arguments: Any) -> Any:
    signature = ir.FunctionType(result, [argument.type for argument in arguments])
    return builder.call(cgutils.get_or_insert_function(builder.module, signature, name), arguments)


# Operators ------------------------------------------------------------------------------------------------------------


def _define_operator(function: Callable[..., Any], of_floats: str, of_integers: str) -> None:
    """Define ``vector <operator> vector`` and ``vector <operator> number``, given LLVM's instructions or predicate."""
    compares = of_floats in ("<", ">")

    @type_callable(function)
    def result_type(_: Any) -> Any:
        def typer(left: Any, right: Any) -> Any:
            if function is operator.rshift and isinstance(left, Vector) and _is_unsigned(left.element):
                raise TypingError(f"A right shift would extend the sign of a {left}: convert it to int32 first.")
            if isinstance(left, Vector) and (right == left or isinstance(right, types.Number | types.Boolean)):
                return MASK if compares else left
            return None

        return typer

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        kind, given = signature.args
        left, right = arguments[0], _as_vector(context, builder, arguments[1], given, kind)
        if compares:
            return builder.fcmp_ordered(of_floats, left, right)
        return getattr(builder, of_floats if isinstance(kind.element, types.Float) else of_integers)(left, right)

    for right in Vector, types.Number, types.Boolean:
        lower_builtin(function, Vector, right)(generate)


_define_operator(operator.add, "fadd", "add")
_define_operator(operator.sub, "fsub", "sub")
_define_operator(operator.mul, "fmul", "mul")
_define_operator(operator.truediv, "fdiv", "")
_define_operator(operator.and_, "", "and_")
_define_operator(operator.lshift, "", "shl")
_define_operator(operator.rshift, "", "ashr")
_define_operator(operator.lt, "<", "")
_define_operator(operator.gt, ">", "")


# Functions ------------------------------------------------------------------------------------------------------------


def _of_floats(name: str) -> Any:
    def typed(_: Any, x: Any) -> Any:
        def generate(context: Any, builder: Any, _: Any, arguments: Any) -> Any:
            return _call(builder, f"llvm.{name}.v{GROUP}f32", arguments[0].type, *arguments)

        return FLOATS(FLOATS), generate

    return intrinsic(typed)


magnitudes, floor, sqrt = map(_of_floats, ("fabs", "floor", "sqrt"))


@intrinsic
def copysign(_: Any, magnitude: Any, sign: Any) -> Any:
    """Return the magnitudes of one vector with the signs of another."""

    def generate(context: Any, builder: Any, _: Any, arguments: Any) -> Any:
        return _call(builder, f"llvm.copysign.v{GROUP}f32", arguments[0].type, *arguments)

    return FLOATS(FLOATS, FLOATS), generate


def _over_integers(name: str) -> Any:
    def typed(_: Any, x: Any) -> Any:
        def generate(context: Any, builder: Any, _: Any, arguments: Any) -> Any:
            return _call(builder, f"llvm.vector.reduce.{name}.v{GROUP}i32", ir.IntType(32), *arguments)

        return types.int32(INTEGERS), generate

    return intrinsic(typed)


maximum, total = map(_over_integers, ("smax", "add"))


@intrinsic
def where(_: Any, mask: Any, chosen: Any, otherwise: Any) -> Any:
    """Return the elements of a vector where a mask is set, and elsewhere those of another, or a number."""

    def generate(context: Any, builder: Any, _: Any, arguments: Any) -> Any:
        return builder.select(*arguments[:2], _as_vector(context, builder, arguments[2], otherwise, chosen))

    return chosen(MASK, chosen, otherwise), generate


@intrinsic
def zeros(_: Any, element: Any) -> Any:
    """Return a vector of zeros."""
    kind = Vector(element.dtype)
    return kind(element), lambda context, *_: context.get_value_type(kind)(None)


_CONVERSIONS = {
    (types.float32, types.float64): "fpext",
    (types.float64, types.float32): "fptrunc",
    (types.float32, types.int32): "fptosi",
    (types.int32, types.float32): "sitofp",
    (types.int16, types.float32): "sitofp",
    (types.uint8, types.int16): "zext",
    (types.uint8, types.int32): "zext",
    (types.uint16, types.int32): "zext",
    (types.int32, types.uint8): "trunc",
    (types.int32, types.uint16): "trunc",
}
"""LLVM's instruction by source and target. Its integers have no sign, so the instruction must fit both types."""


@intrinsic
def convert(_: Any, x: Any, element: Any) -> Any:
    """Return the same numbers with another type of element. Floats are truncated to integers."""
    source, target = x.element, element.dtype
    instruction = _CONVERSIONS.get((source, target))
    if instruction is None:
        raise TypingError(f"A {x} cannot be converted to {target}: go through int32, or add the instruction.")

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        return getattr(builder, instruction)(arguments[0], context.get_value_type(signature.return_type))

    return Vector(target)(x, element), generate


@intrinsic
def bitcast(_: Any, x: Any, element: Any) -> Any:
    """Return the same bits with another type of element."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        return builder.bitcast(arguments[0], context.get_value_type(signature.return_type))

    return Vector(element.dtype)(x, element), generate


# Memory, at addresses that need not be aligned ------------------------------------------------------------------------


def _load(builder: Any, address: Any, kind: ir.Type) -> Any:
    return builder.load(builder.inttoptr(address, kind.as_pointer()), align=1)


def _store(builder: Any, address: Any, value: Any) -> None:
    builder.store(value, builder.inttoptr(address, value.type.as_pointer()), align=1)


@intrinsic
def load(_: Any, address: Any, element: Any) -> Any:
    """Read a vector."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        return _load(builder, arguments[0], context.get_value_type(signature.return_type))

    return Vector(element.dtype)(address, element), generate


@intrinsic
def store(_: Any, address: Any, x: Any) -> Any:
    """Write a vector."""
    return types.void(address, x), lambda context, builder, _, arguments: _store(builder, *arguments)


@intrinsic
def prefetch(_: Any, address: Any, element: Any) -> Any:
    """Start to bring a vector into the cache. The address need not be valid."""

    def generate(context: Any, builder: Any, _: Any, arguments: Any) -> None:
        reading, keeping, of_data = map(ir.IntType(32), (0, 3, 1))
        for offset in range(0, GROUP * element.dtype.bitwidth // 8, CACHE_LINE):
            line = builder.inttoptr(builder.add(arguments[0], arguments[0].type(offset)), cgutils.voidptr_t)
            _call(builder, "llvm.prefetch.p0", ir.VoidType(), line, reading, keeping, of_data)

    return types.void(address, element), generate


_NIBBLES = ir.VectorType(ir.IntType(8), HALF)


@intrinsic
def load_nibbles(_: Any, address: Any) -> Any:
    """Read codes of four bits, of which a byte has one from each half of a group."""

    def generate(context: Any, builder: Any, _: Any, arguments: Any) -> Any:
        packed = _load(builder, arguments[0], _NIBBLES)
        low, high = builder.and_(packed, _NIBBLES([15] * HALF)), builder.lshr(packed, _NIBBLES([4] * HALF))
        return builder.shuffle_vector(low, high, _lanes(range(GROUP)))

    return Vector(types.uint8)(address), generate


@intrinsic
def store_nibbles(_: Any, address: Any, codes: Any) -> Any:
    """Write codes as :func:`load_nibbles` reads them."""

    def generate(context: Any, builder: Any, _: Any, arguments: Any) -> None:
        target, x = arguments
        low, high = (builder.shuffle_vector(x, x, _lanes(range(first, first + HALF))) for first in (0, HALF))
        _store(builder, target, builder.or_(low, builder.shl(high, _NIBBLES([4] * HALF))))

    return types.void(address, Vector(types.uint8)), generate
