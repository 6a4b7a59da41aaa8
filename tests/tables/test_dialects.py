"""Random tables, saved in random dialects, are read back equal or are refused with their real cause."""

import csv
import io
import json
import os
import random
import re
from collections import Counter

import numpy as np
import openpyxl
import pandas as pd
import pytest

from swarmp2p import ConfigError, read_table
from swarmp2p.tables.draft_dictionary import draft_data_dictionary_from_table

pytestmark = pytest.mark.integration

TABLES = int(os.environ.get("SWARMP2P_RANDOM_TABLES", "100"))
WORDS = ["surgery", "Kinderärzte", "a, b", "x;y", 'the "ICU"', "None", "01", "a|b"]
NOTES = ["fine", "5' 11\" tall", "first line\nsecond line", "a, b; c\td", '"', "Müller", "1,5", "TRUE"]
FOREIGN = {"cp1250": "Łódź", "cp1251": "Москва", "cp932": "東京"}
ENCODINGS = ["utf-8", "utf-8", "utf-8-sig", "utf-16", "utf-16-le", "cp1252", *FOREIGN]


def random_table(rng, encoding):
    """Return a table and its fields. Texts are limited to what `encoding` can store."""
    count, columns, fields = rng.choice([1, 2, 5, 30, 70]), {}, []
    words, notes = ([each for each in texts if each.isascii() or encoding not in FOREIGN] for texts in (WORDS, NOTES))
    notes += [FOREIGN[encoding]] if encoding in FOREIGN else []
    for index in range(rng.randint(1, 7)):
        kind, name = rng.choice(["number", "number", "integer", "boolean", "category", "text"]), f"col {index}"
        scale, digits = 10 ** rng.randint(0, 6), rng.randint(1, 4)
        choices = {
            "number": [round(rng.uniform(-scale, scale), digits) for _ in range(count)],
            "integer": [rng.randint(-scale, scale) for _ in range(count)],
            "boolean": [True, False],
            "category": words,
            "text": notes,
        }[kind]
        missing = rng.choice([0, 0, 0.3])
        columns[name] = [None if rng.random() < missing else rng.choice(choices) for _ in range(count)]
        listed = f", categories = {json.dumps(words)}" * (kind == "category")
        fields.append(f'{{ name = "{name}", type = "{"string" if kind in ("category", "text") else kind}"{listed} }}')
    columns["y"] = [rng.choice(["no", "yes"]) for _ in range(count)]
    fields.append('{ name = "y", type = "string", categories = ["no", "yes"] }')
    return pd.DataFrame(columns, dtype=object), fields


def as_pandas(rng, frame):
    separator, decimal = rng.choice([(",", "."), (";", ","), ("\t", ".")])
    numbers = {name: float for name in frame if {*map(type, frame[name].dropna())} <= {int, float}}
    return frame.astype(numbers).to_csv(sep=separator, decimal=decimal, index=rng.random() < 0.7)


def as_r(rng, frame):
    """Imitate write.csv and write.csv2, which quote all texts and the row names."""
    separator, decimal = rng.choice([(",", "."), (";", ",")])

    def spell(cell):
        if isinstance(cell, str):
            return '"' + cell.replace('"', '""') + '"'
        return (
            "NA"
            if cell is None
            else str(cell).upper()
            if isinstance(cell, bool)
            else f"{cell:.15g}".replace(".", decimal)
        )

    rows = [["", *frame], *([str(number), *row] for number, row in enumerate(frame.to_numpy().tolist(), 1))]
    return "".join(separator.join(map(spell, row)) + "\n" for row in rows)


def as_export(rng, frame):
    """Imitate an export with a title, unused columns, and a number format for each column."""
    # A file with both decimal marks does not also group digits with them. That case is read with a warning.
    marks, groups = rng.choice([(".", ["", "other"]), (",", ["", "other"]), (".,", [""])])
    styles = [(rng.choice(marks), rng.choice([*groups, "", " ", "'"])) for _ in frame]
    gap, unused = rng.choice(["", "NA", "n/a", "NULL"]), rng.choice([0, 1, 40])

    def spell(cell, decimal, group):
        if type(cell) not in (int, float):
            return gap if cell is None else str(cell)
        return f"{cell:,}".translate(
            {ord("."): decimal, ord(","): ".,".replace(decimal, "") if group == "other" else group}
        )

    quoting, ending = rng.choice([csv.QUOTE_MINIMAL, csv.QUOTE_ALL]), rng.choice(["\n", "\r\n"])
    text = io.StringIO()
    writer = csv.writer(text, delimiter=rng.choice(",;\t|"), quoting=quoting, lineterminator=ending)
    writer.writerows(rng.choice([[], [["Export of 2025"], []]]))
    writer.writerow([*(f"extra {index}" for index in range(unused)), *frame])
    for row in frame.to_numpy().tolist():
        writer.writerow([*rng.choices(["7", "a;b", "", "1,5"], k=unused), *map(spell, row, *zip(*styles, strict=True))])
    return text.getvalue()


def save(rng, frame, folder, encoding):
    writer = rng.choice([as_pandas, as_r, as_export, as_export, None])
    if writer:
        (folder / "t.csv").write_bytes(writer(rng, frame).encode(encoding))
        return folder / "t.csv", writer.__name__
    book = openpyxl.Workbook()
    for row in [*rng.choice([[], [["Export of 2025"], []]]), [*frame], *frame.to_numpy().tolist()]:
        book.active.append(row)
    book.save(folder / "t.xlsx")
    return folder / "t.xlsx", "xlsx"


def cause_of(message, path, encoding):
    """Return the cause that a refusal names, after checking that the file really has it."""
    if match := re.search(
        r"(col \d): '(-?\d{1,3}[.,]\d{3})' is ambiguous, because the '[.,]' could be a decimal", message
    ):
        assert match[2] in path.read_bytes().decode(encoding)
        return "ambiguous number"
    raise AssertionError(message)


def assert_equal(read, frame):
    assert read.shape == frame.shape
    for name in frame:
        if read[name].dtype == float:
            np.testing.assert_allclose(read[name], frame[name].astype(float), rtol=1e-15)
        else:
            assert read[name].astype(object).where(read[name].notna(), None).to_list() == frame[name].to_list()


def test_random_tables_are_read_back_equal_or_refused_with_the_cause(tmp_path, monkeypatch):
    outcomes, written = Counter(), Counter()
    for seed in range(TABLES):
        rng = random.Random(seed)
        monkeypatch.setattr("swarmp2p.tables.file_formats.READ_BLOCK_BYTES", rng.choice([500, 1 << 20]))
        monkeypatch.setattr("swarmp2p.tables.file_formats.WIDE_TABLE_COLUMN_THRESHOLD", rng.choice([1, 200]))
        monkeypatch.setattr("swarmp2p.tables.encodings.READ_CHUNK_CHARACTERS", rng.choice([255, 1 << 18]))
        encoding = rng.choice(ENCODINGS)
        frame, fields = random_table(rng, encoding)
        path, dialect = save(rng, frame, tmp_path, encoding)
        (tmp_path / "data.toml").write_text(f'label = "y"\nfields = [{", ".join(fields)}]', encoding="utf-8")
        (tmp_path / "own.toml").write_text("" if encoding.startswith("utf-8") else f'encoding = "{encoding}"')
        written[dialect] += 1
        try:
            try:
                read = read_table(path, tmp_path / "data.toml")
            except ConfigError as error:
                outcomes.update({cause_of(line, path, encoding) for line in str(error).splitlines()})
                continue
            assert_equal(read, frame)
            outcomes[dialect] += 1
            if len(frame) >= 30 and seed % 2 and any("boolean" in each for each in fields):
                draft = draft_data_dictionary_from_table(path)
                (tmp_path / "data.toml").write_text(draft.text, encoding="utf-8")
                assert read_table(path, tmp_path / "data.toml").y.to_list() == frame.y.to_list()
        except Exception as error:
            error.add_note(f"Seed {seed}, {dialect}, {encoding}")
            raise
    assert len(written) == 4
    assert all(outcomes[dialect] >= 0.7 * count for dialect, count in written.items()), (outcomes, written)
    assert outcomes["ambiguous number"] > 0
