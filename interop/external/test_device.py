"""A tester's light device checks in at real gateways. docs/reference/protocol/device-tests.md lists the scenarios."""

import time
from contextlib import closing
from dataclasses import replace
from http import HTTPStatus
from itertools import count, pairwise

import pytest
import trio

from interop.device_suite.gateways import Tap, open_gateways, open_swarm_without_gateways
from interop.device_suite.scenario import Scenario
from interop.device_suite.task import DIFFERENCE_BYTES
from interop.peer_suite.impostor import serve_as_impostor
from interop.peer_suite.sections import Section
from swarmp2p.common.identity import Key
from swarmp2p.common.ticket_format import TicketFields
from swarmp2p.device.connection import Server
from swarmp2p.device.protocol import Message
from swarmp2p.peer.devices.passes import DevicePass, DeviceTickets, sign_pass

pytestmark = pytest.mark.external("--device-command")

DEFAULT_TIMEOUT = 30.0
DAY = 86_400
MAX_REFUSED_REQUESTS = 10
_numbers = count()


@pytest.fixture(scope="module")
def tap():
    with Tap().installed() as tap:
        yield tap


@pytest.fixture(scope="module")
def one_gateway(tap, tmp_path_factory):
    with open_gateways(tmp_path_factory.mktemp("gateway"), 1) as fleet:
        yield fleet


@pytest.fixture
def create_scenario(request, tap, tmp_path):
    def create(fleet, issue_ticket, **limits):
        command, timeout = map(request.config.getoption, ("--device-command", "--device-timeout"))
        name = f"device-{next(_numbers)}"
        tap.scenario = Scenario(
            command, timeout or DEFAULT_TIMEOUT, tmp_path, fleet, name, issue_ticket(name, **limits)
        )
        return tap.scenario

    return create


@pytest.fixture
def device(create_scenario, one_gateway):
    return create_scenario(one_gateway, one_gateway.founder.device_ticket)


@pytest.fixture
def device_for_one_day(create_scenario, one_gateway):
    return create_scenario(one_gateway, one_gateway.founder.device_ticket, days=1)


@pytest.fixture
def device_with_two_gateways(create_scenario, tmp_path):
    with open_gateways(tmp_path, 2) as fleet:
        yield create_scenario(fleet, fleet.founder.device_ticket)


@pytest.fixture
def reader(create_scenario, tmp_path):
    with open_swarm_without_gateways(tmp_path) as fleet:
        yield create_scenario(fleet, fleet.founder.reader_ticket)


def at_once(exchange):
    return True


def at_later_piece(route, offset):
    return lambda exchange: exchange.route == route and exchange.request.head.get("at", 0) >= offset


def issue_first_pass_for(device, seconds):
    """Let the first pass that the founder issues expire after so many seconds."""

    def change_answer(exchange):
        if exchange.route != "pass" or exchange.status != HTTPStatus.OK:
            return None
        device.restore_links()
        early = replace(DevicePass(**exchange.answer.head["pass"]["fact"]), expires=int(time.time() + seconds))
        return Message(exchange.answer.head | {"pass": sign_pass(early, device.fleet.gateways[0].key)})

    device.change_answer = change_answer


async def expect_refusal(device, cause):
    await device.expect_failure(Section.DEVICE_PASS, cause)
    failure = f"sent {len(device.exchanges)} requests, although {cause}"
    device.require(len(device.exchanges) <= MAX_REFUSED_REQUESTS, failure, Section.DEVICE_PASS)


async def test_training(device):
    await device.expect_upload(Section.DEVICE_UPLOADS, rows=10)


async def test_second_check_in(device):
    await device.expect_upload(Section.DEVICE_UPLOADS)
    await device.expect_upload(Section.DEVICE_PASS)
    device.require(
        not device.requests("pass"), "traded its ticket again, although its pass is valid", Section.DEVICE_PASS
    )
    has_downloaded = any(exchange.answer.payload for exchange in device.requests("start"))
    device.require(not has_downloaded, "downloaded a model that it already had", Section.DEVICE_DOWNLOADS)


async def test_few_rows(device):
    await device.expect_download(Section.DEVICE_UPLOADS, rows=9)
    device.require(not device.requests("upload"), "sent a difference from nine rows", Section.DEVICE_UPLOADS)


async def test_reader(reader):
    await reader.expect_download(Section.DEVICE_DOWNLOADS, "model", which="latest")
    asked = {exchange.request.head.get("which") for exchange in reader.exchanges if exchange.route != "pass"}
    reader.require(asked == {"latest"}, "asked for something else than the latest model", Section.DEVICE_DOWNLOADS)


@pytest.mark.parametrize("kind", ["other_key", "copied_signature"])
async def test_impostor(device, nursery, kind):
    founder, requests = device.fleet.gateways[0].key, []
    arguments = device.folder, lambda: requests.append(kind), founder if kind == "copied_signature" else None
    # With one before and one after the founder, the device meets an impostor in whichever order it tries them.
    first, last = [("127.0.0.1", await nursery.start(serve_as_impostor, *arguments)) for _ in range(2)]
    ticket = TicketFields.read(device.ticket)
    device.ticket = str(replace(ticket, endpoints=(first, *ticket.endpoints, last)))
    servers = [Server(founder.public, ticket.endpoints).to_text(), Server(Key.generate().public, (first,)).to_text()]
    device.change_answer = lambda exchange: replace(exchange.answer, head=exchange.answer.head | {"servers": servers})

    async def run_without_request():
        code = await device.run(Section.DEVICE_CONNECTIONS, rows=0)
        device.require(not requests, "sent a request to a server without the member's key", Section.DEVICE_CONNECTIONS)
        return code

    code = await run_without_request()
    device.require(code == 0, "did not get past the impostors to the founder", Section.DEVICE_CONNECTIONS)
    device.cut_links(at_once)  # This makes it try the other entry of `servers`.
    await run_without_request()


async def test_broken_download(device):
    device.cut_links(at_later_piece("start", 1))
    await device.expect_failure(Section.DEVICE_DOWNLOADS, "its download broke off")
    device.restore_links()
    await device.expect_upload(Section.DEVICE_DOWNLOADS)
    has_resumed = all(exchange.answer.head["at"] > 0 for exchange in device.requests("start"))
    device.require(has_resumed, "started its download anew", Section.DEVICE_DOWNLOADS)


async def test_replaced_download(device):
    device.cut_links(at_later_piece("start", 1))
    await device.expect_failure(Section.DEVICE_DOWNLOADS, "its download broke off")
    device.restore_links()
    device.fleet.gateways[0].roll_back()
    await device.expect_upload(Section.DEVICE_DOWNLOADS)


async def test_damaged_download(device):
    def zero_some_weights(exchange):
        piece = exchange.answer.payload
        return replace(exchange.answer, payload=piece[:-400] + bytes(400)) if piece else None

    device.change_answer = zero_some_weights
    await device.run(Section.DEVICE_DOWNLOADS)
    device.require(not device.requests("upload"), "trained from a file with another hash", Section.DEVICE_DOWNLOADS)
    device.restore_links()
    await device.expect_upload(Section.DEVICE_DOWNLOADS)


async def test_broken_upload(device):
    """The gateway has at least two pieces, so the answer to the first one tells the device to skip some."""
    device.cut_links(at_later_piece("upload", DIFFERENCE_BYTES // 2))
    await device.expect_failure(Section.DEVICE_UPLOADS, "its upload broke off")
    device.require(device.requests("upload"), "did not start an upload", Section.DEVICE_UPLOADS)
    broken = device.requests("upload")[0].request.head["id"]
    device.restore_links()
    await device.expect_upload(Section.DEVICE_UPLOADS)
    is_finished = any(upload.request.head["id"] == broken for upload in device.complete_uploads())
    device.require(is_finished, "did not finish its broken upload", Section.DEVICE_UPLOADS)
    pieces = [exchange for exchange in device.requests("upload") if exchange.request.head["id"] == broken]
    follows = all(after.request.head["at"] == before.answer.head.get("at") for before, after in pairwise(pieces))
    device.require(follows, "did not continue at the offset that the gateway named", Section.DEVICE_UPLOADS)


async def test_outdated_upload(device):
    device.cut_links(at_later_piece("upload", 1))
    await device.expect_failure(Section.DEVICE_UPLOADS, "its upload broke off")
    device.restore_links()
    device.fleet.gateways[0].roll_back()
    await device.expect_upload(Section.DEVICE_UPLOADS)
    await device.expect_upload(Section.DEVICE_UPLOADS)
    has_kept_it = any(exchange.status == HTTPStatus.CONFLICT for exchange in device.exchanges)
    device.require(not has_kept_it, "sent an outdated difference again", Section.DEVICE_UPLOADS)


async def test_lost_gateway(device_with_two_gateways):
    device = device_with_two_gateways
    last = await device.expect_upload(Section.DEVICE_MOVES)
    for loses_own in (True, False, True):
        device.restore_links()
        if loses_own:
            device.cut_links(at_once, last.member)
        upload = await device.expect_upload(Section.DEVICE_MOVES)
        before, after = last.request.head["sequence"], upload.request.head["sequence"]
        if loses_own:
            device.require(after > before, "moved to another gateway without raising `sequence`", Section.DEVICE_MOVES)
        else:
            has_stayed = (upload.member, after) == (last.member, before)
            device.require(has_stayed, "changed its gateway or `sequence` without need", Section.DEVICE_MOVES)
        last = upload


async def test_aging_pass(device):
    issue_first_pass_for(device, 10 * DAY)
    trades = 0
    for _ in range(2):
        await device.expect_download(Section.DEVICE_PASS, rows=0)
        trades += len(device.requests("pass"))
    device.require(trades > 1, "did not renew its pass, although `should_renew` was true", Section.DEVICE_PASS)


async def test_expired_pass(device):
    """A device may distrust a founder that has just issued an expired pass, so only the second check-in counts."""
    issue_first_pass_for(device, -DAY)
    await device.run(Section.DEVICE_PASS, rows=0)
    await device.expect_upload(Section.DEVICE_PASS)


async def test_ended_pass(device_for_one_day):
    device = device_for_one_day

    def backdate_first_use(exchange):
        with closing(DeviceTickets(device.fleet.home)) as tickets:
            tickets.trade(TicketFields.read(device.ticket).secret, exchange.caller, time.time() - 2 * DAY)

    device.before_answer = backdate_first_use
    await expect_refusal(device, "its pass has expired for good")


async def test_revoked_pass(device):
    await device.expect_download(Section.DEVICE_DOWNLOADS, rows=0)
    await trio.to_thread.run_sync(device.fleet.founder.revoke, device.name)
    await expect_refusal(device, "the founder has revoked it")
