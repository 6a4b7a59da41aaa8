"""`swarmp2p --help-all` lists each command once, with a summary that fits in 80 columns."""

from click.testing import CliRunner

from swarmp2p.cli import cli

WIDTH = 78
"""The width that click uses in a terminal of 80 columns."""


def test_all_commands_are_shown_once() -> None:
    shown = CliRunner().invoke(cli, ["--help-all"], terminal_width=WIDTH).output
    commands = shown.partition("Getting started:")[2]
    lines = [line for line in commands.splitlines() if line.startswith("  ")]
    assert sorted(line.split()[0] for line in lines) == sorted(" ".join(cli.COMMANDS_BY_MODULE.values()).split())
    assert "..." not in commands


def test_help_shows_only_the_everyday_commands() -> None:
    commands = CliRunner().invoke(cli, ["--help"], terminal_width=WIDTH).output.partition("Getting started:")[2]
    names = [line.split()[0] for line in commands.splitlines() if line.startswith("  ")]
    assert names == " ".join(cli.EVERYDAY_HELP_SECTIONS.values()).split()
    assert {"demo", "fleet", "relay"} <= set(names)
    assert "--help-all" in commands
