"""The `swarmp2p study` commands, with which a site proposes, reviews and follows the studies of its consortium."""

import os
import re
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from swarmp2p.cli import options
from swarmp2p.cli.console import echo
from swarmp2p.cli.purpose import purpose_option, settle_purpose
from swarmp2p.cli.roster import approve_roster_change, list_roster_changes, remove_site_command
from swarmp2p.cli.signing import print_result
from swarmp2p.cli.statistics import ask_for_event
from swarmp2p.cli.study_helpers import make_approval_prompter, open_store, warn_unless_serving
from swarmp2p.cli.study_validators import list_validators, validators_command
from swarmp2p.common.terminal import escape_to_single_line
from swarmp2p.reporting.tables import align_columns

if TYPE_CHECKING:
    from swarmp2p.statistics.analyses.drafts import StatisticsScope
    from swarmp2p.studies.state import StudyState

_no_sandbox_option = click.option(
    "--no-sandbox",
    is_flag=True,
    help="Run the study's training script without a sandbox. The script can then read your key and all files, and "
    "access the network.",
)


@click.group("study", invoke_without_command=True)
@options.json_output_option
@click.pass_context
def study_command(context: click.Context, as_json: bool) -> None:
    """List, propose and approve the studies of your consortium.

    A study is a training script and a list of runs, which the sites approve once. Each site's `swarmp2p serve` then
    starts the runs. Use these commands in your site's folder, or in a study's directory under studies/. A NAME can
    also be the study's ID, which its review shows.

    Without a subcommand, this lists all studies and writes the review of each proposal that awaits your approval.
    """
    if context.invoked_subcommand is not None:
        return
    from swarmp2p.studies.commands import find_study
    from swarmp2p.studies.monitoring.overview import build_overview

    store = open_store()
    overview = build_overview(store)
    for study in (study for study in overview["studies"] if study["needs_review"]):
        study["summary"] += _write_review(find_study(store, study["id"]))
    print_result(as_json, overview, *list_roster_changes(store), *list_validators(store), *_format_overview(overview))


study_command.add_command(remove_site_command)
study_command.add_command(validators_command)


def _write_review(study: "StudyState") -> str:
    """Write a study's first review, and return the text that tells the operator where it is or why there is none."""
    from swarmp2p.programs.project_dir import COMPLIANCE_REVIEW_FILE
    from swarmp2p.project.reviews.approval import ApprovalPrompter
    from swarmp2p.studies.commands import present_review

    try:
        if not (path := study.directory / COMPLIANCE_REVIEW_FILE).exists():
            _, path, _ = present_review(study, ApprovalPrompter(echo, echo))
    except Exception as error:  # One proposal's problem must not hide the other studies.
        return f". {escape_to_single_line(str(error))}"
    return f": {os.path.relpath(path)}"


def _format_overview(overview: dict[str, Any]) -> list[str]:
    from swarmp2p.studies.monitoring.overview import NEW_ADDRESS_HINT

    rows = [
        (
            study["name"],
            f"from {study['proposer']}",
            f"{len(study['runs'])} run{'s' * (len(study['runs']) > 1)}",
            f"dataset {study['dataset']}",
            study["summary"],
        )
        for study in overview["studies"]
    ]
    lines = align_columns(rows, gap="   ") or [
        "No study has been proposed yet. Create one with `swarmp2p study new NAME`."
    ]
    if not overview["serving"]:
        return [
            *lines,
            "This site's service is not running, so this list may be outdated. Start it with `swarmp2p serve`.",
            *overview["notices"],
        ]
    absent = [
        f"Not connected to {site['name']}: {site['error'] or 'still connecting'}"
        for site in overview["sites"]
        if not site["connected"]
    ]
    return [*lines, *absent, *[NEW_ADDRESS_HINT] * bool(absent), *overview["notices"]]


@study_command.command("new")
@click.argument("name")
@click.option("--dataset", metavar="NAME", help="The dataset to train on, a directory in datasets/.  [default: data/]")
@click.option("--sites", metavar="NAMES", help='Comma-separated names of the sites, or "all".  [default: all]')
@click.option(
    "--validation-sites",
    default="",
    metavar="NAMES",
    help="Comma-separated names of sites that never train, and only evaluate the final model.",
)
@click.option(
    "--from",
    "source",
    metavar="STUDY",
    help="Existing study to copy the training script and settings from.  [default: copy them from the "
    "consortium's first swarm]",
)
@click.option(
    "--statistics", is_flag=True, help="Draft built-in analyses, which need no script, in program/analysis.toml."
)
@click.option("--cohort", is_flag=True, help="Draft only the built-in cohort table, which sites can pre-approve.")
def new_command(
    name: str,
    dataset: str | None,
    sites: str | None,
    source: str | None,
    statistics: bool = False,
    cohort: bool = False,
    validation_sites: str = "",
) -> None:
    """Create the directory for a new study.

    The training script and settings are copied from the consortium's first swarm, or from the study named by --from.
    With --statistics or --cohort, only the data dictionary is copied. If there is none, or if you pass --dataset
    without --from, a data dictionary is drafted from the dataset's table.
    """
    from swarmp2p.programs.program_kinds import kind_in
    from swarmp2p.studies.commands import create_study

    names = sites if sites in (None, "all") else _split_names(str(sites))
    scope: StatisticsScope | None = "cohort" if cohort else "all" if statistics else None
    if scope and validation_sites:
        raise click.UsageError("--validation-sites applies to a trained model. Built-in analyses use all sites.")
    path = create_study(
        open_store(),
        name,
        sites=names,
        validation_sites=_split_names(validation_sites),
        dataset=dataset,
        source=source,
        statistics=scope,
        ask=ask_for_event,
        report=echo,
    )
    folder, file = os.path.relpath(path), kind_in(path).main_file
    echo(f"Created {folder}. Edit program/{file}, draft.toml and study.toml there, and test with `swarmp2p simulate`.")
    echo(f"Then send the study to the other sites with `swarmp2p study propose {name}`.")


def _split_names(text: str) -> list[str]:
    return [word.strip() for word in text.split(",") if word.strip()]


@study_command.command("propose")
@click.argument("name", required=False)
@purpose_option
@_no_sandbox_option
def propose_command(name: str | None, no_sandbox: bool, purpose: str | None = None) -> None:
    """Test a study on one batch, and send it to its sites for approval.

    NAME defaults to the study in the current directory. Proposing a study also approves it for this site. If you propose
    it again before all sites have approved, the new proposal replaces the earlier one.
    """
    from swarmp2p.common.file_names import STUDIES_DIR
    from swarmp2p.programs.study_run import STUDY_FILE
    from swarmp2p.studies.commands import propose_study
    from swarmp2p.studies.monitoring.overview import summarize_study

    store = open_store()
    folder = Path() if name is None else store.site.path / STUDIES_DIR / name
    if (folder / STUDY_FILE).exists():
        settle_purpose(folder, purpose, allow_demo=True)
    study = propose_study(store, folder, echo, sandboxed=not no_sandbox)
    count = len(study.runs)
    echo(
        f"Proposed the study {study.directory.name} ({count} run{'s' * (count > 1)}). It is {summarize_study(study, None)}."
    )
    warn_unless_serving(store)


@study_command.command("approve")
@click.argument("name")
@click.option(
    "--yes",
    "code",
    metavar="CODE",
    help="Approve without being prompted. CODE is the approval code on the first line of the study's REVIEW.md.",
)
@click.option(
    "--dataset", metavar="NAME", help="The local dataset to use, if its name differs from the name in the study."
)
@_no_sandbox_option
def approve_command(name: str, code: str | None, dataset: str | None, no_sandbox: bool) -> None:
    """Review a study, and approve all of its runs.

    The command writes studies/NAME/REVIEW.md and asks for your consent. If you consent, it installs the packages that
    the study's training script needs, tests the script on one batch, and signs your approval.

    To approve adding or removing a site instead, pass the name of that proposal as NAME, such as roster-1. `swarmp2p
    study` lists these proposals.
    """
    from swarmp2p.studies.commands import approve_study, wait_for_proposal
    from swarmp2p.studies.documents import ROSTER_ITEM_PATTERN
    from swarmp2p.studies.proposals.review import format_time

    if re.fullmatch(ROSTER_ITEM_PATTERN, name):
        approve_roster_change(open_store(), name, make_approval_prompter(code))
        return
    study = wait_for_proposal(store := open_store(), name)
    approve_study(study, make_approval_prompter(code), dataset=dataset, sandboxed=not no_sandbox)
    echo(
        f"Approved the study {name} until {format_time(study.plan.expires)}. The study starts when all of its "
        f"sites have approved."
    )
    warn_unless_serving(store)


@study_command.command("decline")
@click.argument("name")
@click.option("--reason", default="", help="An explanation for the other sites.")
def decline_command(name: str, reason: str) -> None:
    """Refuse a study, or withdraw from one that you approved.

    This ends the study at all sites and stops its current runs. Results of finished runs are kept. It cannot be undone,
    but the study can be proposed again as a copy.
    """
    from swarmp2p.studies.commands import decline_study, find_study

    decline_study(study := find_study(store := open_store(), name), reason)
    echo(f"The study {name} is {study.status}. This site sends no more updates, models or results for it.")
    warn_unless_serving(store)


@study_command.command("wait")
@click.argument("name")
def wait_command(name: str) -> None:
    """Wait until a study has ended and this site has its results.

    The exit code is 0 if all runs have finished, and 1 if a run failed or the study was declined, withdrawn, paused or
    has expired.
    """
    from swarmp2p.studies.commands import wait_for_proposal, wait_for_results
    from swarmp2p.studies.monitoring.overview import summarize_study

    wait_for_results(study := wait_for_proposal(open_store(), name), lambda text: echo(f"{name}: {text}", err=True))
    echo(f"{name}: {summarize_study(study, None)}")
    if not all(run.finished for run in study.runs):
        click.get_current_context().exit(1)


@study_command.command("policy")
@click.argument("name", required=False)
def policy_command(name: str | None) -> None:
    """Print a policy that pre-approves cohort tables like the study NAME.

    The policy has the sites, the dataset and the data dictionary of a study that this site has approved. Without NAME,
    it has those of the consortium's first swarm. Review the policy, append it to site.toml, and restart `swarmp2p
    serve`. The service then approves matching studies without asking you.
    """
    from swarmp2p.studies.commands import find_study
    from swarmp2p.studies.statistics_policy import draft_policy_text

    store = open_store()
    echo(draft_policy_text(store, None if name is None else find_study(store, name)), nl=False)


@study_command.command("resume")
@click.argument("name")
def resume_command(name: str) -> None:
    """Continue a study that was paused because three runs in a row failed. The failed runs are not repeated."""
    from swarmp2p.studies.commands import find_study, resume_study

    resume_study(find_study(store := open_store(), name))
    echo(f"The study {name} continues with its next run.")
    warn_unless_serving(store)
