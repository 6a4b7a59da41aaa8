"""Commands for a swarm's results: `sites`, `report`, and `cases` for per-case predictions."""

import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import trio

from swarmp2p.cli import options
from swarmp2p.cli.console import echo
from swarmp2p.cli.dashboard_state import load_dashboard_state, load_local_dashboard_state, member_name_options
from swarmp2p.cli.history_source import EXIT_AUDIT_MISMATCH, HistorySource, offline_option
from swarmp2p.cli.home_chain import needs_chain
from swarmp2p.cli.observe import deliver_prediction_response
from swarmp2p.cli.program_kinds import kind_in
from swarmp2p.cli.report_directory import require_report_directory
from swarmp2p.cli.signing import check_optional_home_directory, format_utc, print_result, write_csv
from swarmp2p.cli.statistics import exact_option
from swarmp2p.cli.study_results import compare_runs_if_study
from swarmp2p.cli.training_report import AuditedSwarm
from swarmp2p.common.extras import require_package_extra_installed
from swarmp2p.common.home import key_of
from swarmp2p.core.errors import ConfigError, MessageRefused, NotAMember
from swarmp2p.core.types import Address

if TYPE_CHECKING:
    from swarmp2p.common.identity import Key
    from swarmp2p.peer.evaluation.signed_results import EncryptedPredictionsResponse, PredictionRequest, Statement
    from swarmp2p.reporting.state import DashboardState

PREDICTION_REQUEST_ID_LENGTH = 8
"""The number of trailing characters of a request's CID that serve as its short name."""


@click.command("sites")
@options.manifest_argument
@options.peer_home_option
@member_name_options
@options.json_output_option
@offline_option
def sites_command(manifest: Path, home: Path, as_json: bool, **display_args: Any) -> None:
    """Show how the swarm's model performs at each site.

    Members choose which results to share with `swarmp2p run --share-results`. The output can include case counts by class,
    metrics with confidence intervals, calibration, results at a decision threshold and by subgroup, and a comparison of
    each site's local model with the swarm's model. Local models shared with `swarmp2p run --share-local-model` are also
    evaluated at the other sites.

    The results are read from your home directory and verified against the blockchain. If the blockchain does not
    answer, your peer's saved copy of the swarm's history is used instead. The command is safe to run while your peer is
    running. For a version that is suitable for publication, use `swarmp2p report`.
    """
    from swarmp2p.reporting.model_provenance import sites_not_in_best_model_warning
    from swarmp2p.reporting.site_results import results_by_site
    from swarmp2p.reporting.site_tables import build_site_tables

    state = load_dashboard_state(manifest, check_optional_home_directory(home), **display_args)
    results = results_by_site(state)
    tables = ["\n".join(grid.lines()) for grid in build_site_tables(results, state.manifest.metric.name)]
    empty_message = (
        f"No per-site results were found in {home}. Members share them with `swarmp2p run --share-results table`. See "
        f"docs/guides/results/site-evaluation.md."
    )
    print_result(
        as_json,
        results,
        "\n\n".join(filter(None, [*(tables or [empty_message]), sites_not_in_best_model_warning(state)])),
    )


@click.command("report")
@options.possibly_missing_manifest_argument
@click.option("--json", "as_json", is_flag=True, help="Print a study's comparison as JSON.")
@compare_runs_if_study
@options.peer_home_option
@member_name_options
@click.option("--out", type=options.DIRECTORY_PATH_TYPE, default="report", help="Directory to write the report to.")
@exact_option
@click.option(
    "--full-equation",
    is_flag=True,
    help="Show all coefficients of a linear model. Ask the other sites first, because those of a rare category can "
    "reveal its cases' outcomes.",
)
@offline_option
def report_command(
    manifest: Path, home: Path, out: Path, offline: bool, exact: bool, full_equation: bool = False, **display_args: Any
) -> int:
    """Write an HTML report on a swarm, or compare the runs of a study.

    The report covers the swarm's purpose, members, predictors, learning curves, per-site results with ROC and
    calibration plots, model identifiers (CIDs) with the audit result, privacy settings, package versions, limitations and
    a TRIPOD+AI checklist. Every table is written next to it as a CSV file.
    Counts below ten are suppressed in all files. To get a PDF, print the report from a browser.

    The data comes from the blockchain and from your home directory. If the blockchain does not answer, your peer's
    saved copy of the swarm's history is used instead. The command is safe to run while your peer is running.

    In a study's directory, or with a study's name as MANIFEST, the command instead prints a comparison of the study's
    runs from their local records. It writes the comparison as CSV and HTML only if you pass --out.

    For built-in analyses (analysis.toml), the command prints their results, and writes their report with CSV and SVG
    files. Small counts are redacted, and the others are rounded.

    If the audit finds an inconsistency, the report says so and the exit code is 3.
    """
    require_package_extra_installed("report", "matplotlib", "jinja2")

    require_report_directory(out, "Choose a new or empty directory with --out.")
    state = load_local_dashboard_state(manifest, check_optional_home_directory(home), **display_args)
    audit, history, record = HistorySource(manifest, home, offline=offline).audit()
    if history is None or history.config.manifest != state.manifest.digest:
        echo(f"Audit failed: {audit.finding}. No report was written.", err=True)
        return EXIT_AUDIT_MISMATCH
    swarm = AuditedSwarm(manifest.parent, home, state, audit, history, record, full_equation)
    return kind_in(manifest.parent).report(swarm, out, exact=exact)


# Per-case predictions


@click.group("cases")
def cases_command() -> None:
    """Request, share and read per-case predictions.

    Per-case predictions consist of each test case's row number, true label and predicted probabilities, as needed for
    paired statistical tests. A member shares them only by running `swarmp2p cases give` for a specific request. They
    are encrypted for the recipients that the request lists.
    """


def _require_member_key(state: "DashboardState", home: Path) -> "Key":
    """Return the key in the peer's directory `home`, or raise `NotAMember` if other peers would reject results or
    requests signed with it.
    """
    key = key_of(home)
    if state.past.owner_of(key.address) not in state.past.people:
        raise NotAMember(
            f"The key in {home} does not belong to a member of this swarm.",
            "Join first with `swarmp2p observe --invitation FILE`.",
        )
    return key


def _require_prediction_sharing_allowed(state: "DashboardState") -> None:
    if state.manifest.sums_only:
        raise ConfigError(
            "Per-case predictions cannot be shared in a swarm that uses secure aggregation or differential privacy.",
            "Run `swarmp2p sites` to see the results summed over all sites.",
        )


def _format_accounts(state: "DashboardState", accounts: Sequence[Address]) -> str:
    """Format accounts as names with their full addresses, because an abbreviated address is easy to imitate."""
    named = ((state.member_name(state.past.owner_of(account)), f"0x{account.hex()}") for account in accounts)
    return ", ".join(f"{name} ({address})" if name else address for name, address in named)


def _find_prediction_request(state: "DashboardState", name: str | None) -> "Statement[PredictionRequest]":
    """Return the request for members' per-sample predictions that has the CID or short ID `name`, or the only request
    if `name` is None.
    """
    from swarmp2p.peer.evaluation.signed_results import PredictionRequest, statements_of_kind

    matches = [
        request
        for request in statements_of_kind(state.statements, PredictionRequest)
        if name in (None, request.cid, request.cid[-PREDICTION_REQUEST_ID_LENGTH:])
    ]
    if len(matches) != 1:
        raise ConfigError(
            f"Found {'more than one' if matches else 'no'} prediction request{f' {name!r:.70}' if name else ''} "
            f"in the home directory.",
            "Pass a request ID from `swarmp2p cases list`. To receive new requests, run `swarmp2p observe`.",
        )
    return matches[0]


def _latest_prediction_responses(
    state: "DashboardState", request: "Statement[PredictionRequest]"
) -> "list[Statement[EncryptedPredictionsResponse]]":
    """Return each member's most recent response to a request that it share a model's predictions for its individual
    test samples.
    """
    from swarmp2p.peer.evaluation.signed_results import EncryptedPredictionsResponse, statements_of_kind

    return [
        *{
            answer.member: answer
            for answer in statements_of_kind(state.statements, EncryptedPredictionsResponse)
            if answer.says.request == request.cid
        }.values()
    ]


def _describe_prediction_request(state: "DashboardState", request: "Statement[PredictionRequest]") -> Iterator[str]:
    yield (
        f"request {request.cid[-PREDICTION_REQUEST_ID_LENGTH:]} from "
        f"{_format_accounts(state, [request.member])}, {format_utc(request.time // 1000)}"
    )
    yield f"  purpose     {request.says.why}"
    yield f"  recipients  {_format_accounts(state, request.says.accounts)}"
    if answers := _latest_prediction_responses(state, request):
        yield f"  answered by {_format_accounts(state, [answer.member for answer in answers])}"


@cases_command.command("ask")
@options.manifest_argument
@options.peer_home_option
@click.option(
    "--why", required=True, help="Reason for requesting the predictions, which members read before they agree."
)
@click.option(
    "--reader",
    "readers",
    type=options.ETHEREUM_ADDRESS_TYPE,
    multiple=True,
    help="Address of a member that may receive and decrypt the predictions. May be repeated.  [default: your own]",
)
@needs_chain
def ask_command(manifest: Path, home: Path, why: str, readers: tuple[Address, ...]) -> None:
    """Request per-case predictions from all members."""
    from swarmp2p.peer.evaluation.signed_results import EvaluationStatementStore, PredictionRequest

    state = load_dashboard_state(manifest, home, needs_chain=True)
    _require_prediction_sharing_allowed(state)
    key = _require_member_key(state, home)
    public_keys = trio.run(_fetch_public_keys, state, readers) if readers else [key.public]
    try:
        request = PredictionRequest(
            why=" ".join(why.split()), readers=tuple(dict.fromkeys(public_key.hex() for public_key in public_keys))
        )
    except ValueError:
        raise ConfigError(
            "Invalid prediction request.",
            "Pass a --why text of 1 to 500 characters, and at most 16 --reader addresses.",
        ) from None
    name = EvaluationStatementStore(home, state.manifest).sign_and_add(request, key).cid[-PREDICTION_REQUEST_ID_LENGTH:]
    echo(
        f"Created prediction request {name}. To send it to the other members, keep your peer running or run "
        f"`swarmp2p observe`."
    )


async def _fetch_public_keys(state: "DashboardState", readers: Sequence[Address]) -> list[bytes]:
    """Return the node public keys of the members `readers`, extracted from the libp2p addresses recorded in the
    contract.
    """
    from swarmp2p.common.identity import Key, public_keys_by_address
    from swarmp2p.control.chain.idempotency import open_verified_contract_client

    async with open_verified_contract_client(state.manifest, Key.generate()) as (contract, _):
        known = public_keys_by_address(await contract.addresses())
    keys = [state.past.people[address].key if address in state.past.people else address for address in readers]
    if missing := [address for address in keys if address not in known]:
        raise ConfigError(
            f"Cannot encrypt predictions for --reader 0x{missing[0].hex()}, because the blockchain has no "
            f"public key for that account.",
            "Each --reader must be a member whose peer has run at least once.",
        )
    return [known[address] for address in keys]


@cases_command.command("list")
@options.manifest_argument
@options.peer_home_option
@options.json_output_option
def list_command(manifest: Path, home: Path, as_json: bool) -> None:
    """List prediction requests and the responses received so far."""
    from swarmp2p.peer.evaluation.signed_results import PredictionRequest, format_address_as_hex, statements_of_kind

    state = load_dashboard_state(manifest, check_optional_home_directory(home))
    requests = statements_of_kind(state.statements, PredictionRequest)
    body = [
        {
            "request": request.cid, "by": format_address_as_hex(request.member), "why": request.says.why,
            "readers": [*map(format_address_as_hex, request.says.accounts)],
            "answered_by": [format_address_as_hex(answer.member) for answer in _latest_prediction_responses(state, request)],
        }
        for request in requests
    ]  # fmt: skip
    lines = [line for request in requests for line in _describe_prediction_request(state, request)]
    print_result(
        as_json,
        body,
        *lines or [f"No prediction requests were found in {home}. Run `swarmp2p observe` to receive them."],
    )


@cases_command.command("give")
@options.manifest_argument
@click.argument("request", metavar="[REQUEST_ID]", required=False)
@options.peer_home_option
@click.option(
    "--yes", is_flag=True, help="Share the predictions without prompting for confirmation. Requires REQUEST_ID."
)
@needs_chain
def give_command(manifest: Path, request: str | None, home: Path, yes: bool) -> None:
    """Share your per-case predictions in response to a request.

    The command first shows what would be shared, and with whom. REQUEST_ID is an ID from `swarmp2p cases list`, and is
    optional if there is only one request. Your running peer delivers the predictions. If your peer is not running, the
    command delivers them itself and exits when all recipients have received them.
    """
    from swarmp2p.peer.evaluation import predictions
    from swarmp2p.peer.evaluation.signed_results import EvaluationStatementStore
    from swarmp2p.reporting.site_results import model_display_name

    if yes and request is None:
        raise click.UsageError(
            "--yes requires a REQUEST_ID. Review the request with `swarmp2p cases list`, then pass its ID."
        )
    state = load_dashboard_state(manifest, home, needs_chain=True)
    _require_prediction_sharing_allowed(state)
    key, request_statement, store = (
        _require_member_key(state, home),
        _find_prediction_request(state, request),
        EvaluationStatementStore(home, state.manifest),
    )
    if non_members := [item for item in request_statement.says.accounts if not _is_member(state, item)]:
        raise ConfigError(
            f"The prediction request lists 0x{non_members[0].hex()} as a recipient, but that account is not a "
            f"member of the swarm.",
            "Predictions can be shared only with members. Ask the requester for a new request without that recipient.",
        )
    stored_predictions = predictions.load_predictions(store)
    if not stored_predictions:
        raise ConfigError(
            f"No per-case predictions were found in {home}.",
            "A peer saves them when the swarm stops, but only if your evaluate() returns a "
            "`ClassificationResults` object and "
            "differential privacy is off.",
        )
    models = [
        f"  {len(item.rows):,} cases, predicted by {model_display_name(state, item)}" for item in stored_predictions
    ]
    print_result(
        False,
        None,
        *_describe_prediction_request(state, request_statement),
        "The request's recipients would receive the row number, true label and predicted probabilities of:",
        *models,
    )
    if not yes:
        click.confirm("Share these predictions? This cannot be undone.", abort=True)
    try:
        answer = store.sign_and_add(
            predictions.encrypt_predictions_for_recipients(stored_predictions, request_statement, key.address), key
        )
    except MessageRefused as error:
        raise ConfigError(error.args[0], "Return fewer cases from evaluate().") from None
    deliver_prediction_response(manifest, home, answer.cid, {*request_statement.says.accounts} - {key.address})


def _is_member(state: "DashboardState", account: Address) -> bool:
    member = None if state.view is None else state.view.member(account)
    return member is not None and member.is_authorized(time.time())


@cases_command.command("read")
@options.manifest_argument
@click.argument("request", metavar="[REQUEST_ID]", required=False)
@options.peer_home_option
@click.option(
    "--csv",
    "file",
    type=options.OUTPUT_FILE_OR_STDOUT_TYPE,
    default="-",
    metavar="FILE",
    help="CSV file to write the predictions to, or - for standard output.",
)
def read_command(manifest: Path, request: str | None, home: Path, file: Path) -> None:
    """Decrypt the responses to a request and write them as CSV.

    REQUEST_ID is an ID from `swarmp2p cases list`, and is optional if there is only one request.
    """
    from swarmp2p.peer.evaluation import predictions
    from swarmp2p.peer.evaluation.signed_results import EvaluationStatementStore
    from swarmp2p.reporting.site_results import model_display_name

    state = load_dashboard_state(manifest, home)
    key, request_statement, store = (
        key_of(home),
        _find_prediction_request(state, request),
        EvaluationStatementStore(home, state.manifest),
    )
    if key.address not in request_statement.says.accounts:
        raise ConfigError(
            "Cannot decrypt the responses to this prediction request, because it does not list you as a recipient.",
            "Run `swarmp2p cases list` to see its recipients.",
        )
    answers = []
    for item in _latest_prediction_responses(state, request_statement):
        try:
            answers.append(
                (
                    state.display_name(state.past.owner_of(item.member)),
                    predictions.decrypt_member_predictions(store.read_full(item.cid), key),
                )
            )
        except MessageRefused as error:
            echo(f"Warning: {error}", err=True)
    if not answers:
        raise ConfigError(
            "No responses to this prediction request have arrived yet.", "Run `swarmp2p observe` to receive them."
        )
    write_csv(
        predictions.predictions_to_csv(
            sorted(answers, key=lambda item: item[0]), lambda item: model_display_name(state, item)
        ),
        file,
    )
