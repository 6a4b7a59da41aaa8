from typing import Any, TypeAlias

from numpy.typing import NDArray

_Memory: TypeAlias = NDArray[Any] | bytes | bytearray | memoryview

def nearest(
    target: _Memory,
    earlier: _Memory | None,
    head: _Memory | None,
    bits: int,
    curved: bool,
    coarse: bool,
    most: float,
    steps: _Memory,
    scales: _Memory,
    left: _Memory | None,
    /,
) -> None: ...
def mean(
    head: _Memory,
    steps: tuple[_Memory, ...],
    scales: tuple[_Memory, ...],
    shares: _Memory,
    first: int,
    bits: int,
    curved: bool,
    most: float,
    out: _Memory,
    /,
) -> None: ...
def adaptive(
    head: _Memory,
    updates: tuple[_Memory, ...],
    shares: _Memory,
    first: _Memory,
    second: _Memory,
    rates: tuple[float, ...],
    yogi: bool,
    role: int,
    out: _Memory,
    /,
) -> None: ...
