"""Asks the user what the suspicious numbers in a project's tables mean."""

import os
import sys

import click

from swarmp2p.cli.console import echo
from swarmp2p.core.errors import ConfigError
from swarmp2p.programs.project_dir import ProjectDir


def ask_about_codes(folder: ProjectDir) -> None:
    """Store the answers in `own.toml`. Without a terminal, each read gives the lines to add instead."""
    if not (sys.stdin and sys.stdin.isatty() and sys.stdout.isatty()):
        return
    from swarmp2p.sandbox.table_codes import find_undecided_codes
    from swarmp2p.tables.decisions import store_decision

    for file, suspicion in find_undecided_codes(folder):
        echo(f"Column {suspicion.column!r}: {suspicion.finding}")
        for code in suspicion.codes:
            choices = click.Choice(["missing", "real", "later"], case_sensitive=False)
            if (answer := click.prompt(f"Is {code} a missing or a real value?", "later", type=choices)) == "later":
                continue
            try:
                store_decision(file, suspicion.column, [code], are_missing=answer == "missing")
                echo(f"Stored your answer in {os.path.relpath(file)}.")
            except ConfigError as error:
                echo(str(error))
