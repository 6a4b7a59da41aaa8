"""Swarms with co-founders, in one process with the real network and the embedded chain."""

import queue
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import AsyncExitStack

import pytest
import trio

from interop.support.cli_runner import run_in_process, wait_until
from interop.support.counting_learner import CountingLearner
from swarmp2p import BlockingSwarmPeer, ConfigError, InvitationRefused, SwarmError
from swarmp2p.common.home import key_of
from swarmp2p.common.identity import Key
from swarmp2p.control.admin.founding import invite
from swarmp2p.control.chain.faucet import fund
from swarmp2p.control.chain.idempotency import open_verified_contract_client
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.control.terms.pending_decisions import Decision
from swarmp2p.peer.files.roster_file import RosterFile
from swarmp2p.peer.hosting.invitation_ticket import InvitationTicket
from swarmp2p.peer.hosting.invitation_ticket_client import TicketClient
from tests.peer.guest_support import real_peers
from tests.peer.hosting.homes import Homes

pytestmark = [pytest.mark.integration, real_peers]


def found(homes, pool, learners, names=("south",), approve=None, **options):
    """Return the peers of the host and of its co-founders."""
    tickets = queue.Queue()
    options |= {"cofounders": names, "on_ticket": lambda *ticket: tickets.put(ticket), "sync_interval": 1}
    futures = [pool.submit(homes.create, learners[0], **options)]
    for learner in learners[1:]:
        wait_until(lambda: not tickets.empty() or (futures[0].done() and futures[0].result()))
        name, ticket = tickets.get()
        futures.append(pool.submit(homes.join, name, learner, ticket, **({"approve": approve} if approve else {})))
    for future in as_completed(futures):
        future.result()
    return [future.result() for future in futures]


def wait_for_decision(peer, action):
    def find():
        decisions = (each for each in peer.proposals().values() if isinstance(each, Decision))
        return next((each for each in decisions if each.action == action), None)

    return wait_until(find)


def states(peer):
    return {member.name: member.state for member in peer.members()}


async def ask_for_invitation(ticket, key):
    async with AsyncExitStack() as stack:
        return await TicketClient(InvitationTicket.read(ticket), key, stack).step(yes=True)


async def enroll_with_one_signature(terms, founder, key):
    """Send the contract an invitation, without the checks that a client makes first."""
    invitation = await invite(terms, founder, key.address, max_weight=1, days=1)
    async with open_verified_contract_client(terms, key) as (contract, _):
        await fund(contract.rpc, key.address)
        await contract.enrol(invitation.invite, invitation.signatures, ())


def test_neither_of_two_founders_admits_revokes_or_continues_alone(tmp_path):
    learners = [CountingLearner(site, limit=9) for site in (1, 2, 3)]
    asked = []
    with ThreadPoolExecutor() as pool, Homes(tmp_path) as homes:
        host, south = found(
            homes, pool, learners[:2], approve=lambda terms: not asked.append(terms), members=2, rounds=2
        )
        homes.wait_for(2, "founder", "south")
        terms = load_manifest(tmp_path / "founder/swarm.toml")
        keys = [key_of(tmp_path / name) for name in ("founder", "south")]
        assert (terms.founders, terms.k_invite, len(asked)) == ((keys[0].address, keys[1].address), 2, 1)

        stranger = Key.generate()
        offer = trio.run(ask_for_invitation, host.ticket("stranger"), stranger)
        assert (offer.invitations, offer.roster, offer.waits_for) == ([], [], ["south"])
        assert wait_for_decision(south, "admit").signers == (keys[0].address,)
        for name in ("founder", "south"):
            assert stranger.address not in RosterFile(tmp_path / name, keys[0].address).current.admissions
        for founder in keys:
            with pytest.raises(SwarmError, match="TooFewInviters"):
                trio.run(enroll_with_one_signature, terms, founder, stranger)
        with pytest.raises(ConfigError, match="answers the tickets"):
            south.ticket("friend")
        host.revoke("stranger")
        south.sign(wait_for_decision(south, "revoke").id)
        wait_until(lambda: not host.proposals() and not south.proposals())

        joining = pool.submit(homes.join, "east", learners[2], host.ticket("east"))
        admission = wait_for_decision(south, "admit")
        assert admission.member == "east"
        assert admission.id in run_in_process(tmp_path / "south", "vote", "list", "--home", ".")
        run_in_process(tmp_path / "south", "vote", "sign", "swarm.toml", admission.id, "--home", ".")
        east = joining.result()

        order = south.extend_memberships(800)
        assert order.state == "pending"
        host.sign(wait_for_decision(host, "renew").id)
        assert order.proposal is not None
        wait_until(lambda: [each.state for each in host.orders() if each.action == "renew"] == ["done"])

        order = host.continue_swarm(2)
        assert "south to sign" in order.waits_for
        wait_until(lambda: east.orders()[-1] == order)
        assert not east.proposals()
        south.sign(wait_for_decision(south, "continue").id)
        homes.wait_for(4, "founder", "south", "east")
        successor = load_manifest(tmp_path / "east/swarm.toml")
        assert (successor.founders, successor.k_invite) == (terms.founders, 2)
        assert successor.contract != terms.contract
        assert [each.manifest.max_rounds for each in asked][-1] == 4


def test_a_host_that_raises_the_rounds_is_told_of_the_missing_signature(tmp_path, caplog):
    learners = [CountingLearner(site, limit=9) for site in (1, 2)]
    with ThreadPoolExecutor() as pool, Homes(tmp_path) as homes:
        host, south = found(homes, pool, learners, members=2, rounds=1)
        homes.wait_for(1, "founder", "south")
        host.close()
        homes.create(learners[0], rounds=2)
        assert "continues to 2 rounds only once enough co-founders have signed" in caplog.text
        south.sign(wait_for_decision(south, "continue").id)
        homes.wait_for(2, "founder", "south")


def test_a_new_experiment_needs_the_approval_of_all_remaining_founders(tmp_path, caplog):
    learners = [CountingLearner(site, limit=2) for site in (1, 2, 3)]
    with ThreadPoolExecutor() as pool, Homes(tmp_path) as homes:
        host, south, west = found(homes, pool, learners, ("south", "west"), members=3, rounds=9)
        homes.wait_for(2, "founder", "south", "west")
        with pytest.raises(ConfigError, match="Cannot revoke founder"):
            south.revoke("founder")
        west.close()
        assert host.revoke("west").state == "pending"
        assert states(host)["west"] != "revoked"
        wait_for_decision(south, "revoke")
        south.revoke("west")
        wait_until(lambda: host.orders()[0].state == "done")
        host.close()

        starting = pool.submit(
            homes.create, learners[0], experiment="next", start_from="default", rounds=8
        )  # One too many.
        wait_until(lambda: "this co-founder has to approve them" in caplog.text)
        assert not starting.done()
        south.close()
        learners[0].limit = learners[1].limit = 3
        south = homes.join("south", learners[1], approve=lambda terms: True)
        host = starting.result()
        homes.wait_for(3, "founder", "south")
        assert len(load_manifest(tmp_path / "south/swarm.toml").founders) == 2
        assert states(host)["west"] == states(south)["west"] == "revoked"


@pytest.mark.needs("validator")
def test_a_founding_on_validators_resumes_after_a_refusal_and_a_restart(tmp_path):
    tickets = queue.Queue()
    options = {"cofounders": ["south"], "on_ticket": lambda _, ticket: tickets.put(ticket), "validators": True}
    options |= {"members": 2, "rounds": 1, "sync_interval": 1, "metric": "accuracy"}
    with ThreadPoolExecutor() as pool, Homes(tmp_path) as homes:
        host = BlockingSwarmPeer.create(
            home=tmp_path / "founder", listen=homes.address, learner=CountingLearner(1, 1), **options
        )
        homes.callback(host.close)
        first = pool.submit(host.start)
        wait_until(lambda: not tickets.empty() or (first.done() and first.result()))
        ticket = tickets.get()
        with pytest.raises(InvitationRefused):
            homes.join("south", CountingLearner(2, 1), ticket, approve=lambda terms: False)
        host.close()
        assert not (tmp_path / "founder/swarm.toml").exists()

        second = pool.submit(homes.create, CountingLearner(1, 1), **options)
        south = homes.join("south", CountingLearner(2, 1), ticket)
        homes.wait_for(1, "founder", "south")
        assert tickets.get() == ticket
        assert (
            [member.seat for member in second.result().members()]
            == [member.seat for member in south.members()]
            == [True, True]
        )


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"cofounders": ["south"]}, "on_ticket"),
        ({"cofounders": "south", "on_ticket": print}, "list of names"),
        ({"cofounders": ["south", "South"], "on_ticket": print}, "unique"),
    ],
)
def test_invalid_cofounders_are_refused_before_any_work(tmp_path, options, message):
    with pytest.raises(ConfigError, match=message):
        BlockingSwarmPeer.create(home=tmp_path, learner=CountingLearner(1, 1), members=2, **options).start()
    assert not (tmp_path / "chain").exists()
