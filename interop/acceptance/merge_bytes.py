"""Checks that merges give identical bytes on other machines: `make accept-merge`.

It covers the merge vectors, the start-up self-test, masked updates, and every dtype, rule and codec, under:

* this environment's NumPy, with and without SIMD;
* the oldest supported NumPy and Python, in their own environment, with and without SIMD;
* NumPy for aarch64 under qemu (tools/aarch64), if available, with and without the C extension.

Each runs in a separate process and prints digests, which must all be equal.
"""

import argparse
import hashlib
import importlib.util
import json
import os
import subprocess
import sys
import sysconfig
import tempfile
import tomllib
import types
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[2]
TOOLS = ROOT / ".tools"
OLDEST_NUMPY, OLDEST_PYTHON = "2.1.0", "3.13"
"""The oldest releases that pyproject.toml allows. This environment has recent ones."""
MASKING = ("cryptography", "safetensors")
"""What masking an update needs besides NumPy."""
COMPILER = "ziglang==0.17.1"
"""A C cross-compiler that pip can install."""
STEPS = "SWARMP2P_STEPS"
"""Environment variable: a compiled `swarmp2p.ml.merge._steps` to use."""
ELEMENTS = 40_000
"""The elements per tensor: more than two kernel blocks, and not a multiple of the SIMD width."""


def main() -> int:
    """Return 0 if all available environments agree."""
    parser = argparse.ArgumentParser(description="Merge on other NumPys and processors, and compare the bytes.")
    parser.add_argument("--child", action="store_true", help="run here, and print the digests as JSON")
    parser.add_argument("--need", action="store_true", help="an environment that cannot be had is a failure")
    parser.add_argument("--rules", default="", metavar="PREFIX", help="merge only with rules whose names begin so")
    options = parser.parse_args()
    if options.child:
        print(json.dumps(run_here(options.rules)))
        return 0
    results, missing = {}, 0
    for name, command, settings in environments():
        made = subprocess.run(
            [*command, __file__, "--child", f"--rules={options.rules}"],
            env={**os.environ, **settings},
            capture_output=True,
            text=True,
            check=False,
        )
        if made.returncode:
            print(f"{name}: could not be run\n{made.stderr[-2000:]}", flush=True)
            missing += 1
            continue
        results[name] = json.loads(made.stdout)
        about = results[name]["about"]
        what = f"{about['machine']}, NumPy {about['numpy']} on {about['units']}, steps in {about['steps']}"
        print(f"{name}: {what}: {about['cases']} merges", flush=True)
    bad = report(results)
    if missing:
        print(f"{missing} environments could not be had.")
    return 1 if bad or not results or (missing and options.need) else 0


def report(results: dict[str, Any]) -> int:
    """Print the differing cases, and return their number."""
    first = next(iter(results.values()), {"digests": {}})["digests"]
    bad = 0
    for name, result in results.items():
        differing = [case for case, digest in result["digests"].items() if first.get(case) != digest]
        for case in [*result["wrong"], *differing]:
            print(f"{name}: {case} comes out differently")
        bad += len(result["wrong"]) + len(differing)
    print(f"{len(first)} merges in {len(results)} environments, {bad} differ.")
    return bad


# ---- environments


def environments() -> Iterator[tuple[str, list[str], dict[str, str]]]:
    """Create each environment as needed, and yield its name, command and environment variables."""
    for name, python in pythons():
        yield name, [python], {}
        units = json.loads(subprocess.run([python, "-c", UNITS], capture_output=True, text=True, check=True).stdout)
        if units:
            yield f"{name} without vector units", [python], {"NPY_DISABLE_CPU_FEATURES": " ".join(units)}
    emulated = TOOLS / "aarch64" / "python"
    subprocess.run([ROOT / "tools" / "aarch64"], check=False)
    command = [str(emulated) if emulated.exists() else "false"]
    yield "aarch64 under qemu", command, {}
    yield "aarch64 under qemu, steps in C", command if steps_for_aarch64() else ["false"], {STEPS: str(ARM_STEPS)}


ARM_STEPS = TOOLS / "aarch64" / "_steps.so"


def steps_for_aarch64() -> bool:
    """Cross-compile the C extension with the flags in pyproject.toml, and return whether that succeeded."""
    folder, source = TOOLS / "zig", ROOT / "swarmp2p" / "ml" / "merge" / "_steps.c"
    if not (folder / "ziglang").exists():
        pip = [sys.executable, ROOT / "tools" / "uv", "pip", "install", "--quiet", "--target", folder, COMPILER]
        subprocess.run(pip, check=False)
    modules = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]["ext-modules"]
    (flags,) = (each["extra-compile-args"] for each in modules if each["name"] == "swarmp2p.ml.merge._steps")
    compiler = [sys.executable, "-m", "ziglang", "cc", "-target", "aarch64-linux-gnu", "-shared", "-fPIC"]
    command = [*compiler, *flags, "-I", sysconfig.get_paths()["include"], source, "-o", ARM_STEPS]
    return not subprocess.run(command, env={**os.environ, "PYTHONPATH": str(folder)}, check=False).returncode


UNITS = """
import json
from numpy._core import _multiarray_umath as m
print(json.dumps([unit for unit in m.__cpu_dispatch__ if m.__cpu_features__.get(unit)]))
"""
"""Vector units beyond the baseline that this NumPy uses on this processor."""


def pythons() -> Iterator[tuple[str, str]]:
    """Yield the name and interpreter of this environment, and of one with the oldest NumPy."""
    from tools.pythons import find_python  # The other environments run this file without the checkout on their path.

    yield "this environment", sys.executable
    folder, uv = TOOLS / "oldest-numpy", (sys.executable, ROOT / "tools" / "uv")
    subprocess.run([*uv, "venv", "--quiet", "--clear", "--python", find_python(OLDEST_PYTHON), folder], check=True)
    packages = f"numpy=={OLDEST_NUMPY}", *MASKING
    subprocess.run([*uv, "pip", "install", "--quiet", "--python", folder, *packages], check=True)
    yield f"NumPy {OLDEST_NUMPY}", str(folder / "bin" / "python")


# ---- code that runs in each environment


def run_here(prefix: str) -> dict[str, Any]:
    """Digests of everything, and the vectors that came out wrong."""
    # Importing the real package would need network and chain dependencies that these environments lack.
    for package in ("swarmp2p", "tests"):
        module = types.ModuleType(package)
        module.__path__ = [str(ROOT / package)]
        sys.modules[package] = module
    import platform

    import numpy as np

    from swarmp2p.ml.merge import quantization
    from swarmp2p.ml.merge.self_test import verify_merge_kernels

    if path := os.environ.get(STEPS):
        spec = importlib.util.spec_from_file_location("swarmp2p.ml.merge._steps", path)
        assert spec is not None
        assert spec.loader is not None
        quantization._steps = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(quantization._steps)
    verify_merge_kernels()
    digests, wrong = vectors(prefix)
    digests |= dict(models(prefix)) | dict(masked(prefix)) | dict(() if prefix else sparse_encodings())
    try:
        from numpy._core import _multiarray_umath as core
    except ImportError:
        from numpy.core import _multiarray_umath as core
    units = [unit for unit in core.__cpu_dispatch__ if core.__cpu_features__.get(unit)]  # without those turned off
    about = {
        "machine": platform.machine(),
        "numpy": np.__version__,
        "units": " ".join(units) or "the baseline",
        "cases": len(digests),
        "steps": "NumPy" if quantization._steps is None else "C",
    }
    return {"about": about, "digests": digests, "wrong": wrong}


def vectors(prefix: str) -> tuple[dict[str, str], list[str]]:
    """Return the digests of the merged test vectors, and the names of those with unexpected results."""
    from swarmp2p.ml.merge.registry import rule_from_id
    from tests.ml.merge.files import merge_file, weights_of

    digests, wrong = {}, []
    for file in ("merge.json", "merge_rules.json"):
        content = json.loads((ROOT / "interop" / "vectors" / file).read_text())
        for number, case in enumerate(content["cases"]):
            rule = rule_from_id(case.get("rule") or content["rule"])
            if not rule.id.startswith(prefix):
                continue
            item = {"64": 8, "32": 4, "16": 2}.get(case["dtype"][-2:], 1)
            model = rule.model_schema(weights_of({"count": len(case["expected"]) // 2 // item, **case}))
            update = rule.update_schema(model)
            files = [update.head + bytes.fromhex(data) for data in case.get("updates") or case["inputs"]]
            heads = [model.head + bytes.fromhex(data) for data in case.get("heads", [])]
            merged = merge_file(rule, model, files, case["weights"], heads)[len(model.head) :]
            name = f"{file} {number}, {rule.id} {case['dtype']}, {case['name']}"
            digests[name] = hashlib.sha256(merged).hexdigest()
            if merged.hex() != case["expected"]:
                wrong.append(name)
    return digests, wrong


def rule_classes(prefix: str) -> list[Any]:
    from swarmp2p.ml.merge.registry import BUILTIN_RULES, SUPERSEDED_MERGE_RULE_VERSIONS

    kinds = [
        kind for kind in (*SUPERSEDED_MERGE_RULE_VERSIONS, *BUILTIN_RULES.values()) if kind.NAME.startswith(prefix)
    ]
    assert kinds, f"No rule's name begins with {prefix!r}."
    return kinds


def models(prefix: str) -> Iterator[tuple[str, str]]:
    """Yield digests for every dtype, rule version, update codec and download codec."""
    from swarmp2p.core.tensor_schema import canonical_model_file_schema
    from swarmp2p.ml.merge.codecs import UPDATE_CODECS_BY_NAME
    from swarmp2p.ml.merge.mean_kernels import MEAN_KERNELS_BY_DTYPE
    from swarmp2p.ml.merge.quantization import MERGED_MODEL_STEPS_BY_CODEC
    from tests.ml.merge.files import merge_file
    from tests.ml.merge.noise_files import file_with

    shapes = {"": (ELEMENTS + 13,), ".table": (3, ELEMENTS // 3)}
    weights = canonical_model_file_schema(
        [(dtype + end, dtype, shape) for dtype in MEAN_KERNELS_BY_DTYPE for end, shape in shapes.items()]
    )
    ways = [
        *((wire, "plain") for wire in UPDATE_CODECS_BY_NAME),
        *(("int4", down) for down in MERGED_MODEL_STEPS_BY_CODEC),
        ("topk", "sparse"),
        ("plain", "sparse"),
    ]
    for kind in rule_classes(prefix):
        for wire, down in ways:
            rule = kind(wire=wire, down=down)
            model = rule.model_schema(weights)
            update = rule.update_schema(model)
            files = [file_with(update, 100 * member) for member in range(5)]
            heads = [file_with(model, 9_000 + 100 * number) for number in range(rule.heads)]
            merged = merge_file(rule, model, files, [3_000_000_019, 7, 1_000_003, 12, 5], heads)
            yield f"{rule.id}, all dtypes", hashlib.sha256(merged).hexdigest()


def sparse_encodings() -> Iterator[tuple[str, str]]:
    """Yield the digests of a `topk` update with many equal magnitudes, and of the transmitted form of its merge."""
    from swarmp2p.core.tensor_schema import canonical_model_file_schema
    from swarmp2p.ml.merge.chunk_layout import make_bytes_chunk_reader
    from swarmp2p.ml.merge.registry import rule_from_draft
    from tests.ml.merge.files import merge_file
    from tests.ml.merge.noise_files import file_with

    rule = rule_from_draft("weighted_mean;wire=topk")
    model = canonical_model_file_schema((dtype, dtype, (3, ELEMENTS // 3)) for dtype in ("F64", "F32", "F16", "BF16"))
    before, updates = file_with(model, 9_000), []
    with tempfile.TemporaryDirectory() as folder:
        head, trained, update, residual = (Path(folder, name) for name in ("head", "trained", "update", "residual"))
        head.write_bytes(before)
        for number in range(3):
            trained.write_bytes(file_with(model, 100 * number))
            rule.wire.encode(trained, head, residual if number else None, update, residual)
            updates.append(update.read_bytes())
    yield f"{rule.id}, encoded updates", hashlib.sha256(b"".join(updates)).hexdigest()
    steps = rule.steps(model)
    assert steps is not None
    new, old = map(make_bytes_chunk_reader, (merge_file(rule, model, updates, [1, 2, 3], [before]), before))
    deltas = b"".join(steps.encode(index, new(index), old(index)) for index in range(model.chunks))
    yield f"{rule.id}, transmitted model", hashlib.sha256(deltas).hexdigest()


def masked(prefix: str) -> Iterator[tuple[str, str]]:
    """Yield digests of masked updates of every dtype, and of their merge by each rule.

    Rules that compare updates get two group sums instead of one.
    """
    from swarmp2p.core.tensor_schema import canonical_model_file_schema
    from swarmp2p.ml.merge.mean_kernels import MEAN_KERNELS_BY_DTYPE
    from tests.ml.merge.files import merge_file
    from tests.ml.merge.noise_files import file_with

    weights = canonical_model_file_schema([(dtype, dtype, (ELEMENTS + 13,)) for dtype in MEAN_KERNELS_BY_DTYPE])
    counts = [3_000_000_019, 7, 903, 12]
    codecs = [{"wire": "masked", "top": 1000}, {"wire": "masked.2"}, {"wire": "masked.2", "mask_bits": 16}]
    for kind, codec in product(rule_classes(prefix), codecs):
        groups = [[0, 1, 2, 3]] if kind.OF_THE_MEAN else [[0, 3], [1, 2]]
        rule = kind(**codec, group=1 if kind.OF_THE_MEAN else 2)
        model = rule.model_schema(weights)
        heads = [file_with(model, 9_000 + 100 * number) for number in range(rule.heads)]
        files = masked_files(rule, weights, heads[0], counts, groups)
        yield f"{rule.id}, masked updates", hashlib.sha256(b"".join(files)).hexdigest()
        yield (
            f"{rule.id}, all dtypes",
            hashlib.sha256(merge_file(rule, model, files, counts, heads, groups)).hexdigest(),
        )


def masked_files(rule: Any, weights: Any, head: bytes, counts: list[int], groups: list[list[int]]) -> list[bytes]:
    """Return one masked update per entry of `counts`, using fixed mask seeds."""
    from swarmp2p.ml.merge.secure_aggregation import Declaration, PairwiseMask
    from swarmp2p.ml.merge.tensors import memory_map_model_file
    from tests.ml.merge.noise_files import file_with

    made = []
    with tempfile.TemporaryDirectory() as folder:
        before, trained, out = (Path(folder, name) for name in ("head", "trained", "out"))
        before.write_bytes(head)
        for me in range(len(counts)):
            (members,) = [group for group in groups if me in group]
            trained.write_bytes(file_with(weights, 100 * me))
            masks = [
                PairwiseMask(hashlib.sha256(bytes(sorted((me, other)))).digest(), me < other)
                for other in members
                if other != me
            ]
            files = memory_map_model_file(trained), memory_map_model_file(before)
            declared = [Declaration(counts[member], 8) for member in members]
            rule.wire.write(*files, out, Declaration(counts[me], 8), declared, masks)
            made.append(out.read_bytes())
    return made


if __name__ == "__main__":
    sys.exit(main())
