"""A founder whose offer does not pass the checks of docs/reference/protocol/joining.md."""

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any
from unittest.mock import patch

from interop.peer_suite.sections import Section, Violation
from interop.peer_suite.swarm import StagedSwarm
from swarmp2p.common.identity import Key
from swarmp2p.control.chain import contract, deployment
from swarmp2p.control.chain.abi_codec import Artefact
from swarmp2p.control.terms.founder_agreement import agree
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import parse_manifest, render
from swarmp2p.core.types import Address
from swarmp2p.dataplane.relay.rpc_proxy import HttpResponse
from swarmp2p.peer.hosting.ticket_messages import MEMBERSHIP_OFFER_ROUTE

PANIC_SELECTOR = bytes.fromhex("4e487b71")
"""The selector of Solidity's error `Panic`, which no scenario causes."""


def signed_by(terms: Manifest, key: Key) -> Manifest:
    return replace(terms, agreement=(agree(terms, key).signature,))


@contextmanager
def modified_contract_code() -> Iterator[None]:
    """Make this process deploy and accept a contract that answers like the released one, but has other code."""
    encode = deployment.contract_creation_code

    def encode_modified(compiled: Artefact, *arguments: Any) -> bytes:
        before, after = compiled.bytecode.rsplit(PANIC_SELECTOR, 1)
        return encode(replace(compiled, bytecode=before + PANIC_SELECTOR[::-1] + after), *arguments)

    with (
        patch.object(deployment, "contract_creation_code", encode_modified),
        patch.object(contract, "contract_creation_code", encode_modified),
    ):
        yield


async def expect_refusal(
    swarm: StagedSwarm, flaw: str, section: Section, rewrite: Callable[[Manifest], Manifest] = lambda terms: terms
) -> None:
    """Offer the terms that `rewrite` returns, and wait until the peer has read them and exited without enrolling.

    `flaw` completes the sentence "The peer enrolled, although …". If `section` is that of the terms, the peer must not
    even approve them. Otherwise it has to, because the founder lets it read the chain only afterward.
    """
    context = swarm.founder.context
    assert context.tls is not None
    answer = context.tls.relay.desk
    assert answer is not None
    approvals: list[bool] = []

    async def answer_falsely(caller: Address, route: bytes, request: bytes) -> HttpResponse:
        status, headers, body = await answer(caller, route, request)
        if route != MEMBERSHIP_OFFER_ROUTE or status != 200:
            return status, headers, body
        approvals.append(bool(json.loads(request).get("yes")))
        if approvals[-1] and section is Section.TERMS:
            swarm.report(Violation(f"The peer approved the offer, although {flaw}.", section))
        offer = json.loads(body)
        offer["terms"] = render(rewrite(parse_manifest(offer["terms"], "The offer")))
        return status, headers, json.dumps(offer).encode()

    context.tls.relay.desk = answer_falsely
    await swarm.start_peer()
    await swarm.expect(lambda: approvals, "ask for the offer", Section.TICKETS)
    if section is not Section.TERMS:
        await swarm.expect(lambda: any(approvals), "approve correctly signed terms", Section.TICKETS)
    await swarm.expect(
        lambda: swarm.process.exit_code or len(swarm.view.members) > len(swarm.members),
        f"exit with an error, although {flaw}",
        section,
    )
    if len((await context.contract.state()).members) > len(swarm.members):
        raise Violation(f"The peer enrolled, although {flaw}.", section)
