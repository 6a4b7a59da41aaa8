"""Read-only commands that inspect a swarm's history and files: `rounds`, `audit`, `abi` and `cid`."""

import json
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from swarmp2p.cli import options
from swarmp2p.cli.console import echo
from swarmp2p.cli.dashboard_state import dashboard_display_options, load_dashboard_state
from swarmp2p.cli.history_source import EXIT_AUDIT_MISMATCH, HistorySource, offline_option
from swarmp2p.cli.signing import print_long_result, print_result, print_table
from swarmp2p.cli.swarm_selection import require_existing_home_if_given
from swarmp2p.common.extras import require_package_extra_installed
from swarmp2p.core.errors import ConfigError, SwarmError
from swarmp2p.dataplane.content.unixfs import cid, hash_file

if TYPE_CHECKING:
    from swarmp2p.control.terms.manifest import Manifest
    from swarmp2p.reporting.state import DashboardState


@click.command("rounds")
@options.manifest_argument
@options.peer_home_option
@dashboard_display_options
@options.json_output_option
@options.csv_output_option
@offline_option
@click.option(
    "--plot",
    "figure",
    type=options.OUTPUT_FILE_TYPE,
    metavar="FILE",
    help="Plot the learning curves to FILE (.pdf, .svg or .png) instead of printing a table.",
)
def rounds_command(
    manifest: Path, home: Path, as_json: bool, csv_file: Path | None, figure: Path | None, **display_args: Any
) -> None:
    """Show each round's metric, contributing members and duration.

    Each member evaluates a round's model on its own data, and reports the metric with its next update. The table shows
    the weighted mean of these values, followed by the minimum and the maximum. --json and --csv include each member's
    value, and --json also includes the per-site results stored in your home directory.

    You need only the manifest or a home, and no key. If the blockchain does not answer, the command reads the local
    record in your home directory.
    """
    from swarmp2p.reporting import rounds_table
    from swarmp2p.reporting.site_results import results_by_site

    if figure is not None:
        require_package_extra_installed("plot", "matplotlib")
    state = load_dashboard_state(manifest, require_existing_home_if_given(home), **display_args)

    def to_json(state: "DashboardState") -> dict[str, Any]:
        return rounds_table.rounds_json(state) | {"by_site": results_by_site(state)}

    if figure is not None:
        rounds_table.plot_rounds(state, figure)
        echo(f"Wrote {figure}.")
    else:
        print_table(
            state,
            csv_file,
            as_json,
            csv=rounds_table.rounds_csv,
            body=to_json,
            lines=rounds_table.format_rounds_as_text,
        )


@click.command("audit")
@options.manifest_argument
@options.peer_home_option
@click.option(
    "--deep", is_flag=True, help="Also recompute each aggregation whose updates are still stored in the home directory."
)
@options.ipfs_api_option
@offline_option
@options.json_output_option
@click.pass_context
def audit_command(
    ctx: click.Context, manifest: Path, home: Path, deep: bool, ipfs: str | None, offline: bool, as_json: bool
) -> None:
    """Verify a swarm's history from its latest model to its first.

    For each aggregated round, the audit checks which updates were included and with what weight, the hash of those
    updates, the link to the previous model, and that enough members signed every slice of the model. It also checks
    that every invitation and vote had enough signatures. Rounds that were rolled back by a vote are checked and listed
    too. The audit needs only the manifest and the blockchain. It requires no key and trusts no member.

    Reported metrics are checked against the members' signed transactions, and the blockchain is compared with the local
    record in your home directory. If the blockchain does not answer, the command audits that record instead. A
    blockchain that is stored in your home directory is started for the audit. If the record begins at a checkpoint, the
    audit says which rounds it covers.

    With --deep, the audit also recomputes each aggregation whose updates are still in the home directory. A peer keeps
    updates if `keep_rounds` is set in the [local] section of its swarm.toml. The audit only reads the home directory,
    so it is safe while the peer is running. If the peer runs with --ipfs, pass the same option here.

    The exit code is 0 if the audit passes. Otherwise it is 3, and the first inconsistency is reported.
    """
    from swarmp2p.common.home import CONTENT_STORE_FOLDER
    from swarmp2p.control.audit.recompute import recompute_merged_models
    from swarmp2p.control.audit.report import report_to_json
    from swarmp2p.dataplane.content.read_only_store import StoreDirectoryReader
    from swarmp2p.ml.merge.registry import rule_from_id
    from swarmp2p.ml.merge.self_test import verify_merge_kernels

    source = HistorySource(manifest, require_existing_home_if_given(home), offline=offline)
    content = home / CONTENT_STORE_FOLDER
    if deep and not content.is_dir():
        raise ConfigError(
            f"--deep needs a peer's stored updates, but the home directory {home} has none.",
            "Pass --home with the home directory of a peer of this swarm.",
        )
    report, evidence, _ = source.audit()
    if deep and evidence is not None:
        verify_merge_kernels()
        if ipfs is None:
            archive = StoreDirectoryReader(content)
        else:
            # Imported here because its client is slow to import.
            from swarmp2p.dataplane.content.kubo import read_ipfs_auth
            from swarmp2p.dataplane.content.kubo_reader import KuboStoreReader

            archive = KuboStoreReader(content, ipfs, auth=read_ipfs_auth())
        terms = source.manifest
        recompute_merged_models(report, archive, evidence.config, rule_from_id(terms.rule), terms.max_abs)
    print_long_result(as_json, lambda: report_to_json(report), report.lines)
    ctx.exit(0 if report.passed else EXIT_AUDIT_MISMATCH)


@click.command("abi")
@options.pass_loaded_manifest
@options.swarm_selecting_home_option
def abi_command(manifest: "Manifest") -> None:
    """Print the addresses and ABIs of a swarm's contracts as JSON.

    Use the output to call the contracts from a web page or from another programming language:

    \b
    swarmp2p abi swarm.toml > contracts.json
    const {swarm} = await (await fetch("contracts.json")).json()
    const contract = new ethers.Contract(swarm.address, swarm.abi, provider)

    The JSON object has the keys swarm and chain_id, plus treasury and token if the swarm uses a token. The command does
    not contact the blockchain. In Python, swarmp2p.adapters.web3_contracts provides ready-to-use contract objects.
    """
    from swarmp2p.control.chain.abi_codec import contract_addresses_and_abis

    echo(json.dumps({"chain_id": manifest.chain_id, **contract_addresses_and_abis(manifest)}))


@click.command("cid")
@click.argument("files", nargs=-1, required=True, type=click.Path(path_type=Path))
@options.json_output_option
def cid_command(files: tuple[Path, ...], as_json: bool) -> None:
    """Print the IPFS content identifier (CID) of each file.

    The result equals that of `ipfs add --cid-version=1 --raw-leaves --chunker=size-262144 --max-file-links=174
    --only-hash -q FILE`. Memory use does not depend on the file size.
    """
    for file in files:
        try:
            hashed = hash_file(file)
        except OSError as error:
            raise SwarmError(f"Could not read {file}: {error.strerror}.", "Pass the path of a readable file.") from None
        text = str(cid(hashed.digest, hashed.size))
        body = {"file": str(file), "size": hashed.size, "cid": text}
        print_result(as_json, body, f"{text}  {file}" if len(files) > 1 else text)
