"""Light devices and readers at real gateways on loopback."""

import math
import struct
from contextlib import ExitStack, closing
from dataclasses import replace
from hashlib import sha256

import numpy as np
import pytest

from interop.support.cli_runner import run_in_process, wait_until
from swarmp2p import (
    BlockingSwarmPeer,
    ConfigError,
    FounderHome,
    HomeLocked,
    InvitationRefused,
    PeerUnreachable,
    SchemaMismatch,
    check_in,
    load_merged_model,
    load_weights,
)
from swarmp2p.common.identity import Key
from swarmp2p.common.ticket_format import TicketFields
from swarmp2p.core.errors import InvalidUpdate
from swarmp2p.device import client as client_module
from swarmp2p.device.connection import Connection, Server
from swarmp2p.device.home import DeviceHome
from swarmp2p.device.protocol import DeviceRefusal, Message
from swarmp2p.device.tls import create_client_context
from swarmp2p.peer.devices import downloads
from swarmp2p.peer.devices.passes import DevicePass, DeviceTicket, DeviceTickets, sign_pass
from swarmp2p.peer.files import release_files
from tests.device.support import TRUTH, ObservedGateway, Regression, Shift, cut_off, expected_step, found_gateway

pytestmark = pytest.mark.integration

DIFFERENCE = struct.pack("<f4b", 1e-9, 127, 1, 0, -1)


class Fleet:
    """Devices that check in one at a time."""

    def __init__(self, folder, founder, gateway):
        self.folder, self.founder, self.gateway = folder, founder, gateway

    def check_in(self, name, learner):
        return check_in(self.founder.device_ticket(name), home=self.folder / name, learner=learner)

    def train_round(self, learners):
        for name, learner in learners.items():
            assert self.check_in(name, learner).has_uploaded
        return self.gateway.next_model()


def open_fleet(folder, stack, size=TRUTH.size, **options):
    gateway = ObservedGateway(size)
    founder = stack.enter_context(found_gateway(folder / "gateway", gateway, **options))
    return Fleet(folder, founder, gateway)


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def fleet(tmp_path, stack):
    fleet = open_fleet(tmp_path, stack)
    fleet.gateway.next_model()
    return fleet


@pytest.fixture(scope="module")
def idle_fleet(tmp_path_factory):
    """A fleet whose tests upload nothing."""
    with ExitStack() as stack:
        fleet = open_fleet(tmp_path_factory.mktemp("fleet"), stack)
        fleet.gateway.next_model()
        yield fleet


def connect(fleet, name):
    """Return a connection with the key of a device that has checked in, and that device's pass."""
    with closing(DeviceHome(fleet.folder / name, None)) as home:
        server = Server(home.ticket.inviter, home.ticket.endpoints)
        return closing(Connection(server, create_client_context(home.secret, home.path))), home.load("pass").head


def test_devices_that_are_online_one_at_a_time_learn_what_none_can_alone(tmp_path, stack):
    fleet = open_fleet(tmp_path, stack, sync_interval=50)
    fleet.gateway.next_model()
    devices = {f"kiosk-{column}": Regression(column) for column in range(3)}
    for _ in range(8):
        model = fleet.train_round(devices)
    assert model[:3] == pytest.approx(TRUTH[:3], rel=0.1)
    fleet.check_in("kiosk-0", devices["kiosk-0"])
    np.testing.assert_array_equal(devices["kiosk-0"].weights["w"], model)


def test_running_statistics_get_the_plain_mean_of_a_round(tmp_path, stack):
    class Normalized(Shift):
        def train(self, interval):
            super().train(interval)
            self.weights["norm.running_var"] += self.change

    statistics = {"norm.running_var": np.ones(2, np.float32)}
    gateway = ObservedGateway(**statistics)
    fleet = Fleet(tmp_path, stack.enter_context(found_gateway(tmp_path / "gateway", gateway)), gateway)
    gateway.next_model()
    learner = Normalized(1)
    learner.weights |= statistics
    fleet.train_round(dict.fromkeys("abc", learner))
    fleet.train_round(dict.fromkeys("def", learner))
    model = fleet.check_in("a", learner).load_weights()
    assert model["w"] == pytest.approx(1 + expected_step(memory=1, news=0, fresh=1))
    assert model["norm.running_var"] == pytest.approx(1 + 1 + 1)


def test_a_revocation_and_a_rollback_reach_the_memory(fleet):
    first = fleet.train_round({"a": Shift(1), "b": Shift(1), "c": Shift(2.5)})
    assert first == pytest.approx(1.5)
    next(fleet.founder.models("latest"))
    fleet.founder.release("v1", "latest")
    assert fleet.founder.revoke("c").state == "done"
    with pytest.raises(InvitationRefused, match="has revoked c"):
        check_in(home=fleet.folder / "c", learner=Shift(1))
    # If a and b came first, the whole fleet would have returned, and the round could start without d.
    second = fleet.train_round({"d": Shift(2), "a": Shift(1), "b": Shift(1)})
    assert second == pytest.approx(first + expected_step(memory=1, news=1 / 3, fresh=4 / 3))
    fleet.check_in("e", Shift(2))
    fleet.founder.roll_back("v1")
    assert fleet.gateway.next_model() == pytest.approx(first)
    assert fleet.train_round({name: Shift(-1) for name in "abd"}) == pytest.approx(first - 1)


def test_transfers_resume_and_an_acknowledged_upload_survives_a_restart(tmp_path, monkeypatch):
    size = 3000
    monkeypatch.setattr(downloads, "DOWNLOAD_PIECE_BYTES", 4000)
    monkeypatch.setattr(client_module, "UPLOAD_PIECE_BYTES", 1000)
    ask, requests = Connection.ask, []

    def ask_over_a_bad_link(connection, route, head, payload=b""):
        requests.append((route, head.get("at")))
        if requests[-1] in (("start", 8000), ("upload", 2000)) and requests.count(requests[-1]) == 1:
            raise ConnectionError("the link is down")
        return ask(connection, route, head, payload)

    with ExitStack() as stack, monkeypatch.context() as patched:
        fleet = open_fleet(tmp_path, stack, size)
        fleet.gateway.next_model()
        patched.setattr(Connection, "ask", ask_over_a_bad_link)
        for _ in range(2):
            with pytest.raises(PeerUnreachable, match="the link is down"):
                fleet.check_in("a", Shift(3, size))
        fleet.check_in("a", Shift(0, size, rows=0))
        assert [at for route, at in requests if route == "start"][:5] == [0, 4000, 8000, 8000, 12000]
        assert [at for route, at in requests if route == "upload"] == [0, 1000, 2000, 0, 2000, 3000]
        port = TicketFields.read(fleet.founder.device_ticket("a")).endpoints[0][1]
    with ExitStack() as stack:
        fleet = open_fleet(tmp_path, stack, size, listen=f"127.0.0.1:{port}")
        fleet.gateway.next_model()
        assert fleet.train_round({"b": Shift(1.5, size), "c": Shift(1.5, size)}) == pytest.approx(2)


def test_a_device_moves_to_another_gateway_and_counts_once(tmp_path, stack):
    fleet = open_fleet(tmp_path, stack, members=2, grace=600)  # The gateway without news must not be waited out.
    second = ObservedGateway()
    ticket = fleet.founder.ticket("second")
    stack.enter_context(BlockingSwarmPeer.join(ticket, home=tmp_path / "second", learner=second, listen="127.0.0.1:0"))
    for gateway in (fleet.gateway, second):
        gateway.next_model()
    fleet.check_in("a", Shift(1))
    with closing(DeviceHome(tmp_path / "a", None)) as home:
        own = home.load("gateway").payload

    with pytest.MonkeyPatch.context() as patched:
        cut_off(patched, own)
        for change in (2, 3, 4):
            assert fleet.check_in("a", Shift(change)).has_uploaded
        fleet.gateway.next_model(), second.next_model()
        assert fleet.check_in("a", Shift(5)).has_uploaded
        fleet.gateway.next_model(), second.next_model()
    assert sorted(gateway._memory.count_rows() for gateway in (fleet.gateway, second)) == [0, 20]


def test_either_of_two_gateways_can_merge_alone(tmp_path, stack):
    fleet = open_fleet(tmp_path, stack, members=2, grace=1)
    second = ObservedGateway()
    ticket = fleet.founder.ticket("second")
    with BlockingSwarmPeer.join(ticket, home=tmp_path / "second", learner=second, listen="127.0.0.1:0"):
        for gateway in (fleet.gateway, second):
            gateway.next_model()
        for change in (1, 2, 3):  # The first round needs all members.
            fleet.check_in("first", Shift(change))
        before = fleet.gateway.next_model()
    assert (fleet.train_round({name: Shift(2) for name in "abc"}) > before + 1).all()
    fleet.train_round({name: Shift(3) for name in "abc"})
    wait_until(lambda: "second: in 1 of 3 merges" in run_in_process(tmp_path, "status", "--home", "gateway"))
    status = run_in_process(tmp_path, "status", "--home", "gateway")
    assert (status.count("a gateway of light devices"), "mostly missing" in status) == (2, False)


def test_a_device_keeps_its_model_until_its_learner_fits_the_next_experiment(tmp_path):
    with ExitStack() as stack:
        fleet = open_fleet(tmp_path, stack)
        fleet.check_in("a", Shift(0, rows=0))
        port = TicketFields.read(fleet.founder.device_ticket("a")).endpoints[0][1]
    with ExitStack() as stack:
        fleet = open_fleet(tmp_path, stack, 5, listen=f"127.0.0.1:{port}", experiment="wider")
        fleet.gateway.next_model()
        with pytest.raises(SchemaMismatch):
            fleet.check_in("a", Shift(1))
        assert load_weights(tmp_path / "a")["w"].size == TRUTH.size
        assert fleet.check_in("a", Shift(1, 5)).has_uploaded
        assert load_weights(tmp_path / "a")["w"].size == 5


def test_a_device_ends_with_the_default_model_and_not_the_last_one(tmp_path, stack):
    gateway = ObservedGateway()
    gateway.evaluate = lambda: {"loss": abs(float(gateway.get_weights()["w"][0]) - 1)}
    fleet = Fleet(tmp_path, stack.enter_context(found_gateway(tmp_path / "gateway", gateway, rounds=2)), gateway)
    gateway.next_model()
    best = fleet.train_round({name: Shift(1) for name in "abc"})
    assert (fleet.train_round({name: Shift(5) for name in "abc"}) > best).all()
    learner = Shift(0, rows=0)
    wait_until(lambda: fleet.check_in("a", learner).has_ended)
    for weights in (learner.weights, load_weights(tmp_path / "a")):
        np.testing.assert_array_equal(weights["w"], best)


def test_a_reader_gets_merged_models_and_releases_in_a_swarm_without_gateways(tmp_path, stack):
    options = {"home": tmp_path / "founder", "learner": Shift(1), "members": 1, "rounds": None, "listen": "127.0.0.1:0"}
    founder = stack.enter_context(BlockingSwarmPeer.create(**options, every=3600))
    next(founder.models("latest"))
    ticket = FounderHome(options["home"]).reader_ticket("service")
    founder.release("v1", "latest")
    release = next(founder.models("release"))
    for which in ("latest", "v1", "release"):
        result, expected = (
            check_in(ticket, home=tmp_path / "reader", which=which),
            load_merged_model(options["home"], which),
        )
        assert (result.cid, result.training_round, result.release) == (str(release.cid), 1, expected.release)
        np.testing.assert_equal(result.load_weights(), expected.weights)
    with pytest.raises(ConfigError, match=r"no such model or release.*v1"):
        check_in(home=tmp_path / "reader", which="v2")
    with pytest.raises(PeerUnreachable, match="not a gateway"):
        check_in(founder.device_ticket("kiosk"), home=tmp_path / "kiosk", learner=Shift(1))


def test_few_rows_and_diverged_weights_are_not_uploaded(idle_fleet):
    few = Shift(1, rows=9)
    few.weights["w"] += 7
    assert not idle_fleet.check_in("few", few).has_uploaded
    assert not few.weights["w"].any()
    with pytest.raises(InvalidUpdate, match="not finite"):
        idle_fleet.check_in("diverged", Shift(np.nan))
    assert idle_fleet.gateway._memory.count_rows() == 0


def test_mistakes_name_their_cause(idle_fleet, tmp_path):
    founder = idle_fleet.founder
    ticket = founder.device_ticket("careless")
    with pytest.raises(SchemaMismatch, match=r"'w', it has the shape \(5,\), and the model the shape \(4,\)"):
        check_in(ticket, home=tmp_path / "a", learner=Shift(1, size=5))
    with pytest.raises(ConfigError, match="needs a `weight`"):
        check_in(home=tmp_path / "a", learner=object())
    with pytest.raises(InvitationRefused, match="used by another device"):
        check_in(ticket, home=tmp_path / "b")
    assert check_in(founder.device_ticket("replacement"), home=tmp_path / "b", learner=Shift(0, rows=0)).path.exists()
    with pytest.raises(ConfigError, match="belongs to another ticket"):
        check_in(founder.device_ticket("other"), home=tmp_path / "a")
    with pytest.raises(ConfigError, match="Pass the device's ticket"):
        check_in(home=tmp_path / "c")
    with pytest.raises(ConfigError, match=r"Pass it to join\(\)"):
        check_in(founder.ticket("member"), home=tmp_path / "c")
    with (
        pytest.raises(ConfigError, match=r"check_in\(\)"),
        BlockingSwarmPeer.join(ticket, home=tmp_path / "d", learner=Shift(1)),
    ):
        pass
    with closing(DeviceHome(tmp_path / "a", None)), pytest.raises(HomeLocked):
        check_in(home=tmp_path / "a")
    with pytest.raises(ConfigError, match="A member has the name"):
        founder.device_ticket("member")
    with pytest.raises(ConfigError, match="other arguments"):
        founder.reader_ticket("careless")


def test_a_device_sends_nothing_to_a_server_with_another_key(idle_fleet, tmp_path):
    ticket = replace(TicketFields.read(idle_fleet.founder.device_ticket("wary")), inviter=Key.generate().public)
    with pytest.raises(PeerUnreachable, match="has another key"):
        check_in(str(ticket), home=tmp_path)


class Requests:
    """Raw requests of devices that have a pass. They start from a valid upload, which a test then spoils."""

    def __init__(self, fleet):
        self.fleet, self.passes = fleet, {}
        check_in(fleet.founder.device_ticket("honest"), home=fleet.folder / "honest", learner=Shift(0, rows=0))
        check_in(fleet.founder.device_ticket("revoked"), home=fleet.folder / "revoked", learner=Shift(0, rows=0))
        fleet.founder.revoke("revoked")
        with pytest.raises(InvitationRefused, match="reader's ticket"):
            check_in(fleet.founder.reader_ticket("reader"), home=fleet.folder / "reader", learner=Shift(1))
        for name in ("honest", "revoked", "reader"):
            connection, self.passes[name] = connect(fleet, name)
            connection.thing.close()

    def send(self, route, body, name="honest"):
        """Return the status and the body of the answer."""
        with connect(self.fleet, name)[0] as connection:
            connection._http.putrequest("POST", "/device/" + route)
            connection._http.putheader("Content-Length", len(body))
            connection._http.endheaders(body)
            with connection._http.getresponse() as response:
                return response.status, response.read()

    def ask(self, route, changes, payload=DIFFERENCE, name="honest"):
        head = {"version": 1, "pass": self.passes[name], "id": sha256(payload).hexdigest(), "at": 0, "which": ""}
        head |= {"start": self.fleet.gateway._start.id, "rows": 10, "sequence": 0}
        return self.send(route, Message(head | changes, payload).encode(), name)

    def expect_refusal(self, answer, status, problem):
        assert answer[0] == status, answer
        assert problem in Message.decode(answer[1]).head["problem"]
        assert str(self.fleet.folder) not in answer[1].decode()
        assert self.fleet.gateway._memory.count_rows() == 0
        assert self.ask("start", {})[0] == 200


@pytest.fixture(scope="module")
def requests(idle_fleet):
    return Requests(idle_fleet)


@pytest.mark.parametrize("route", ["upload", "start", "model"])
def test_foreign_expired_and_revoked_passes_are_refused(requests, route):
    signed = requests.passes["honest"]
    own = DevicePass(**signed["fact"])
    for pass_, status, problem in [
        (sign_pass(own, Key.generate()), 403, "another swarm"),
        (requests.passes["reader"], 403, "another key"),
        (signed | {"fact": signed["fact"] | {"max_weight": 10**6}}, 403, "another swarm"),
        (signed | {"signature": "00" * 65}, 403, "another swarm"),
        (signed | {"signature": "ff" * 65}, 403, "another swarm"),
        (sign_pass(replace(own, expires=1), requests.fleet.gateway._swarm.key), 401, "expired"),
    ]:
        requests.expect_refusal(requests.ask(route, {"pass": pass_}), status, problem)
    requests.expect_refusal(requests.ask(route, {}, name="revoked"), 403, "has revoked")


@pytest.mark.parametrize("route", ["upload", "start"])
def test_a_reader_cannot_train(requests, route):
    requests.expect_refusal(requests.ask(route, {}, name="reader"), 403, "reader's ticket")


def test_oversized_and_malformed_differences_are_refused(requests):
    assert requests.ask("upload", {}, bytes(512 * 1024))[0] == 413
    for changes, payload, problem in [
        ({}, b"", "is empty"),
        ({}, DIFFERENCE + b"x", "ends beyond"),
        ({"at": 2**62}, b"x", "ends beyond"),
        ({"id": "0" * 64}, DIFFERENCE, "stated hash"),
        *(({}, struct.pack("<f4b", scale, 127, 1, 0, -1), "not finite") for scale in (math.nan, -math.inf, 1e38)),
        ({"rows": 9}, DIFFERENCE, "at least 10 rows"),
        ({"id": "0" * 63, "start": "0" * 65}, DIFFERENCE, "two hashes"),
        ({"id": "\ud800" * 64}, DIFFERENCE, "two hashes"),
    ]:
        requests.expect_refusal(requests.ask("upload", changes, payload), 400, problem)
    requests.expect_refusal(requests.ask("upload", {"start": "1" * 64}), 409, "does not continue")


def test_malformed_requests_are_refused(requests):
    signed = requests.passes["honest"]
    for route, changes, problem in [
        ("upload", {"version": 2}, "version 2"),
        ("upload", {"version": True}, "field version"),
        ("upload", {"rows": "10"}, "field rows"),
        ("upload", {"rows": 10.5}, "field rows"),
        ("upload", {"sequence": 2**63}, "field sequence"),
        ("upload", {"at": -1}, "field at"),
        ("upload", {"pass": [signed]}, "field pass"),
        ("upload", {"pass": {"signature": signed["signature"]}}, "field fact"),
        ("upload", {"pass": signed | {"signature": "zz"}}, "signature"),
        ("upload", {"pass": signed | {"fact": {"name": math.nan}}}, "malformed"),
        ("start", {"id": None}, "field id"),
        ("model", {"which": None}, "field which"),
        ("model", {"which": "../key"}, "no such model or release"),
        ("model", {"which": "\0\ud800" * 4000}, "no such model or release"),
        ("pass", {}, "field secret"),
        ("pass", {"secret": "xyz"}, "malformed"),
    ]:
        requests.expect_refusal(requests.ask(route, changes), 400, problem)
    for body in (
        b"",
        b"[]\n",
        b"\xff\xfe\xfd\n",
        b"[" * 60_000,
        b'{"version": %s}' % (b"1" * 5000),
        b" " * 70_000 + b"{}",
    ):
        requests.expect_refusal(requests.send("upload", body), 400, "malformed")
    requests.expect_refusal(requests.ask("pass", {"secret": "00" * 16}), 403, "does not know this ticket")
    requests.expect_refusal(requests.ask("other", {}), 404, "not a gateway")


def test_a_members_damaged_file_sends_a_reader_elsewhere(requests, monkeypatch):
    monkeypatch.setattr(release_files, "read_replaceable_state", lambda path: {})  # The peer would repair it.
    index = requests.fleet.folder / "gateway" / release_files.RELEASES_FOLDER / release_files._INDEX_FILE
    index.parent.mkdir(exist_ok=True)
    index.write_text("{")
    try:
        requests.expect_refusal(requests.ask("model", {"which": "v1"}, name="reader"), 503, "local error")
    finally:
        index.unlink(missing_ok=True)


def test_an_expired_pass_is_renewed(idle_fleet):
    fleet = idle_fleet
    fleet.check_in("returning", Shift(0, rows=0))
    with closing(DeviceHome(fleet.folder / "returning", None)) as home:
        expired = replace(DevicePass(**home.load("pass").head["fact"]), expires=1)
        home.save("pass", Message(sign_pass(expired, fleet.gateway._swarm.key)))
    assert fleet.check_in("returning", Shift(0, rows=0)).path.exists()


def test_a_ticket_limits_its_first_use_and_may_limit_its_pass(tmp_path):
    day = 86_400
    with closing(DeviceTickets(tmp_path)) as tickets:
        late, limited, open_ended = (
            tickets.put(DeviceTicket.generate(name, 10, days, 5)) for name, days in {"a": 1, "b": 2, "c": None}.items()
        )
        with pytest.raises(DeviceRefusal, match="expired unused"):
            tickets.trade(late.secret, b"a", 6 * day)
        assert [tickets.trade(limited.secret, b"b", now * day).expires / day for now in (5, 100)] == [7, 7]
        assert [tickets.trade(open_ended.secret, b"c", now * day).expires / day for now in (5, 100)] == [370, 465]
