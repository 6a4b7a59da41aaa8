"""Tickets and relay strings survive the same kinds of copying, and no error repeats them."""

import sys
import textwrap
from dataclasses import replace

import pytest

from swarmp2p import ConfigError, cli
from swarmp2p.dataplane.dialing.relay_access import RelayString, read_relay_strings
from swarmp2p.peer.hosting.invitation_ticket import InvitationTicket
from tests.project.inviter import TICKET

RELAY, OTHER_RELAY = (RelayString(bytes([n]) * 20, (("192.0.2.1", n),), bytes([n]) * 16) for n in (1, 2))
OTHER_TICKET = replace(TICKET, secret=bytes(16))
FORMS = {
    "in a sentence": lambda text: f"Hi - the relay-based set-up is ready and it is {text} as we agreed on Monday",
    "quoted and wrapped": lambda text: "Dear Ann\r\n> " + "\r\n> ".join(textwrap.wrap(text, 30)) + "\r\nRegards",
    "invisible characters": lambda text: f"\ufeff{text[:40]}\u200b{text[40:50]}\u00ad{text[50:]}",
    "typographic dashes": lambda text: text.replace("-", "\u2011"),
    "uppercase": str.upper,
    "JSON": lambda text: f'{{"string": "{text}", "port": 4001}}',
    "a list item": lambda text: f"- `{text}`.",
    "a variable": lambda text: f"VALUE={text}  # From Ann",
    "a root shell": lambda text: f"# swarmp2p accept {text} --data a.csv",
    "a numbered one": lambda text: f"Here is #2: {text}",
    "twice": lambda text: f"{text}\n> {text}",
    "below old ones": lambda text: f"\ufeff# {OTHER_RELAY}\r\n  #{OTHER_TICKET}\r{text} # was {OTHER_RELAY}",
}


@pytest.mark.parametrize("form", FORMS)
def test_both_kinds_are_read_in_every_form(form):
    assert InvitationTicket.read(FORMS[form](str(TICKET))) == TICKET
    assert read_relay_strings(FORMS[form](str(RELAY))) == [RELAY]


@pytest.mark.parametrize("separator", ["\n", " ", ","])
def test_a_file_gives_all_its_relays(tmp_path, separator):
    (tmp_path / "relays.txt").write_text(separator.join(map(str, [RELAY, TICKET, OTHER_RELAY])))
    assert read_relay_strings(tmp_path / "relays.txt") == [RELAY, OTHER_RELAY]


def test_a_damaged_second_relay_is_not_dropped():
    with pytest.raises(ConfigError, match="`relay`"):
        read_relay_strings(f"{RELAY}\n{str(OTHER_RELAY)[:-5]}")


@pytest.mark.parametrize("other", [str(OTHER_TICKET), str(OTHER_TICKET)[:-5]], ids=["intact", "damaged"])
def test_nobody_takes_another_members_ticket_by_accident(other):
    with pytest.raises(ConfigError, match="2 tickets"):
        InvitationTicket.read(f"{TICKET}\n{other}")


@pytest.mark.parametrize("command", ["join {}", "status {}", "{}", "status --timeout {}", "export --home {}"])
@pytest.mark.parametrize(
    "token", [TICKET, RELAY, replace(TICKET, for_device=True, relays=(RELAY.pass_for(bytes(20)),) * 2)], ids="abc"
)
def test_a_token_in_the_wrong_place_is_not_printed(command, token, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["swarmp2p", *command.format(token).split()])
    for process_wide_setup in ("reduce_gc_frequency", "install_lazy_modules", "configure_logging"):
        monkeypatch.setattr(cli, process_wide_setup, lambda *_: None)
    with pytest.raises(SystemExit):
        cli.main()
    error = capsys.readouterr().err
    assert "Error" in error
    assert str(token).rpartition("-")[2][:20] not in error
    assert command != "join {}" or "swarmp2p accept" in error


def test_errors_hide_tokens_but_not_cids():
    name = "model-bafkreif67rzsitf7mhuuwzombs7ahqadnj65votxhscjrpbnpp32dbdcwa"
    assert str(ConfigError(f"{name} {str(TICKET)!r:.60}", f"{RELAY}.")) == f"{name} 'herz-2-[secret] relay-[secret]."
