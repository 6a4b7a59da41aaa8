"""Compares `swarmp2p.read_table` with `pandas.read_csv` in CPU time and peak memory, and fails above the bounds.

Each reading runs in a fresh process that has already imported both libraries. The two take turns, and the best of several
repetitions counts. Both results are compared with each other, so that neither side can win by reading less.
The first table is also read as Parquet, which must not take longer than reading it as CSV.

The files hold random numbers with up to four decimals, a few gaps and a categorical label. The bounds are a time ratio
of 3 and a memory ratio of 1.5.
"""

import argparse
import json
import multiprocessing
import re
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pandas as pd

from swarmp2p.tables.reader import table

MAX_TIME_RATIO = 3.0
MAX_MEMORY_RATIO = 1.5
WARDS = ["cardiology", "surgery", "urology"]


@dataclass(frozen=True)
class Case:
    """A table of `columns` numbers and a categorical label, of which `used` numbers and the label are read."""

    name: str
    rows: int
    columns: int
    used: int
    separator: str = ","
    decimal: str = "."
    parquet: bool = False

    @property
    def numbers(self) -> list[str]:
        """The names of the numeric columns that are read, spread over the table."""
        return [f"c{index * (self.columns // self.used)}" for index in range(self.used)]


CASES = (
    Case("1,000,000 rows, 21 columns", 1_000_000, 20, 20, parquet=True),
    Case("the same with decimal commas", 1_000_000, 20, 20, ";", ","),
    Case("200 rows, 20,000 columns", 200, 19_999, 19_999),
    Case("20,000 rows, 5 of 1,000 columns", 20_000, 999, 4),
)


def write(case: Case, folder: Path) -> None:
    """Write the table and its dictionary. Numbers have 0 to 4 decimals, and 2% of every third column is missing."""
    rng = np.random.default_rng(0)
    rows = min(case.rows, 2_000_000 // case.columns)
    scales = 10.0 ** (np.arange(case.columns) % 5)
    values = np.round(rng.normal(100, 30, (rows, case.columns)) * scales) / scales
    values[:, ::3][rng.random(values[:, ::3].shape) < 0.02] = np.nan
    lines = [
        case.separator.join([*(f"{value:.10g}" for value in row), ward]).replace("nan", "").replace(".", case.decimal)
        for row, ward in zip(values.tolist(), rng.choice(WARDS, rows), strict=True)
    ]
    with (folder / "table.csv").open("w", encoding="utf-8") as file:
        print(*(f"c{index}" for index in range(case.columns)), "ward", sep=case.separator, file=file)
        file.writelines(f"{lines[index % rows]}\n" for index in range(case.rows))
    if case.parquet:
        pd.read_csv(folder / "table.csv").to_parquet(folder / "table.parquet")
    fields = "".join(f'{{ name = "{name}" }},\n' for name in case.numbers)
    label = f'{{ name = "ward", type = "string", categories = {json.dumps(WARDS)} }}'
    (folder / "data.toml").write_text(f'label = "ward"\nfields = [\n{fields}{label}]\n', encoding="utf-8")


def peak_mib() -> float:
    """Return this process's peak resident memory. Unlike `ru_maxrss`, it does not start at the parent's."""
    return int(re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text(encoding="utf-8"))[0]) / 1024


def measure(reader: str, case: Case, folder: Path) -> tuple[float, float, float, float]:
    """Read the table. Returns CPU seconds, peak MiB, the part of it that reading added, and a checksum of the result."""
    before = peak_mib()
    start = time.process_time()
    if reader != "pandas":
        frame = table(folder / ("table.parquet" if reader == "parquet" else "table.csv"), folder / "data.toml")
    else:
        frame = pd.read_csv(
            folder / "table.csv",
            sep=case.separator,
            decimal=case.decimal,
            usecols=[*case.numbers, "ward"] if case.used < case.columns else None,
        )
        frame["ward"] = frame["ward"].astype(pd.CategoricalDtype(WARDS))  # The dtype option is slower for wide tables.
    seconds = time.process_time() - start
    peak = peak_mib()
    checksum = np.nansum(frame[case.numbers].to_numpy(float)) + frame["ward"].cat.codes.to_numpy(int).sum()
    return seconds, peak, peak - before, float(checksum)


def compare(case: Case, repetitions: int) -> dict[str, dict[str, float]]:
    """Return the lowest figures of each reader."""
    runs: dict[str, list[tuple[float, ...]]] = {
        reader: [] for reader in ["table", "pandas", *["parquet"] * case.parquet]
    }
    with tempfile.TemporaryDirectory() as folder:
        write(case, Path(folder))
        for reader in [*runs] * repetitions:
            with multiprocessing.get_context("spawn").Pool(1) as pool:
                runs[reader].append(pool.apply(measure, (reader, case, Path(folder))))
    np.testing.assert_allclose([each[0][3] for each in runs.values()], runs["pandas"][0][3], rtol=1e-12)
    names = ("seconds", "peak_mib", "added_mib")
    return {reader: dict(zip(names, np.min(each, axis=0)[:3].tolist(), strict=True)) for reader, each in runs.items()}


def main() -> int:
    """Print one line for each case. Returns 1 if a ratio exceeds its bound."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--repetitions", type=int, default=3, help="how often each reader reads each table")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the figures")
    options = parser.parse_args()
    results = {}
    failed = False
    for case in CASES:
        results[case.name] = result = compare(case, options.repetitions)
        ours = result["table"]
        theirs = result["pandas"]
        time_ratio, memory_ratio = (ours[name] / theirs[name] for name in ("seconds", "peak_mib"))
        exceeds = time_ratio > MAX_TIME_RATIO or memory_ratio > MAX_MEMORY_RATIO
        failed |= exceeds
        print(
            f"{case.name}: {ours['seconds']:.2f} s against {theirs['seconds']:.2f} s ({time_ratio:.2f} times), "
            f"{ours['peak_mib']:.0f} MiB against {theirs['peak_mib']:.0f} MiB ({memory_ratio:.2f} times), of which "
            f"reading added {ours['added_mib']:.0f} and {theirs['added_mib']:.0f} MiB{' ABOVE THE BOUND' * exceeds}",
            flush=True,
        )
        if parquet := result.get("parquet"):
            failed |= (exceeds := parquet["seconds"] > ours["seconds"])
            print(
                f"as Parquet: {parquet['seconds']:.2f} s, {parquet['peak_mib']:.0f} MiB{' ABOVE THE BOUND' * exceeds}"
            )
    if options.json:
        options.json.write_text(json.dumps(results, indent=2), encoding="utf-8")
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
