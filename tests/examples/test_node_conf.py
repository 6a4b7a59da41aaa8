"""The example node reads its configuration as data, with the meaning that a shell gave it."""

import os
import shutil
import subprocess
import sys

import pytest

from examples.node.start import InvalidConfiguration, build_command, read_settings
from tools.revisions import ROOT

NODE = ROOT / "examples/node"
RELEASES = ["51cb7b2", "bb232a8", "232e26ef", "0f84657a", "f080f565", "a5528a94", "028d8fb2", "6ea9773b"]
EDITS = r"""
export READINGS="$HOME/my data/a\b.csv"  # A comment with 'a quote
NODE_HOME=~/node\ home
EXPORT=${NODE_HOME}/'$best'#1.safetensors
ANNOUNCE=${PUBLIC_NAME:-node.example}:4801
IPFS= # None
DECIMAL_MARK=,
"""


def read(tmp_path, data):
    (tmp_path / "node.conf").write_bytes(data)
    return read_settings(tmp_path / "node.conf", {})


def warnings_about(tmp_path, text):
    (tmp_path / "node.conf").write_text(text)
    warnings = []
    read_settings(tmp_path / "node.conf", {}, warnings.append)
    return warnings


def released_file(release, name):
    return subprocess.check_output(["git", "show", f"{release}:examples/node/{name}"], cwd=ROOT, text=True)


@pytest.fixture
def start(tmp_path):
    """Run a script of the node, with a `swarmp2p` that prints its arguments and the learner's settings."""
    for name in ("run", "start.py", "node.conf"):
        shutil.copy(NODE / name, tmp_path)
    (tmp_path / "swarmp2p").write_text('#!/bin/sh\nprintf "%s\\n" "$READINGS" "$DECIMAL_MARK" "$MALLOC_ARENA_MAX" "$@"')
    (tmp_path / "swarmp2p").chmod(0o700)
    environment = os.environ | {"PATH": f"{tmp_path}:{os.path.dirname(sys.executable)}:{os.environ['PATH']}"}

    def run(script, *arguments):
        words = subprocess.check_output(["sh", tmp_path / script, *arguments], env=environment, text=True).splitlines()
        return words[:6], sorted(zip(words[6::2], words[7::2], strict=True))

    return run


@pytest.mark.integration
@pytest.mark.parametrize("release", RELEASES)
def test_the_file_of_each_release_keeps_its_meaning(tmp_path, start, release):
    assert warnings_about(tmp_path, released_file(release, "node.conf")) == []
    # EXPORT deliberately holds the swarm's default model, which in a fleet without an end is the latest one.
    (tmp_path / "released_run").write_text(released_file("028d8fb2", "run").replace("--keep-best", "--keep-model"))
    for edits in ("", EDITS):
        (tmp_path / "other.conf").write_text(released_file(release, "node.conf") + edits)
        assert start("run", "other.conf") == start("released_run", "other.conf")


def test_options_are_passed_on_and_replace_settings(start):
    _, options = start("run", "--listen", "127.0.0.1:1", "--weight", "5")
    assert [pair for pair in options if pair[0] in ("--listen", "--weight")] == [
        ("--listen", "127.0.0.1:1"),
        ("--weight", "5"),
    ]


@pytest.mark.parametrize("encoding", ["utf-16", "cp1252"])
def test_another_encoding_is_refused_with_the_remedy(tmp_path, encoding):
    with pytest.raises(InvalidConfiguration, match="Save it with UTF-8 encoding"):
        read(tmp_path, "READINGS = Gerät.csv\n".encode(encoding))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_a_file_from_windows_means_the_same(tmp_path, encoding):
    text = (
        NODE / "node.conf"
    ).read_text() + "# Gerät 1\nREADINGS = My Data/a (1).csv \nRUN_OPTIONS=--mdns --weight=5\n"
    settings = read(tmp_path, text.replace("\n", "\r\n").encode(encoding))
    changes = {"READINGS": "My Data/a (1).csv", "RUN_OPTIONS": "--mdns --weight=5"}
    assert settings == read_settings(NODE / "node.conf", {}) | changes
    assert build_command(settings, [])[-2:] == ["--mdns", "--weight=5"]


@pytest.mark.parametrize(
    "line",
    ["secret", "A=$(secret)", 'A="`secret`"', "A='secret", "A=$secret", "A=secret; B=2", "A=secret B=2", r"A=a\secret"],
)
def test_a_line_that_is_not_data_is_named_but_not_repeated(tmp_path, line):
    with pytest.raises(InvalidConfiguration, match="line 2") as caught:
        read(tmp_path, f"# Settings\n{line}\n".encode())
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize(
    ("start_of_line", "hint"),
    [("ANOUNCE", "ANNOUNCE?"), ("listen", "LISTEN?"), ("export TIKET", "TICKET?"), ("LEARNING_RATE", "`export`")],
)
def test_an_unknown_key_is_named_without_its_value_and_is_still_set(tmp_path, start_of_line, hint):
    key = start_of_line.split()[-1]
    text = f"# Settings\n{start_of_line}=secret\n"
    (warning,) = warnings_about(tmp_path, text)
    assert f"{key} in line 2" in warning
    assert hint in warning
    assert "secret" not in warning
    assert read(tmp_path, text.encode()) == {key: "secret"}


@pytest.mark.parametrize(
    "lines",
    ["", "DATA=/data\nREADINGS=$DATA/a.csv", 'PORT=1\nLISTEN="a:${PORT:-2}"', "export RATE=1", "SWARMP2P_PASSWORD=a"],
)
def test_known_keys_and_deliberate_variables_cause_no_warning(tmp_path, lines):
    assert warnings_about(tmp_path, (NODE / "node.conf").read_text() + lines) == []


def test_the_node_warns_and_starts(tmp_path, start, capfd):
    (tmp_path / "other.conf").write_text("ANOUNCE=secret\n" + (NODE / "node.conf").read_text())
    assert start("run", "other.conf") == start("run")
    assert capfd.readouterr().err.startswith("Warning: other.conf: ANOUNCE in line 1 ")
