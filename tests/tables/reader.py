"""Writes a table with its dictionary and site settings, and reads it."""

import tomllib

from swarmp2p import read_table
from swarmp2p.tables.draft_dictionary import draft_data_dictionary_from_table
from swarmp2p.tables.reader import table

SUFFIXES = ("csv", "xlsx", "parquet", "sav", "dta", "xpt")


def save(frame, path, **options):
    """Write a DataFrame in the format that the suffix names, and return the path."""
    if write := {".csv": frame.to_csv, ".xlsx": frame.to_excel, ".parquet": frame.to_parquet}.get(path.suffix):
        write(path, index=False, **options)
    else:
        import pyreadstat

        writers = {".sav": pyreadstat.write_sav, ".dta": pyreadstat.write_dta, ".xpt": pyreadstat.write_xport}
        writers[path.suffix](frame, path, **options)
    return path


def draft_fields(path):
    """Write a drafted data.toml beside a table. Return its fields by name, its notes, and the table as it reads it."""
    draft = draft_data_dictionary_from_table(path)
    (dictionary := path.with_name("data.toml")).write_text(draft.text, encoding="utf-8")
    fields = {each.pop("name"): each for each in tomllib.loads(draft.text)["fields"]}
    return fields, "\n".join(draft.notes), table(path, dictionary, tolerates_codes=True)


def read(folder, content, fields, own="", *, name="t.csv", head="", **options):
    """Read `content`, or the existing file `name` if it is None. `fields` is the inside of the TOML array."""
    if content is not None:
        (folder / name).write_bytes(content if isinstance(content, bytes) else content.encode())
    (folder / "data.toml").write_text(f"{head}\nfields = [{fields}]", encoding="utf-8")
    if own:
        (folder / "own.toml").write_text(own, encoding="utf-8")
    return read_table(folder / name, folder / "data.toml", **options)


def values(column):
    """Return a column as a list, with None for missing values."""
    return column.astype(object).where(column.notna(), None).to_list()
