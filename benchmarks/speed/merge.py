"""Measures each aggregation rule's throughput on one core, in MB of updates per second and relative to FedAvg.

The rules take turns on the same weights, which are already in memory and validated. Only the rule is timed, including
any extra passes over the updates. With --learning, the benchmark measures the rules' accuracy instead.
"""

import argparse
import json
import statistics
import tempfile
import time
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
from safetensors.numpy import save_file

from benchmarks.learning import merge_rules
from benchmarks.learning.merge_rules import RULES, chunk_reader, encode_update
from benchmarks.support.round_peer import random_model
from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.ml.merge.genesis import initial_model_file
from swarmp2p.ml.merge.registry import rule_from_draft
from swarmp2p.ml.merge.rule import RoundInputs, Rule
from swarmp2p.ml.merge.tensors import read_schema, write_weights

BASELINE_RULE = "weighted_mean"


@dataclass
class MergeCase:
    """A rule, its inputs, and the duration of each merge."""

    spec: str
    rule: Rule
    model: ModelFileSchema
    updates: list[bytes]
    head: bytes
    seconds: list[float] = field(default_factory=list)

    @property
    def speed(self) -> float:
        """The throughput in MB/s, counting updates at their uncompressed float32 size."""
        return len(self.updates) * self.rule.weights_schema(self.model).size / statistics.median(self.seconds) / 1e6

    def merge(self) -> None:
        """Compute every chunk of the merged model, and record the duration."""
        heads = [chunk_reader(self.head)] * self.rule.heads
        weights = list(range(1, len(self.updates) + 1))
        inputs = RoundInputs(self.model, list(map(chunk_reader, self.updates)), weights, heads)
        start = time.perf_counter()
        with np.errstate(all="ignore"):
            merge = self.rule.begin(inputs)
            for index in range(self.model.chunks):
                merge.chunk(index)
        self.seconds.append(time.perf_counter() - start)


def prepare_case(spec: str, members: int, mib: float, folder: Path) -> MergeCase:
    """Create the rule `spec` and encode `members` random updates for it."""
    rule = rule_from_draft(spec)
    local = folder / "own"
    head = folder / "head"
    save_file(random_model(mib, 0), local)
    with initial_model_file(rule, local) as genesis:
        head.write_bytes(genesis.read_bytes())
    model = read_schema(head)
    updates = []
    for member in range(members):
        write_weights(random_model(mib, member + 1), local, rule.weights_schema(model))
        updates.append(encode_update(rule, local, head, folder / f"residual {member}"))
    return MergeCase(spec, rule, model, updates, head.read_bytes())


def measure(members: int, mib: float, turns: int) -> list[MergeCase]:
    """Time each rule `turns` times, after one warm-up turn."""
    with tempfile.TemporaryDirectory(prefix="swarmp2p-bench-") as folder:
        rules = []
        for number, spec in enumerate(RULES):
            directory = Path(folder, str(number))
            directory.mkdir()
            rules.append(prepare_case(spec, members, mib, directory))
    for _ in range(turns + 1):
        for case in rules:
            case.merge()
    for case in rules:
        del case.seconds[0]
    return rules


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="swarmp2p bench merge", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--members", type=int, default=7, help="the number of updates to merge")
    parser.add_argument("--mib", type=float, default=8, help="size of the float32 weights")
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument(
        "--learning", action="store_true", help="measure each rule's accuracy instead, with and without an attacker"
    )
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    if args.learning:
        merge_rules.print_results(args.json)
        return
    rules = measure(args.members, args.mib, args.turns)
    plain = next(case.speed for case in rules if case.spec == BASELINE_RULE)
    if args.json:
        results = {
            case.spec: {"MB/s": case.speed, "ratio": case.speed / plain, "seconds": case.seconds} for case in rules
        }
        print(json.dumps({**vars(args), "rules": results}))
        return
    print(
        f"{args.members} updates of {args.mib:g} MiB of float32 weights, median of {args.turns}; MB/s before compression:"
    )
    for case in rules:
        milliseconds = statistics.median(case.seconds) * 1e3
        print(
            f"  {case.spec:24s} {case.speed:6.0f} MB/s, {case.speed / plain:5.2f} of the plain mean; {milliseconds:6.0f} ms"
        )


if __name__ == "__main__":
    main()
