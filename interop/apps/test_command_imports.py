"""The commands that only work with local files run without importing libp2p, which takes longer than they do."""

import json
import subprocess
import sys
import tarfile
from pathlib import Path

ARCHIVES = Path(__file__).parents[1] / "released"
STUDIES = "south/heart"
TABLES = "partner/heart"
COMMANDS = [
    # The directory, the command and its exit code.
    (".", "--help-all", 0),
    (".", "key new --home new-home", 0),
    (".", "key show --home new-home", 0),
    (".", "found draft.toml --template --home new-home", 0),
    (".", "new project --for numpy", 0),
    ("project", "simulate --members 2 --rounds 1 --no-sandbox", 0),
    (STUDIES, "health", 1),
    (STUDIES, "abi", 0),
    (STUDIES, "cid best_model.safetensors", 0),
    (STUDIES, "rounds --offline", 0),
    (STUDIES, "sites --offline", 0),
    (STUDIES, "audit --offline", 0),
    (STUDIES, "report --offline", 0),
    (STUDIES, "export", 0),
    (".", f"export --home {STUDIES} --latest", 0),
    (STUDIES, "study", 0),
    (STUDIES, "study new another", 0),
    (STUDIES, "study decline pending", 0),
    (STUDIES, "study wait finished", 0),
    (f"{STUDIES}/studies/finished", "report --offline", 0),
    (TABLES, "predict ../new.csv --out ../predicted.csv", 0),
]
PROGRAM = """
import contextlib, json, sys
from swarmp2p.cli import main

for folder, command, expected in json.loads(sys.argv[1]):
    sys.argv = ["swarmp2p", *command.split()]
    try:
        with contextlib.chdir(folder):
            main()
    except SystemExit as end:
        assert end.code == expected, f"`{command}` has exited with {end.code}"
    assert "libp2p" not in sys.modules, f"`{command}` has imported libp2p"
"""


def test_commands_that_only_use_files_do_not_import_libp2p(tmp_path):
    for name in ("studies/e949ae84.tar.xz", "table_projects/f080f565.tar.xz"):
        with tarfile.open(ARCHIVES / name) as archive:
            archive.extraction_filter = getattr(tarfile, "tar_filter", None)
            archive.extractall(tmp_path)
    command = [sys.executable, "-c", PROGRAM, json.dumps(COMMANDS)]
    done = subprocess.run(command, cwd=tmp_path, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
