"""The `swarmp2p study validators` commands, with which the sites of a consortium set up a shared blockchain."""

import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click
import trio

from swarmp2p.cli.console import echo
from swarmp2p.cli.study_helpers import make_approval_prompter, open_store, warn_unless_serving
from swarmp2p.core.errors import ConfigError, SwarmError

if TYPE_CHECKING:
    from swarmp2p.studies.store import DocumentStore


def list_validators(store: "DocumentStore") -> list[str]:
    """Return the lines about validators for `swarmp2p study`, and write the review of a proposal that needs one."""
    from swarmp2p.project.reviews.approval import ApprovalPrompter
    from swarmp2p.studies.chain.choice import list_chains, present_chain_review

    def describe(sites: int, proposer: str, summary: str, present: Callable[..., tuple[object, Path]] | None) -> str:
        try:
            summary += (
                f": {os.path.relpath(present(ApprovalPrompter(lambda _: None, lambda _: None))[1])}" if present else ""
            )
        except SwarmError as error:
            summary += f". {error}"
        return f"Validators at {sites} site{'s' * (sites != 1)}   from {proposer}   {summary}"

    lines = []
    for chain in list_chains(store):
        present = partial(present_chain_review, chain) if chain.needs_review and not chain.was_left else None
        lines.append(describe(len(chain.sites), chain.founder, chain.summary, present))
    return lines


@click.group("validators")
def validators_command() -> None:
    """Join, leave or replace the blockchain that the sites run together.

    Approving a study with `chain = "validators"` already sets up that blockchain. These commands are for a site that
    takes no part in such a study or wants to stop its node, and for a blockchain that has stopped for good.
    """


@validators_command.command("propose")
@click.option("--replace", is_flag=True, help="Abandon the blockchain that this site runs, and any swarm on it.")
def propose_command(replace: bool) -> None:
    """Begin a new blockchain, and propose it to the other sites."""
    from swarmp2p.studies.chain.choice import chain_of, propose_chain

    store = open_store()
    if (own := chain_of(store, store.site.id)) and not replace:
        raise ConfigError(
            f"This site already runs the blockchain {own.genesis.id}, which follows changes of the sites by itself.",
            "If it has stopped for good, pass --replace.",
        )
    echo(f"Began the blockchain {propose_chain(store).genesis.id}, which validators/REVIEW.md describes.")
    echo("The other sites join it with `swarmp2p study validators approve`.")
    warn_unless_serving(store)


@validators_command.command("approve")
@click.option(
    "--yes",
    "code",
    metavar="CODE",
    help="Approve without being prompted. CODE is on the first line of the review document.",
)
def approve_command(code: str | None) -> None:
    """Agree to run a node of the blockchain that another site has begun."""
    from swarmp2p.studies.chain.choice import approve_chain, chain_of, offered_chain

    store, prompter = open_store(), make_approval_prompter(code)
    if offered := offered_chain(store):
        approve_chain(offered, prompter)
        echo(f"Approved the blockchain {offered.genesis.id}. `swarmp2p serve` runs this site's node.")
    elif own := chain_of(store, store.site.id):
        echo(f"This site has already approved the blockchain {own.genesis.id}, and no other has been proposed.")
    else:
        raise ConfigError("No site has begun a blockchain.", "Begin one with `swarmp2p study validators propose`.")
    warn_unless_serving(store)


@validators_command.command("leave")
@click.option("--force", is_flag=True, help="Stop the node without a handover, which can stop the blockchain for good.")
def leave_command(force: bool) -> None:
    """Give up this site's seat, and stop its node of the blockchain.

    The site stays in the consortium, and can join the blockchain again with `swarmp2p study validators approve`.
    """
    from swarmp2p.studies.chain.departure import leave_chain

    trio.run(partial(leave_chain, open_store(), force=force))
    echo("This site has left the blockchain, and its validator stops.")
