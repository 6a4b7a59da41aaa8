import json
import re
from importlib import import_module

from tests.vectors import FOLDER, NAMES

_LIST_OF_NUMBERS = re.compile(r"\[\n[-\d,\s]+\]")

for name in NAMES:
    text = json.dumps(import_module(f"tests.vectors.{name}").vectors(), indent=1)
    text = _LIST_OF_NUMBERS.sub(lambda match: json.dumps(json.loads(match[0])), text)
    (FOLDER / f"{name}.json").write_text(text + "\n", encoding="utf-8")
