"""The prompt with which `swarmp2p accept` answers the question of a table's fit."""

from pathlib import Path

import click

from swarmp2p.cli.console import echo
from swarmp2p.core.errors import ConfigError


def answer_open_question(manifest: Path, home: Path, *, is_unattended: bool) -> bool:
    """Ask the operator if the site's fit waits for a decision, and return whether it did.

    Raises:
        ConfigError: If no answer is given.
    """
    from swarmp2p.control.terms.manifest_file import load_manifest
    from swarmp2p.project.fits.decisions import Decisions

    decisions = Decisions(home, load_manifest(manifest).contract)
    question = decisions.read_question()
    if question is None or not question.choices:
        return False
    echo(question.describe(shows_counts=not is_unattended))
    undecided = "Nothing was decided, so the fit still waits."
    if is_unattended:
        raise ConfigError(f"--yes does not answer this question. {undecided}", "Run `swarmp2p accept` without --yes.")
    choice = None
    while choice is None:
        try:
            choice = question.parse_choice(click.prompt(question.prompt))
        except click.Abort:
            echo()
            raise ConfigError(undecided, "Run `swarmp2p accept` again, and type one of the choices.") from None
    decisions.store_answer(question, choice)
    echo("Saved your decision. A running node continues by itself. Otherwise, run `swarmp2p run`.")
    return True
