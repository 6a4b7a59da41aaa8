"""The purpose of a swarm or a study, from `--purpose` or from a prompt."""

import re
from pathlib import Path

import click

from swarmp2p.cli.console import echo
from swarmp2p.common.file_names import DRAFT_MANIFEST_FILE
from swarmp2p.common.files import read_text, read_toml, write_file_readable_by_others
from swarmp2p.common.toml_output import toml_string
from swarmp2p.core.errors import ConfigError
from swarmp2p.programs.project_dir import ProjectDir

purpose_option = click.option(
    "--purpose",
    metavar="TEXT",
    help="What the sites train or analyze, on which data, and why.  [default: from draft.toml, or else a prompt]",
)
_PURPOSE_LINE = re.compile(r"""^purpose[ \t]*=[ \t]*("(?!"")(\\.|[^"\\\n])*"|'(?!'')[^'\n]*')""", re.MULTILINE)


def settle_purpose(folder: Path, purpose: str | None, *, allow_demo: bool = False) -> None:
    """Write `purpose` into a project's draft. Without one, ask for it if the draft still has a template's text.

    `allow_demo` accepts the text about synthetic data even if the project has data of its own.
    """
    from swarmp2p.control.terms.summary import DEMO_SWARM_PURPOSE_TEXT, SWARM_PURPOSE_PLACEHOLDER_PREFIX

    if not (draft := folder / DRAFT_MANIFEST_FILE).is_file():
        return
    stated = str(read_toml(draft, "a swarm.toml", "").get("purpose"))
    is_untrue = stated == DEMO_SWARM_PURPOSE_TEXT and ProjectDir(folder).own_data and not allow_demo
    if purpose is None and (is_untrue or stated.startswith(SWARM_PURPOSE_PLACEHOLDER_PREFIX)):
        purpose = _ask_for_purpose()
    if purpose is None or (purpose := " ".join(purpose.split())) == stated:
        return
    if not purpose or not purpose.isprintable():
        raise ConfigError("The purpose is empty or has unprintable characters.", "State it in a sentence.")
    text, count = _PURPOSE_LINE.subn(lambda _: f"purpose = {toml_string(purpose)}", read_text(draft))
    if count != 1:
        raise ConfigError(f"{draft} has no `purpose` on a single line to replace.", "State the purpose in that file.")
    write_file_readable_by_others(draft, text)


def _ask_for_purpose() -> str:
    echo("What will the sites train or analyze, on which data, and why? Your partners approve this purpose.")
    try:
        return str(click.prompt("Purpose"))
    except click.Abort:
        echo()
        raise ConfigError(
            f"The `purpose` in {DRAFT_MANIFEST_FILE} is still the placeholder text.",
            'Answer the question, or pass --purpose "TEXT".',
        ) from None
