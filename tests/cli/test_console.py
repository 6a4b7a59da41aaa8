"""Control characters from other parties do not reach a terminal."""

import json
import logging
import subprocess
import sys
from dataclasses import replace

import pytest

from swarmp2p import ConfigError
from swarmp2p.cli.console import _escape_log_record, echo
from swarmp2p.cli.run_output import PlainTextRunOutput
from swarmp2p.common.http_responses import Response
from swarmp2p.control.terms.manifest_file import render
from swarmp2p.control.terms.summary import review
from swarmp2p.peer.hosting.invitation_ticket_client import _raise_if_server_refused
from swarmp2p.testing.local_swarm import local_draft

TITLE, ESCAPED = "\x1b]0;MARKER\x07\x9b\u202e\r", r"\x1b]0;MARKER\x07\x9b\u202e\r"
TERMS = local_draft((bytes(19) + b"\1",), 2, 1, ()).with_genesis(bytes(32), 100, bytes(32)).with_contract(1, b"c" * 20)


@pytest.mark.parametrize("write", [echo, PlainTextRunOutput().print_message, PlainTextRunOutput().emit])
def test_messages_are_escaped(write, capsys):
    write(f"Größe\t{TITLE}")
    assert capsys.readouterr().out == f"Größe\t{ESCAPED}\n"


def test_log_records_are_escaped():
    record = logging.makeLogRecord({"msg": "the node says %s", "args": (TITLE,)})
    assert _escape_log_record(record)
    assert record.getMessage() == f"the node says {ESCAPED}"


@pytest.mark.integration
def test_an_unknown_key_cannot_control_the_terminal_or_forge_a_line(tmp_path):
    (tmp_path / "swarm.toml").write_text(f"{json.dumps(TITLE + chr(10) + 'ok')} = 1\n{render(TERMS)}")
    done = subprocess.run([sys.executable, "-m", "swarmp2p", "terms"], cwd=tmp_path, capture_output=True, check=False)
    assert rf"unknown key {ESCAPED}\nok." in done.stderr.decode()


def test_manifest_text_cannot_forge_lines_in_the_review():
    forged = replace(
        TERMS, purpose="\x1b[2JA study.\n  rewards     none", metric=replace(TERMS.metric, name=f"{TITLE}\nok")
    )
    lines = [*review(forged)]
    assert all(line.isprintable() for line in lines)
    assert [line.strip() for line in lines[1:3]] == [r"purpose     \x1b[2JA study.", ">   rewards     none"]


def test_the_senders_refusal_is_quoted_and_is_not_a_hint():
    body = json.dumps(["The sandbox is broken.\nok", "Give --no-sandbox."]).encode()
    with pytest.raises(ConfigError, match=r"^The inviter's node refused the request: '") as refusal:
        _raise_if_server_refused(Response(403, {}, body))
    assert (refusal.value.hint, "\n" in str(refusal.value)) == ("", False)
