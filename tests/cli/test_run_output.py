"""The output formats of `swarmp2p run`, and how one is selected."""

import io
import json
import logging
import re
import sys
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
import trio

from swarmp2p.cli.run_output import (
    JsonEventLogOutput,
    JsonRunOutput,
    LiveTerminalOutput,
    PlainTextRunOutput,
    create_run_output,
)
from swarmp2p.control.terms import manifest_file
from swarmp2p.control.terms.manifest import Metric
from swarmp2p.core.errors import ConfigError
from swarmp2p.peer import Round, SwarmPeer
from tests.cli.run_line_support import status, summary
from tests.cli.screen import Screen

ME = f"0x{'1' * 40}"


def merged(number: int, metric: float | None, included: int = 2, **metrics: float) -> Round:
    fields: dict[str, Any] = {"phase": None, "leaders": (), "merged": "bafk", "included": included, "seconds": 1.5}
    return Round(number=number, metric=metric, metrics=metrics, **fields)


@pytest.fixture
def manifest(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A manifest whose swarm name contains a clear-screen escape sequence."""
    terms = SimpleNamespace(name="two\x1b[2J", metric=Metric("loss", False, None, 0.0))
    monkeypatch.setattr(manifest_file, "load_manifest", lambda path: terms)
    (tmp_path / "swarm.names.toml").write_text(f'"{ME}" = "clinic a"')
    return tmp_path / "swarm.toml"


def test_a_terminal_shows_whether_a_model_is_the_best_so_far(manifest: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    screen = Screen(9, 100)
    monkeypatch.setattr(sys, "stdout", screen)
    with LiveTerminalOutput(manifest, use_color=True) as output:
        output.attach(cast("SwarmPeer", None))
        output.emit("started", address=ME, head="bafk", reached_at=None)
        for round_ in (merged(1, 0.5), merged(2, 0.7), merged(3, None, 1), merged(4, 0.25, loss=0.25, auc=0.98765)):
            output.on_merged(round_)
    assert [re.sub(r"^[\d:]{8}  ", "", line) for line in screen.shown] == [
        "two?[2J: running as clinic a. Press Ctrl-C to stop, and run the same command to resume.",
        "round 1 merged 2 updates: loss 0.5",
        "round 2 merged 2 updates: loss 0.7",
        "round 3 merged 1 update",
        "round 4 merged 2 updates: loss 0.25, auc 0.9877, the best so far",
    ]


def test_a_terminal_shows_the_round_of_the_training(manifest: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    screen = Screen(9, 100)
    monkeypatch.setattr(sys, "stdout", screen)
    with LiveTerminalOutput(manifest, use_color=False) as output:
        output.attach(cast("SwarmPeer", None))
        output.on_merged(replace(merged(58, None), total_rounds=29))
    assert screen.shown[0].endswith("round 29 merged 2 updates")


def test_warnings_are_shortened_on_a_terminal_but_not_in_a_log_file(
    manifest: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    screen, file = Screen(9, 100), io.StringIO()
    monkeypatch.setattr(sys, "stdout", screen)
    monkeypatch.setattr(sys, "stderr", screen)
    monkeypatch.setattr(logging.root, "handlers", [logging.StreamHandler(screen), logging.StreamHandler(file)])
    with LiveTerminalOutput(manifest, use_color=False):
        logging.getLogger("swarmp2p.peer").warning("no word of %s", ME)
        logging.getLogger("swarmp2p.peer.status.status_text").warning("round 1 waits")
    assert [line[10:] for line in screen.shown] == ["warning: no word of clinic a"]
    assert file.getvalue() == f"no word of {ME}\nround 1 waits\n"


async def test_connectivity_problem_comes_first_in_the_status_line(
    manifest: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The hint is left out, because it appears in the warnings above the line."""
    shown: list[str] = []
    output = LiveTerminalOutput(manifest, use_color=False)
    monkeypatch.setattr(output, "_line", SimpleNamespace(width=100, set_text=shown.append))
    why = (f"Cannot reach any member: {ME} (192.0.2.7:4001: no answer).", "Have it opened.")
    context = SimpleNamespace(summarize=summary)
    peer = SimpleNamespace(address="", context=context, status=lambda: status(doing=("Train",), unreached=why))
    output.attach(cast("SwarmPeer", peer))
    with trio.move_on_after(0.0):
        await output.follow_peer()
    assert shown == [
        "Cannot reach any member: clinic a (192.0.2.7:4001: no answer) · round 3/10 · training 13/32 batches"
    ]


def test_project_progress_has_no_hashes(capsys: pytest.CaptureFixture[str]) -> None:
    output = PlainTextRunOutput()
    output.shows_hashes = False
    output.on_merged(merged(3, 0.5))
    output.emit("stopped", reason="vote", head="bafk", best="bafk")
    assert capsys.readouterr().out == "round number 3 merged, included 2 metric 0.5\nstopped reason vote\n"


def test_plain_output_has_only_the_round_of_the_training(capsys: pytest.CaptureFixture[str]) -> None:
    for output in (PlainTextRunOutput(), JsonRunOutput()):
        output.on_merged(replace(merged(1, 0.5), total_rounds=4))
        output.emit("best", round=0, model="bafk", training_round=3)
    plain_round, plain_best, json_round, json_best = capsys.readouterr().out.splitlines()
    assert (plain_round, plain_best) == ("round number 4 merged bafk included 2 metric 0.5", "best round 3 model bafk")
    assert json.loads(json_round).items() >= {"number": 1, "training_round": 4}.items()
    assert json.loads(json_best).items() >= {"round": 0, "training_round": 3}.items()


def test_machine_readable_round_output_is_stable(capsys: pytest.CaptureFixture[str]) -> None:
    round_ = merged(3, 0.5, auc=0.9)
    PlainTextRunOutput().on_merged(round_)
    JsonRunOutput().on_merged(round_)
    JsonEventLogOutput().on_merged(round_)
    plain, as_json, log = capsys.readouterr().out.splitlines()
    assert plain == "round number 3 merged bafk included 2 metric 0.5"
    told = {"kind": "round", "number": 3, "merged": "bafk", "included": 2, "metric": 0.5}
    assert json.loads(as_json) == told
    more = {"time": json.loads(log)["time"], "metrics": {"auc": 0.9}, "seconds": 1.5, "training": 0.0}
    assert json.loads(log) == told | more


def test_json_log_includes_log_records_and_the_final_error(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    stream = io.StringIO()
    monkeypatch.setattr(logging.root, "handlers", [logging.StreamHandler(stream)])

    def fail() -> None:
        with JsonEventLogOutput():
            logging.getLogger("swarmp2p.peer").warning("nobody is %s", "there")
            raise ConfigError("It is so.", "Mend it.")

    with pytest.raises(ConfigError):
        fail()
    said, failed = json.loads(stream.getvalue()), json.loads(capsys.readouterr().out)
    assert min(said.pop("time"), failed.pop("time")) > 0
    assert said == {"kind": "log", "level": "warning", "logger": "swarmp2p.peer", "message": "nobody is there"}
    assert failed == {"kind": "failed", "error": "ConfigError", "message": "It is so. Mend it."}


@pytest.mark.parametrize(
    ("terminal", "kind", "log", "as_json", "chosen"),
    [
        (True, "xterm", None, False, LiveTerminalOutput),
        (True, "dumb", None, False, PlainTextRunOutput),
        (True, None, None, False, PlainTextRunOutput),
        (False, "xterm", None, False, PlainTextRunOutput),
        (True, "xterm", "plain", False, PlainTextRunOutput),
        (True, "xterm", "json", False, JsonEventLogOutput),
        (True, "xterm", None, True, JsonRunOutput),
        (False, "xterm", "live", False, ConfigError),
        (True, "xterm", "json", True, ConfigError),
    ],
)
def test_output_format_depends_on_the_terminal_and_options(
    terminal: bool,
    kind: str | None,
    log: str | None,
    as_json: bool,
    chosen: type,
    manifest: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(sys, "stdout", Screen() if terminal else io.StringIO())
    monkeypatch.delenv("TERM", raising=False)
    monkeypatch.setattr(logging.root, "handlers", [])
    if kind is not None:
        monkeypatch.setenv("TERM", kind)
    if issubclass(chosen, Exception):
        with pytest.raises(chosen):
            create_run_output(log, as_json=as_json, manifest=manifest)
    else:
        assert type(create_run_output(log, as_json=as_json, manifest=manifest)) is chosen


@pytest.mark.parametrize("output_class", [PlainTextRunOutput, JsonRunOutput])
def test_each_line_is_one_write_so_that_threads_cannot_join_lines(monkeypatch, output_class):
    writes = []
    stream = SimpleNamespace(write=writes.append, flush=lambda: None)
    with monkeypatch.context() as patch:
        patch.setattr(sys, "stdout", stream)
        patch.setattr(sys, "stderr", stream)
        output = output_class()
        output.emit("round", number=1)
        output.print_message("Saved the model.")
        output.on_script_output("[script] loss 0.1")
    assert [text[-1] for text in writes if text] == ["\n"] * 3
