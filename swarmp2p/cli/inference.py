"""Commands for private inference: `answer` serves predictions as a member, and `ask` requests them as a client."""

import csv
import io
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import trio

from swarmp2p.apps.private_inference.model_info import PREDICTION_OUTPUT_KINDS, PredictionOutputKind
from swarmp2p.cli import options
from swarmp2p.cli.signing import print_result, print_table
from swarmp2p.common.csv_output import format_csv
from swarmp2p.common.files import read_text
from swarmp2p.common.identity import parse_address
from swarmp2p.common.interrupts import run_with_safe_interrupts
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.types import Address

if TYPE_CHECKING:
    from swarmp2p.apps.private_inference.encoding import Answer
    from swarmp2p.apps.private_inference.model_file import SecureInferenceModel

_member_endpoints_file_option = click.option(
    "--members",
    type=options.INPUT_FILE_TYPE,
    default="members.toml",
    help='TOML file that lists the members that serve predictions, with one line 0x… = "host:port" per member.',
)


def _parse_client_quota(text: str) -> tuple[Address, int]:
    address, _, records = text.partition(":")
    if not (records.isascii() and records.isdigit() and int(records)):
        raise ValueError(
            f"{text!r} has no valid record quota. Use ADDRESS:RECORDS with a positive integer, such as {address}:20."
        )
    return parse_address(address), int(records)


@click.command("answer")
@options.manifest_argument
@click.option(
    "--model",
    "file",
    type=options.INPUT_FILE_TYPE,
    required=True,
    help="Model file to serve, as written by `swarmp2p run --export`.",
)
@click.option(
    "--output",
    type=click.Choice(PREDICTION_OUTPUT_KINDS),
    required=True,
    help="Kind of prediction that the client receives for each record.",
)
@click.option(
    "--activation", type=click.Choice(["relu"]), help="Activation function between the layers of a neural network."
)
@click.option("--fill-missing", is_flag=True, help="Replace each missing value with the mean of its column.")
@click.option(
    "--scaled",
    multiple=True,
    metavar="PREFIX",
    help="Apply the model's feature scaler only to columns whose names start with this prefix. May be repeated.",
)
@_member_endpoints_file_option
@click.option(
    "--allow",
    type=options.ParserBackedClickType("address:records", _parse_client_quota),
    multiple=True,
    required=True,
    help="Account address of a client that may request predictions, and the maximum number of records that the "
    "client may submit. May be repeated.",
)
@click.option(
    "--days",
    type=options.NumberRange(0.0, min_open=True),
    help="Number of days for which each requested prediction counts toward the client's quota.  [default: forever]",
)
@click.option(
    "--listen",
    metavar="ADDRESS",
    help="Host and port to listen on.  [default: this member's entry in the --members file]",
)
@click.option(
    "--timeout",
    "patience",
    type=options.NumberRange(0.1),
    default=120.0,
    metavar="SECONDS",
    help="Timeout in seconds for one prediction request.",
)
@options.peer_home_option
@options.json_output_option
def answer_command(
    manifest: Path,
    file: Path,
    output: PredictionOutputKind,
    allow: tuple[tuple[Address, int], ...],
    as_json: bool,
    **kwargs: Any,
) -> None:
    """Serve predictions to clients without seeing their records.

    A group of 2f + 1 members evaluates the model on secret shares of each record, where f is the number of colluding
    members that the swarm tolerates. Only the client learns the prediction. All members of the group must pass the same
    --model and the same options for interpreting that model. The command runs until you stop it, and can share its home
    directory with a running peer.

    Predictions leak information about the model: a client can reconstruct a linear model with d features from at most d
    + 1 records.
    """
    from swarmp2p.apps.private_inference.model_file import private_model

    model = private_model(file, output, **{name: kwargs.pop(name) for name in ("activation", "fill_missing", "scaled")})
    run_with_safe_interrupts(partial(_serve_predictions, manifest, model, as_json, askers=dict(allow), **kwargs))


async def _serve_predictions(
    manifest: Path, model: "SecureInferenceModel", as_json: bool, **server_options: Any
) -> None:
    from swarmp2p.apps.private_inference.server import open_answerer

    def report_request(client: Address, records: int, remaining: int) -> None:
        body = {"kind": "asked", "asker": f"0x{client.hex()}", "records": records, "left": remaining}
        print_result(
            as_json,
            body,
            f"Client {body['asker']} requested predictions for {records} record{'s' * (records != 1)}; "
            f"{remaining} left in its quota",
        )

    async with open_answerer(manifest, model, told=report_request, **server_options) as server:
        cid, address, f = model.offer.model, server.listens_on, server.f
        body = {"kind": "answering", "model": cid, "address": address, "f": f}
        print_result(
            as_json,
            body,
            f"Serving predictions ({model.offer.output}) of model {cid} at {address}, as one of {2 * f + 1} members",
        )
        await trio.sleep_forever()


@click.command("ask")
@click.argument("records", type=options.INPUT_FILE_TYPE)
@_member_endpoints_file_option
@click.option(
    "--manifest",
    type=options.INPUT_FILE_TYPE,
    help="The swarm's manifest (swarm.toml). The command reads from it how many colluding members the swarm "
    "tolerates, and uses it to verify that the prediction servers are members.",
)
@click.option(
    "--colluders",
    "f",
    type=options.IntegerRange(1),
    help="Number of colluding members that the swarm tolerates. Required if you omit --manifest. Without the "
    "manifest, the command cannot verify that the prediction servers are members, so confirm each server's "
    "address with its operator.",
)
@click.option(
    "--model", metavar="CID", help="Accept predictions only from the model with this content identifier (CID)."
)
@click.option(
    "--timeout",
    type=options.NumberRange(0.1),
    default=150.0,
    help="Maximum number of seconds to wait for the predictions.",
)
@options.peer_home_option
@options.csv_output_option
@options.json_output_option
def ask_command(records: Path, members: Path, csv_file: Path | None, as_json: bool, **kwargs: Any) -> None:
    """Get predictions from a swarm without revealing your records.

    RECORDS is a CSV file, or - for standard input, with one record per line and an optional header row. For a hidden
    Markov model, each line is a sequence of symbol numbers. Each member that serves predictions must first authorize
    your account address with `swarmp2p answer --allow`.

    Each value is split into secret shares for 2f + 1 members, where f is the number of colluding members that the swarm
    tolerates. No group of f members learns anything about your records, provided that they follow the protocol.
    """
    from swarmp2p.apps.private_inference.client import ask

    answer = ask(members, _read_csv_records(records), **kwargs)
    print_table(
        answer, csv_file, as_json, csv=_predictions_to_csv, body=_predictions_to_json, lines=_predictions_to_text_lines
    )


def _read_csv_records(path: Path) -> list[Any]:
    """Read records from a CSV file, or from standard input for `-`. They are dictionaries if there is a header, else
    lists.
    """
    try:
        text = sys.stdin.read() if str(path) == "-" else read_text(path)
        rows = [row for row in csv.reader(io.StringIO(text)) if row]
    except (UnicodeError, csv.Error):
        raise ConfigError(f"{path} is not a valid UTF-8 CSV file.", "Save it as CSV with UTF-8 encoding.") from None
    # A first row that mixes words and numbers is an invalid record and must not be mistaken for a header.
    if not rows or any(map(_is_number, rows[0])) or not "".join(rows[0]).strip():
        return rows
    names, *rows = rows
    if len(set(names)) < len(names):
        raise ConfigError(f"{path} has duplicate column names.", "Make each name in the header row unique.")
    for number, row in enumerate(rows, 1):
        if len(row) != len(names):
            raise ConfigError(
                f"Record {number} has {len(row)} values, but the CSV header has {len(names)} columns.",
                "Provide one value for each column.",
            )
    return [dict(zip(names, row, strict=True)) for row in rows]


def _is_number(text: str) -> bool:
    try:
        float(text)
    except ValueError:
        return False
    return True


def _predictions_to_columns(answer: "Answer") -> dict[str, list[float]]:
    columns = {} if answer.log_likelihood is None else {"log_likelihood": answer.log_likelihood.tolist()}
    for title, table in (("value {}", answer.values), ("p({})", answer.probabilities)):
        if table is not None:
            columns |= dict(zip(map(title.format, answer.classes), table.T.tolist(), strict=True))
    return columns


def _predictions_to_csv(answer: "Answer") -> str:
    columns = _predictions_to_columns(answer)
    return format_csv([list(columns), *zip(*columns.values(), strict=True)])


def _predictions_to_json(answer: "Answer") -> dict[str, Any]:
    arrays = {name: getattr(answer, name) for name in ("values", "probabilities", "log_likelihood")}
    members = [f"0x{member.hex()}" for member in answer.members]
    tables = {name: None if table is None else table.tolist() for name, table in arrays.items()}
    return {"model": answer.model, "members": members, "classes": answer.classes, **tables}


def _predictions_to_text_lines(answer: "Answer") -> Iterator[str]:
    yield f"Predictions of model {answer.model}, computed by {len(answer.members)} members"
    columns = _predictions_to_columns(answer)
    for number, row in enumerate(zip(*columns.values(), strict=True), 1):
        yield f"record {number}: " + ", ".join(
            f"{name} = {value:.6f}" for name, value in zip(columns, row, strict=True)
        )
