"""A first data dictionary, from one member's table. All members get to see it, so it has no limits and no rare words:
the least value of a column is somebody's."""

import re
from collections import Counter, defaultdict
from pathlib import Path

from swarmp2p.core.errors import ConfigError
from swarmp2p.tables.dictionary import GAPS, plain, quoted
from swarmp2p.tables.files import readable, rows_of
from swarmp2p.tables.reading import FALSE, MARKED, TRUE

RARE = 10
"""A word of fewer rows may tell who is in the table."""
_NUMBERS_ROWS = re.compile(r"(^|[_\W])(id|nr|no|number)\W*$", re.IGNORECASE)
_HEAD = """\
# A draft. Take out what is not to be learnt from, such as the patients' numbers, and give each number its unit, and limits by
# what is possible: constraints = { minimum = 0, maximum = 120 }. The manual's page data-dictionary.md has all keys.
"""


def draft_dictionary(path: Path) -> tuple[str, str]:
    """The text of a `data.toml`, and its label: the table's last column. Raises ConfigError as `table` does."""
    columns: dict[str, Counter[str]] = defaultdict(Counter)
    for rows in rows_of(path, {}, "", lambda _: ()):
        for name, cells in rows.fillna("").items():
            words = columns[str(name)]
            for cell, count in Counter(cells).items():
                if plain(word := readable(str(cell)).strip()) not in GAPS:
                    words[word] += count
    if not any(columns.values()):
        raise ConfigError(f"{path} has no rows.", "Give a table with some.")
    for name, words in columns.items():
        if MARKED.fullmatch(name) or name in words:  # others would read a patient's row in the draft
            raise ConfigError(
                f"{path} seems to begin with a patient, and not with the columns' names: one is called {name!r}.",
                "Put a row above it that has a name for each column, and no numbers.",
            )
    *_, label = columns
    fields = "".join(f"  {_field(name, words, name == label)}\n" for name, words in columns.items())
    return f"{_HEAD}label = {quoted(label)}  # what is to be learnt\nfields = [\n{fields}]\n", label


def _field(name: str, words: Counter[str], is_label: bool) -> str:
    named, counts = f"name = {quoted(name)}", Counter[str]()
    for word, count in words.items():
        counts[plain(word)] += count
    common = sorted({plain(word): word for word in words if counts[plain(word)] >= RARE}.values())
    if words and counts.keys() <= TRUE | FALSE and not is_label:
        return f'{{ {named}, type = "boolean" }},'
    if _NUMBERS_ROWS.search(name) and len(words) >= RARE and max(words.values()) == 1 and not is_label:
        return f"# {named}: seems to number the rows"
    if all(map(MARKED.fullmatch, words)) and not (is_label and len(counts) <= RARE):
        return f'{{ {named}, unit = "" }},'
    field = f'{{ {named}, type = "string", categories = [{", ".join(map(quoted, common))}] }},'
    rest = f"  # and words of fewer than {RARE} rows: add those that all may know" * (len(common) < len(counts))
    return field + rest if common or is_label else f"# {named}: no word is common, as with names and dates"
