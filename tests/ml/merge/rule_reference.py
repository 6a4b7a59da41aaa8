"""Slow merge rules from exact fractions, element by element.

Like `reference.py`, they share no arithmetic with the library: every IEEE operation is an exact fraction, rounded by
`nearest`; distances are in Python's floats, summed pairwise.
"""

import math
from collections.abc import Callable, Sequence
from fractions import Fraction
from typing import Any

from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.ml.merge.rule import Rule
from tests.ml.merge.quantization_reference import BLOCK, IN_SECTIONS, as_steps, multiples_in
from tests.ml.merge.reference import FORMATS, decode, encode, nearest, weighted_mean

LIMITS = {"F64": 1e36, "F32": 1e36, "F16": 65504.0, "BF16": 1e36}
Column = Sequence[Fraction]


class Arithmetic:
    """Arithmetic that rounds each operation to the dtype's compute precision."""

    def __init__(self, dtype: str) -> None:
        self.dtype = dtype
        self.computed = "F64" if dtype == "F64" else "F32"

    def r(self, value: Fraction | float) -> Fraction:
        return nearest(Fraction(value), self.computed)

    def add(self, a: Fraction, b: Fraction) -> Fraction:
        return self.r(a + b)

    def sub(self, a: Fraction, b: Fraction) -> Fraction:
        return self.r(a - b)

    def mul(self, a: Fraction, b: Fraction | float) -> Fraction:
        return self.r(a * self.r(b))

    def div(self, a: Fraction, b: Fraction) -> Fraction:
        return self.r(a / b)

    def sqrt(self, a: Fraction) -> Fraction:
        if a == 0:
            return a
        scale = 1 << 400
        scaled = a * scale * scale
        root = math.isqrt(scaled.numerator // scaled.denominator)
        exact = root * root == scaled
        return self.r(Fraction(2 * root + (0 if exact else 1), 2 * scale))

    def clip(self, a: Fraction, most: float) -> Fraction:
        bound = self.r(most)
        return max(-bound, min(bound, a))

    def limit(self, a: Fraction) -> Fraction:
        return self.clip(a, LIMITS[self.dtype])

    def mean(self, xs: Column, shares: Sequence[float]) -> Fraction:
        acc = self.mul(xs[0], shares[0])
        for x, share in zip(xs[1:], shares[1:], strict=True):
            acc = self.add(acc, self.mul(x, share))
        return acc

    def even_mean(self, xs: Column) -> Fraction:
        acc = xs[0]
        for x in xs[1:]:
            acc = self.add(acc, x)
        return self.div(acc, Fraction(len(xs)))


def shares_of(weights: Sequence[int]) -> list[float]:
    return [weight / sum(weights) for weight in weights]


def squared(a: Column, b: Column) -> float:
    """Return the squared distance of at most one block, summed pairwise like the library does."""
    terms = [(float(x) - float(y)) * (float(x) - float(y)) for x, y in zip(a, b, strict=True)]
    width = 1
    while width < len(terms):
        width *= 2
    terms += [0.0] * (width - len(terms))
    while len(terms) > 1:
        half = len(terms) // 2
        terms = [low + high for low, high in zip(terms[:half], terms[half:], strict=True)]
    return terms[0]


def columns(vectors: Sequence[Column]) -> list[Column]:
    return list(zip(*vectors, strict=True))


def coordinate_median(a: Arithmetic, vectors: Sequence[Column], **_: Any) -> list[Fraction]:
    def one(xs: Column) -> Fraction:
        ordered = sorted(xs)
        low, high = ordered[(len(xs) - 1) // 2], ordered[len(xs) // 2]
        return low if len(xs) % 2 else a.mul(a.add(low, high), 0.5)

    return [one(xs) for xs in columns(vectors)]


def trimmed_mean(a: Arithmetic, vectors: Sequence[Column], beta: float, **_: Any) -> list[Fraction]:
    cut = math.floor(beta * len(vectors))
    return [a.even_mean(sorted(xs)[cut : len(xs) - cut]) for xs in columns(vectors)]


def geometric_shares(
    a: Arithmetic, vectors: Sequence[Column], weights: Sequence[int], iterations: int, nu: float
) -> list[float]:
    ours = now = shares_of(weights)
    for iteration in range(iterations):
        z = [a.mean(xs, now) for xs in columns(vectors)] if iteration else coordinate_median(a, vectors)
        pulls = [share / max(nu, math.sqrt(squared(x, z))) for share, x in zip(ours, vectors, strict=True)]
        total = 0.0
        for pull in pulls:
            total += pull
        now = [pull / total for pull in pulls]
    return now


def geometric_median(a: Arithmetic, vectors: Sequence[Column], weights: Sequence[int], **p: Any) -> list[Fraction]:
    now = geometric_shares(a, vectors, weights, p["iterations"], p["nu"])
    return [a.mean(xs, now) for xs in columns(vectors)]


def krum_choice(vectors: Sequence[Column], f: int, chosen: int) -> list[int]:
    nearest_ones = max(1, len(vectors) - f - 2)
    scores = []
    for i, x in enumerate(vectors):
        score = 0.0
        for each in sorted(squared(x, y) for j, y in enumerate(vectors) if j != i)[:nearest_ones]:
            score += each
        scores.append(score)
    return sorted(sorted(range(len(vectors)), key=lambda i: (scores[i], i))[:chosen])


def krum(a: Arithmetic, vectors: Sequence[Column], f: int, **_: Any) -> list[Fraction]:
    return list(vectors[krum_choice(vectors, f, 1)[0]])


def multi_krum(a: Arithmetic, vectors: Sequence[Column], f: int, **_: Any) -> list[Fraction]:
    kept = krum_choice(vectors, f, max(1, len(vectors) - f - 2))
    return [a.even_mean([xs[i] for i in kept]) for xs in columns(vectors)]


def norm_clipping(
    a: Arithmetic, vectors: Sequence[Column], weights: Sequence[int], heads: Sequence[Column], norm: float, **_: Any
) -> list[Fraction]:
    factors = []
    for share, x in zip(shares_of(weights), vectors, strict=True):
        length = math.sqrt(squared(x, heads[0]))
        factors.append(share if length <= norm else share * (norm / length))
    result = []
    for xs, h in zip(columns(vectors), heads[0], strict=True):
        acc = h
        for each, factor in zip(xs, factors, strict=True):
            acc = a.add(acc, a.mul(a.sub(each, h), factor))
        result.append(a.limit(acc))
    return result


def fedavgm(
    a: Arithmetic,
    vectors: Sequence[Column],
    weights: Sequence[int],
    heads: Sequence[Column],
    momentum: float,
    rate: float,
    **_: Any,
) -> list[Fraction]:
    result = []
    for xs, h, g in zip(columns(vectors), heads[0], heads[1], strict=True):
        moved = a.add(h, a.mul(a.sub(a.mean(xs, shares_of(weights)), h), rate))
        result.append(a.limit(a.add(moved, a.mul(a.sub(h, g), momentum))))
    return result


Moments = tuple[list[Fraction], list[Fraction], list[Fraction]]


def adaptive(
    a: Arithmetic, vectors: Sequence[Column], weights: Sequence[int], head: Moments, yogi: bool, **p: float
) -> Moments:
    """New weights, first and second moments."""
    made: Moments = ([], [], [])
    for xs, h, m, v in zip(columns(vectors), *head, strict=True):
        d = a.sub(a.mean(xs, shares_of(weights)), h)
        square = a.mul(d, d)
        step = a.mul(square, 1.0 - p["beta2"])
        if yogi:
            second = v if v == square else a.sub(v, step) if v > square else a.add(v, step)
        else:
            second = a.add(a.mul(v, p["beta2"]), step)
        # In floating point this square overflows to infinity, and so does the sum.
        second = a.r(1e38) if square >= OVERFLOW[a.computed] else min(second, a.r(1e38))
        first = a.clip(a.add(a.mul(m, p["beta1"]), a.mul(d, 1.0 - p["beta1"])), 1e36)
        below = a.add(a.sqrt(second), a.r(p["tau"]))
        made[0].append(a.limit(a.add(h, a.div(a.mul(first, p["rate"]), below))))
        made[1].append(first)
        made[2].append(second)
    return made


OVERFLOW = {"F32": 2**128, "F64": 2**1024}
"""The smallest power of two that overflows each dtype."""

FLOAT_RULES: dict[str, Callable[..., list[Fraction]]] = {
    "coordinate_median": coordinate_median,
    "trimmed_mean": trimmed_mean,
    "geometric_median": geometric_median,
    "krum": krum,
    "multi_krum": multi_krum,
    "norm_clipping": norm_clipping,
    "fedavgm": fedavgm,
}


def merge_floats(
    rule: Rule, dtype: str, inputs: Sequence[bytes], weights: Sequence[int], heads: Sequence[bytes]
) -> bytes:
    """Merge one float tensor with a stateless rule."""
    name, parameters = rule.id.partition("/")[0], rule_parameters(rule)
    if name == "weighted_mean":
        return weighted_mean(dtype, inputs, weights)
    vectors, before = [decode(dtype, data) for data in inputs], [decode(dtype, data) for data in heads]
    assert name in FLOAT_RULES, f"Say there what {name} is."
    made = FLOAT_RULES[name](Arithmetic(dtype), vectors, weights=weights, heads=before, **parameters)
    return encode(dtype, [nearest(value, dtype) for value in made])


def merge_others(rule: Rule, dtype: str, inputs: Sequence[bytes], weights: Sequence[int]) -> bytes:
    """Merge one integer or bool tensor. Without floats, all distances between updates are equal."""
    name, parameters, item = rule.id.partition("/")[0], rule_parameters(rule), len(inputs)
    if name in ("coordinate_median", "trimmed_mean"):
        cut = (item - 1) // 2 if name == "coordinate_median" else math.floor(parameters["beta"] * item)
        ordered = [sorted(xs)[cut : item - cut] for xs in columns([decode(dtype, data) for data in inputs])]
        rows = [encode(dtype, list(row)) for row in zip(*ordered, strict=True)]
        return weighted_mean(dtype, rows, [1] * len(rows))
    if name in ("krum", "multi_krum"):
        chosen = 1 if name == "krum" else max(1, item - parameters["f"] - 2)
        return weighted_mean(dtype, inputs[:chosen], [1] * chosen)
    if name == "geometric_median":
        weights = [min(1 + int(share * 2**31), 2**32 - 1) for share in _equal_pulls(weights, parameters)]
    elif name.removeprefix("flower_") not in ("weighted_mean", "norm_clipping", "fedavgm", "fedadam", "fedyogi"):
        raise AssertionError(f"Say here what {name} makes of integers.")
    return weighted_mean(dtype, inputs, weights)


def _equal_pulls(weights: Sequence[int], parameters: dict[str, Any]) -> list[float]:
    return geometric_shares(Arithmetic("F64"), [[Fraction(0)]] * len(weights), weights, **parameters)


def steps_of(model: ModelFileSchema, head: bytes) -> int:
    return sorted([0, int.from_bytes(tensor_bytes(model, head, ":steps"), "little", signed=True), 2**32])[1]


def corrected_rate(steps: int, beta1: float, beta2: float, rate: float, **_: float) -> float:
    a = Arithmetic("F64")

    def power(base: float, exponent: int) -> Fraction:
        half = power(base, exponent // 2) if exponent > 1 else Fraction(1)
        return a.mul(a.mul(half, half), base if exponent % 2 else 1.0)

    first, second = (a.sub(Fraction(1), power(beta, steps + 2)) for beta in (beta1, beta2))
    return float(a.div(a.mul(a.sqrt(second), rate), first))


def merge_with_moments(
    rule: Rule,
    dtype: str,
    inputs: Sequence[bytes],
    weights: Sequence[int],
    head: tuple[bytes, bytes, bytes],
    steps: int | None = None,
) -> tuple[bytes, bytes, bytes]:
    """The weights and moments of a model of one float tensor, by FedAdam or FedYogi."""
    a = Arithmetic(dtype)
    before = decode(dtype, head[0]), decode(a.computed, head[1]), decode(a.computed, head[2])
    vectors = [decode(dtype, data) for data in inputs]
    parameters = rule_parameters(rule)
    if steps is not None:
        parameters["rate"] = corrected_rate(steps, **parameters)
    made = adaptive(a, vectors, weights, before, "fedyogi" in rule.NAME, **parameters)
    return (
        encode(dtype, [nearest(value, dtype) for value in made[0]]),
        encode(a.computed, made[1]),
        encode(a.computed, made[2]),
    )


def rule_parameters(rule: Rule) -> dict[str, Any]:
    """Parse the parameters in a rule's ID."""
    parts = [part.split("=") for part in rule.id.split(";")[1:]]
    return {name: int(text) if text.isdigit() else float(text) for name, text in parts if name not in ("wire", "down")}


def step_values(dtype: str, wire: str, steps: bytes, scales: bytes, head: bytes) -> bytes:
    """Decode an update of a codec with scales."""
    a, f32 = Arithmetic(dtype), Arithmetic("F32")
    factors = decode("F32", scales)
    made, before = [], decode(dtype, head)
    for place, (step, h) in enumerate(zip(multiples_in(wire, steps, len(before)), before, strict=True)):
        made.append(a.limit(a.add(h, f32.mul(Fraction(step), factors[place // BLOCK[wire]]))))
    return encode(dtype, [nearest(value, dtype) for value in made])


def half_values(dtype: str, wire: str, data: bytes) -> bytes:
    """Decode a bf16 or f16 update."""
    return encode(dtype, decode("BF16" if wire == "bf16" else "F16", data))


# ---- whole models


def tensor_bytes(schema: ModelFileSchema, file: bytes, name: str) -> bytes:
    tensor = schema.by_name()[name]
    return bytes(file[tensor.start : tensor.stop])


def file_of(schema: ModelFileSchema, tensors: dict[str, bytes]) -> bytes:
    return schema.head + b"".join(tensors[tensor.name] for tensor in schema.tensors)


def expected(
    rule: Rule, model: ModelFileSchema, files: Sequence[bytes], weights: Sequence[int], heads: Sequence[bytes]
) -> bytes:
    """Return the merged tensor bytes. For whole-vector rules, the model must have a single tensor."""
    made: dict[str, bytes] = {}
    for tensor in rule.weights_schema(model).tensors:
        made |= _expected_tensor(rule, model, tensor.name, files, weights, heads)
    if rule.NAME == "flower_fedadam":
        made[":steps"] = (steps_of(model, heads[0]) + 1).to_bytes(8, "little")
    if "down=" in rule.id:
        made = as_steps(
            rule, model, made, {each.name: tensor_bytes(model, heads[0], each.name) for each in model.tensors}
        )
    return b"".join(made[tensor.name] for tensor in model.tensors)


def _expected_tensor(
    rule: Rule,
    model: ModelFileSchema,
    name: str,
    files: Sequence[bytes],
    weights: Sequence[int],
    heads: Sequence[bytes],
) -> dict[str, bytes]:
    """One tensor, and its moments."""
    update, wire = rule.update_schema(model), rule.wire.name
    dtype = model.by_name()[name].dtype
    trained = len(model.by_name()[name].shape) > 1 or all(len(tensor.shape) < 2 for tensor in model.tensors)
    sent = f"{name}@0" if wire in IN_SECTIONS else name  # these models have one section
    data = [tensor_bytes(update, file, sent) for file in files]
    is_exact = wire == "int8.4" and math.prod(model.by_name()[name].shape) < 4096
    if dtype in FORMATS and (wire == "int8" or (wire in BLOCK and trained and not is_exact)):
        scales = [tensor_bytes(update, file, f"{sent}:scale") for file in files]
        base = tensor_bytes(model, heads[0], name)
        data = [step_values(dtype, wire, steps, scale, base) for steps, scale in zip(data, scales, strict=True)]
    elif dtype in ("F32", "F64") and wire in ("bf16", "f16"):
        data = [half_values(dtype, wire, each) for each in data]
    if dtype not in FORMATS:
        return {name: merge_others(rule, dtype, data, weights)}
    kind = rule.id.partition(";")[0]
    if kind in ("fedavgm/2", "fedadam/2", "fedyogi/2", "flower_fedadam/1", "flower_fedyogi/1") and not trained:
        return {name: weighted_mean(dtype, data, weights)}
    if rule.NAME.endswith(("fedadam", "fedyogi")):
        steps = steps_of(model, heads[0]) if rule.NAME == "flower_fedadam" else None
        names = (name, f"{name}:m", f"{name}:v")
        weights_and_moments = tuple(tensor_bytes(model, heads[0], each) for each in names)
        made = merge_with_moments(rule, dtype, data, weights, weights_and_moments, steps)  # type: ignore[arg-type]
        return dict(zip(names, made, strict=True))
    reads = 2 if kind.startswith("fedavgm") else 1 if kind.startswith("norm_clipping") else 0
    return {name: merge_floats(rule, dtype, data, weights, [tensor_bytes(model, head, name) for head in heads[:reads]])}
