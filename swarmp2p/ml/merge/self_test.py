"""Startup self-test of the merge kernels on this machine (docs/reference/protocol.md, sections 7 and 8).

A member whose CPU, NumPy build or thread settings produce different bits must not attest a merge. The test detects this
before the member signs anything.
"""

from functools import lru_cache
from hashlib import sha256, shake_256
from typing import Any

import numpy as np
from numpy.typing import NDArray

from swarmp2p.core.errors import KernelFault
from swarmp2p.core.tensor_schema import ITEM_SIZE_BY_DTYPE, ModelFileSchema, canonical_model_file_schema
from swarmp2p.ml.merge.chunk_layout import make_bytes_chunk_reader
from swarmp2p.ml.merge.mean_kernels import MEAN_KERNELS_BY_DTYPE, require_ieee_arithmetic
from swarmp2p.ml.merge.mean_rules import WeightedMean
from swarmp2p.ml.merge.registry import rule_from_id
from swarmp2p.ml.merge.rule import RoundInputs, parse_rule_id

KNOWN_ANSWER_VECTORS: tuple[tuple[str, tuple[int, ...], tuple[str, ...], str], ...] = (
    # Each entry has a dtype, weights, and the inputs and expected mean in hexadecimal. They cover signed zeros,
    # denormals, ties and extreme integers.
    ("F64", (1, 1), ("0100000000000080" "0300000000000000", "0000000000000080" "0200000000000000"),
     "0000000000000000" "0300000000000000"),
    ("F32", (1,), ("00000080" "01000000" "01000080",), "00000000" "01000000" "01000080"),
    ("F32", (1, 1), ("00000080" "01000000" "03000000", "00000080" "01000000" "02000000"),
     "00000000" "00000000" "03000000"),
    ("F16", (1, 1), ("003c" "013c" "0180" "ff7b", "013c" "023c" "0080" "ff7b"), "003c" "023c" "0000" "ff7b"),
    ("BF16", (1, 1), ("803f" "813f" "0180" "0100", "813f" "823f" "0080" "0100"), "803f" "823f" "0000" "0100"),
    ("I64", (4294967295, 4294967295), ("00000000000000800000000000000000", "ffffffffffffff7f0100000000000000"),
     "00000000000000000000000000000000"),
    ("U64", (4294967295, 1), ("ffffffffffffffff", "ffffffffffffffff"), "ffffffffffffffff"),
    ("I8", (1, 1), ("000102fd", "010203fe"), "000202fe"),
    ("BOOL", (2, 1, 1), ("01000100", "00010100", "00010000"), "00000100"),
)  # fmt: skip

AGGREGATION_WEIGHTS_OF_RANDOM_INPUTS = (1000003, 3000000019, 2000000011)
RANDOM_INPUT_ELEMENT_COUNT = 1031
"""The number of elements in the noise test: several SIMD vectors plus a remainder."""
EXPECTED_MEAN_DIGEST_BY_DTYPE: dict[str, str] = {
    "F64": "b9cbcd3320f43886f70b89076f81355219cd27ea6b6d1c1d6e914ea0588b3017",
    "F32": "8fb51f87a0e6cc7175bb2f152ce37fafdb25500430a5fa36f57d15ae5141d20f",
    "F16": "e44b7b77cfc11794ed03a07e929e078faad3d10f72c1790a8553c3aaa9922755",
    "BF16": "5c18f31c5e3ce09ef1a05dde9361765f9f5077d630ce8627742312a0cb0e1952",
    "I64": "e0331c409d5de4f71d64bd999c64a2ea9f944220aaea49df778cfdb7ce534091",
    "I32": "4ab2668d9f3549f47af6d126e6e075b051cd5105060ba2903051289139d7f276",
    "I16": "b1bbc6340e73af2edb7e8ababa71b25d492190df6dba62e284fe12d94ca3f5ae",
    "I8": "a7003cc762fffc3dba2f0020f2537fe0b4f2a7b494319bd4c32047c2fee392d3",
    "U64": "65973c1623d811baaad798cc78c2e73df7e759bbec30acbb24f26ca34fa2ee4b",
    "U32": "9d2c9ef922b7a850fc4b93e402e062602c2d2177012c9fbbd1afd084ef104319",
    "U16": "ca85b83942ff9f5f8f71a44bfab05cb2375a519ec339eb4948f90cbb3f2ff6dc",
    "U8": "acd23529d99a7ee1f62cb169eec5d350b4afffff37be3887285b0f34327b6f6e",
    "BOOL": "cacbe482fdf170979fdfb522bfa2894292fd2d2a3d0cacb37e41ee0da88eaf3f",
}
"""The SHA-256 digest of the merged noise for each dtype, computed with exact fractions by the tests' reference."""

EXPECTED_DIGEST_BY_RULE: dict[str, str] = {
    "coordinate_median/1": "61aa990f2aff784f3f8521617080b7ef",
    "fedadam/1;beta1=0.9;beta2=0.99;rate=0.01;tau=0.001;wire=int8": "a01c7bb823515ed643f4668d5ddab2c5",
    "fedavgm/1;momentum=0.9;rate=1.0;wire=bf16": "d3431c26ff7a5b136dbad8706c1656a5",
    "fedyogi/1;beta1=0.9;beta2=0.99;rate=0.01;tau=0.001;wire=f16": "8f866d9c13f1d5454aeca49a46599e06",
    "geometric_median/1;iterations=8;nu=1e-06": "0bb09139dfec1e0f60ab01e4063e75a8",
    "krum/1;f=1;wire=int8": "ac77495cff58673f86a7e86b1d1c72c9",
    "multi_krum/1;f=1;wire=bf16": "401746d90aa084db9c7170f4236a2f04",
    "norm_clipping/1;norm=1.0;wire=f16": "98916d4a6296b87f18a2b731b5bc4ab8",
    "trimmed_mean/1;beta=0.4": "61aa990f2aff784f3f8521617080b7ef",
    "weighted_mean/1;wire=int8": "77e7e9c3488e4d3df49afac2221aba70",
}
"""The first 16 bytes of the SHA-256 digest of the file that each rule produces from noise in every dtype.

The library's test vectors and exact reference implementations confirm these kernels. The entries vary the codec from
rule to rule.
"""
EXPECTED_DIGESTS_WITH_NON_TRAINABLES: dict[str, str] = {
    "fedadam/2;beta1=0.9;beta2=0.99;rate=0.01;tau=0.001;wire=int8.2": "af7b34d544388798ccd0fcd0f3217e37",
    "fedavgm/2;momentum=0.9;rate=1.0": "78aa7f8b02032b26c63eb65fa38bb0a2",
    "fedyogi/2;beta1=0.9;beta2=0.99;rate=0.01;tau=0.001;wire=bf16": "59a05f5534a7fed494b5cf3d84210629",
    "weighted_mean/1;down=int4;wire=int4": "6f28d6208e9cb0cc1629c7396a379eb8",
    "fedavgm/2;down=int8;momentum=0.9;rate=1.0;wire=int4": "99f077cc96ac58f29f0bbf6367a0f512",
    "weighted_mean/1;down=int4;wire=sparse": "5dea76f3f4b11d7feb2be13a25a5aa34",
    "weighted_mean/1;down=int4;wire=int4.2": "6f28d6208e9cb0cc1629c7396a379eb8",
    "weighted_mean/1;down=int8;wire=int8.3": "b2dd47b95ff83ad2e50f09cced322e78",
    "weighted_mean/1;down=int8.2;wire=int8.4": "7bba0935a542e774a159d24780918162",
    "weighted_mean/1;wire=sparse.2": "70c41b6596901287cd40ae7b351cc225",
    "weighted_mean/1;down=sparse;wire=topk": "d0a0cff9aafe45dd0072930971684420",
    "flower_fedadam/1;beta1=0.9;beta2=0.9999999999;rate=0.01;tau=0.001": "96825ba9bdccd34255099510a2cb471f",
    "flower_fedyogi/1;beta1=0.9;beta2=0.99;rate=0.01;tau=0.001": "92b7a6973289e8b63a91f1a49e412045",
}
"""The expected digests, as in `EXPECTED_DIGEST_BY_RULE`, for rules and codecs that treat trainable tensors specially.

In their test models, the float32 and bfloat16 tensors are trainable.
"""
_LARGE_MATRIX_ROWS = 4
"""The rows that a test matrix needs for a codec that leaves small tensors exact."""
_FLOAT_BIT_LAYOUTS = {"F64": (52, 0x7FF), "F32": (23, 0xFF), "F16": (10, 0x1F), "BF16": (7, 0xFF)}
"""The number of fraction bits and the exponent mask of each float dtype."""


@lru_cache(maxsize=16)
def verify_merge_kernels(rule_id: str | None = None) -> None:
    """Merge known vectors, once per process, and raise `KernelFault` if a result is wrong.

    Floating-point settings can differ between threads, so `RoundMerge.chunk` also checks them on every call with
    `require_ieee_arithmetic`.

    Args:
        rule_id: The swarm's merge rule, to test only the kernels that it uses. The default is to test all of them.
    """
    require_ieee_arithmetic()
    for dtype, weights, inputs, expected in KNOWN_ANSWER_VECTORS:
        if _compute_weighted_mean_of_tensor_bytes(
            dtype, weights, [bytes.fromhex(text) for text in inputs]
        ) != bytes.fromhex(expected):
            _raise_merge_result_mismatch(f"the dtype {dtype}")
    for dtype in MEAN_KERNELS_BY_DTYPE:
        merged = _compute_weighted_mean_of_tensor_bytes(
            dtype,
            AGGREGATION_WEIGHTS_OF_RANDOM_INPUTS,
            [
                generate_random_test_elements(dtype, position)
                for position in range(len(AGGREGATION_WEIGHTS_OF_RANDOM_INPUTS))
            ],
        )
        if sha256(merged).hexdigest() != EXPECTED_MEAN_DIGEST_BY_DTYPE[dtype]:
            _raise_merge_result_mismatch(f"the dtype {dtype}")
    for tested_rule_id, digest in _select_test_cases(rule_id).items():
        if hash_test_merge_output(tested_rule_id) != digest:
            _raise_merge_result_mismatch(f"the rule {tested_rule_id}")


def _select_test_cases(rule_id: str | None) -> dict[str, str]:
    """Return the expected digests of the rules that share a kernel with `rule_id`.

    A rule or codec without a test case of its own, such as one from another package, may use any kernel.
    """
    cases = EXPECTED_DIGEST_BY_RULE | EXPECTED_DIGESTS_WITH_NON_TRAINABLES
    if rule_id is None:
        return cases
    needed = _kernel_names(rule_id)
    selected = {case: digest for case, digest in cases.items() if _kernel_names(case) & needed}
    covered = {name for case in selected for name in _kernel_names(case)}
    return selected if needed <= covered else cases


def _kernel_names(rule_id: str) -> set[str]:
    """Return the names of a rule and of its codecs without their versions, except the mean, which is always tested."""
    name, _, parameters = parse_rule_id(rule_id)
    codecs = {parameters[key].partition(".")[0] for key in ("wire", "down") if key in parameters}
    return {name, *codecs} - {WeightedMean.NAME}


def hash_test_merge_output(rule_id: str) -> str:
    """Merge fixed pseudorandom test models with a rule on this machine, and return the digest of the result.

    The digest has the format of those in `EXPECTED_DIGEST_BY_RULE`.
    """
    rule = rule_from_id(rule_id)
    matrix_dtypes = ("F32", "BF16") if rule_id in EXPECTED_DIGESTS_WITH_NON_TRAINABLES else ()
    rows = _LARGE_MATRIX_ROWS if rule.parameters["down"] == "int8.2" else 1
    shapes = {
        dtype: (rows, RANDOM_INPUT_ELEMENT_COUNT) if dtype in matrix_dtypes else (RANDOM_INPUT_ELEMENT_COUNT,)
        for dtype in MEAN_KERNELS_BY_DTYPE
    }
    model = rule.model_schema(canonical_model_file_schema((dtype, dtype, shape) for dtype, shape in shapes.items()))
    update = rule.update_schema(model)
    count = len(AGGREGATION_WEIGHTS_OF_RANDOM_INPUTS)
    updates = [make_bytes_chunk_reader(_make_random_model_file(update, position)) for position in range(count)]
    heads = [
        make_bytes_chunk_reader(_make_random_model_file(model, count + position)) for position in range(rule.heads)
    ]
    merge = rule.begin(RoundInputs(model, updates, AGGREGATION_WEIGHTS_OF_RANDOM_INPUTS, heads))
    hasher = sha256()
    for index in range(model.chunks):
        hasher.update(merge.chunk(index))
    return hasher.hexdigest()[:32]


def _make_random_model_file(schema: ModelFileSchema, position: int) -> bytes:
    """Return a model file filled with noise. Auxiliary tensors of a rule or codec get only non-negative values."""
    parts = [schema.head]
    for tensor in schema.tensors:
        data = bytearray(generate_random_test_elements(tensor.dtype, position) * _LARGE_MATRIX_ROWS)
        del data[tensor.stop - tensor.start :]
        if ":" in tensor.name:
            item_size = ITEM_SIZE_BY_DTYPE[tensor.dtype]
            data[item_size - 1 :: item_size] = bytes(byte & 0x7F for byte in data[item_size - 1 :: item_size])
        parts.append(bytes(data))
    return b"".join(parts)


def generate_random_test_elements(dtype: str, position: int) -> bytes:
    """Generate `RANDOM_INPUT_ELEMENT_COUNT` pseudorandom elements that any implementation can reproduce from SHAKE-256.

    `position` is the index of the merge input, and seeds the generator together with `dtype`. Integers and bools cover
    their whole range. Floats have exponents close to that of 1, and every eighth one is denormal.
    """
    stored = MEAN_KERNELS_BY_DTYPE[dtype][0]
    seed = f"swarmp2p self-test {dtype} {position}".encode()
    stream = shake_256(seed).digest(RANDOM_INPUT_ELEMENT_COUNT * stored.itemsize)
    bits: NDArray[Any] = np.frombuffer(stream, stored.str.replace("f", "u")).copy()
    if dtype == "BOOL":
        bits &= 1
    elif dtype in _FLOAT_BIT_LAYOUTS:
        fraction, mask = _FLOAT_BIT_LAYOUTS[dtype]
        unsigned = bits.dtype.type
        exponent = (bits >> unsigned(fraction)) & unsigned(7)
        exponent += unsigned(mask // 2 - 4)
        exponent[::8] = 0
        bits &= unsigned(~(mask << fraction) & (2 ** (8 * stored.itemsize) - 1))
        bits |= exponent << unsigned(fraction)
    return bits.tobytes()


def _compute_weighted_mean_of_tensor_bytes(dtype: str, weights: tuple[int, ...], inputs: list[bytes]) -> bytes:
    """Return the weighted mean of raw tensor bytes, computed by the `WeightedMean` rule itself."""
    count = len(inputs[0]) // MEAN_KERNELS_BY_DTYPE[dtype][0].itemsize
    schema = canonical_model_file_schema([("test", dtype, (count,))])
    files = [make_bytes_chunk_reader(schema.head + data) for data in inputs]
    merged = WeightedMean().begin(RoundInputs(schema, files, weights)).chunk(0)
    return bytes(merged[len(schema.head) :])


def _raise_merge_result_mismatch(subject: str) -> None:
    raise KernelFault(
        f"The aggregation self-test failed for {subject}: the result on this machine differs from the reference "
        f"result (NumPy {np.__version__}).",
        "Do not run a peer on this machine until the test passes. Try another NumPy version, and report the "
        "problem along with your CPU model.",
    )
