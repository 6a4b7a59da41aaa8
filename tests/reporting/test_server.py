"""The dashboard's HTTP server: access control, security headers and the handling of untrusted text."""

import json
import socket
import threading
from collections.abc import Iterator
from html.parser import HTMLParser
from importlib.resources import files
from itertools import chain, pairwise

import httpx
import pytest

from swarmp2p.core.errors import ConfigError, PortInUse
from swarmp2p.reporting.server import serve_dashboard
from swarmp2p.reporting.state import DashboardState
from tests.reporting.told_swarm import ToldSwarm

SWARM = ToldSwarm(4, 6)
PAGE = files("swarmp2p.reporting") / "page"


@pytest.fixture(scope="module")
def board() -> DashboardState:
    made = SWARM.board()
    made.names = {SWARM.address(1): "<script>alert(1)</script>"}
    return made


@pytest.fixture(scope="module")
def page(board: DashboardState) -> Iterator[httpx.Client]:
    with serve_dashboard(board) as url, httpx.Client(base_url=url, trust_env=False, timeout=600) as client:
        yield client


@pytest.mark.parametrize(
    "path", ["/", "/main.js", "/style.css", "/icon.svg", "/summary.json", "/curves.json", "/metrics"]
)
def test_every_response_has_strict_security_headers(page: httpx.Client, path: str) -> None:
    answer = page.get(path)
    assert answer.status_code == 200
    policy = answer.headers["content-security-policy"]
    assert policy.startswith("default-src 'none'; ")
    assert "unsafe" not in policy
    assert answer.headers["x-content-type-options"] == "nosniff"
    assert "access-control-allow-origin" not in answer.headers
    head = page.head(path)
    assert (head.status_code, head.content) == (200, b"")


def test_only_get_and_head_are_allowed(page: httpx.Client) -> None:
    for method in ("POST", "PUT", "DELETE", "OPTIONS", "TRACE", "NONSENSE"):
        answer = page.request(method, "/summary.json")
        assert (answer.status_code, answer.headers["allow"]) == (405, "GET, HEAD"), method


def test_foreign_host_headers_are_rejected_to_prevent_dns_rebinding(page: httpx.Client) -> None:
    for host in ("evil.example", "evil.example:8600", "127.0.0.1.evil.example", "localhost.evil.example", ""):
        assert page.get("/summary.json", headers={"Host": host}).status_code == 403, host
    for host in ("localhost", "localhost:8600", "127.0.0.1:1", "[::1]:8600"):
        assert page.get("/summary.json", headers={"Host": host}).status_code == 200, host


def test_allowed_hosts_adds_a_host_name() -> None:
    with serve_dashboard(SWARM.board(), allowed_hosts=["Dashboard"]) as url, httpx.Client(trust_env=False) as client:
        for host, status in {"dashboard:8600": 200, "localhost": 200, "evil.example": 403}.items():
            assert client.get(f"{url}metrics", headers={"Host": host}).status_code == status, host


def test_unknown_paths_and_malformed_queries_are_client_errors(page: httpx.Client) -> None:
    for path in ("/nothing", "/../server.py", "/page/index.html", "//etc/passwd", "/%2e%2e/server.py"):
        assert page.get(path).status_code == 404, path
    for query in ("before=x", "count=1e3"):
        assert page.get(f"/models.json?{query}").status_code == 400
    assert len(page.get("/happenings.json?count=-5").json()["rows"]) == 1
    assert page.get("/models.json?before=-7").json()["rows"] == []


def test_member_name_with_markup_is_served_as_json(page: httpx.Client) -> None:
    answer = page.get("/summary.json")
    assert answer.headers["content-type"] == "application/json"
    assert "<script>alert(1)</script>" in [each["name"] for each in answer.json()["members"]]


def test_page_has_no_external_resources_or_inline_code() -> None:
    class Reader(HTMLParser):
        def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
            for name, value in attrs:
                assert name != "style", tag
                assert not name.startswith("on"), tag
                if name in ("src", "href"):
                    assert value is not None
                    asked.append(value)

    asked: list[str] = []
    Reader().feed((PAGE / "index.html").read_text())
    assert "main.js" in asked
    assert all(each.startswith("#") or each == "metrics" or (PAGE / each).is_file() for each in asked)
    for each in PAGE.iterdir():
        text = each.read_text().replace("http://www.w3.org/2000/svg", "")
        assert "//" not in text.replace("// ", ""), each.name
        for way in ("innerHTML", "outerHTML", "insertAdjacentHTML", "document.write", "eval("):
            assert way not in text, each.name


def test_state_changes_are_pushed_as_server_sent_events(board: DashboardState, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarmp2p.reporting.server.HEARTBEAT_INTERVAL", 0)
    with serve_dashboard(board) as url, httpx.stream("GET", f"{url}events", trust_env=False, timeout=600) as answer:
        assert answer.headers["x-accel-buffering"] == "no"  # Otherwise nginx buffers the stream indefinitely.
        lines = (line for line in answer.iter_lines() if line)
        assert next(lines) == f"data: {board.version}"
        assert [next(lines), next(lines)] == ["event: heartbeat", f"data: {board.version}"]
        with board.writing():
            pass
        earlier = next(
            line for line, following in pairwise(chain([""], lines)) if following == f"data: {board.version}"
        )
        assert earlier != "event: heartbeat"


def test_closing_the_server_ends_open_event_streams() -> None:
    board, ended = SWARM.board(), threading.Event()
    with serve_dashboard(board) as url:
        client = httpx.Client(trust_env=False, timeout=600)
        answer = client.send(client.build_request("GET", f"{url}events"), stream=True)

        def read() -> None:
            for _ in answer.iter_bytes():
                pass
            ended.set()

        reader = threading.Thread(target=read)
        reader.start()
    assert ended.wait()
    reader.join()
    client.close()


def test_port_in_use_and_unresolvable_host_are_reported() -> None:
    board = SWARM.board()
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        with pytest.raises(PortInUse, match=str(port)), serve_dashboard(board, port=port):
            pass
        with serve_dashboard(board, port=port, fall_back_to_free_port=True) as url:
            assert httpx.get(f"{url}summary.json", trust_env=False).status_code == 200
    with (
        pytest.raises(ConfigError, match="the host name could not be resolved"),
        serve_dashboard(board, host="nowhere.invalid"),
    ):
        pass


def test_rendering_error_returns_500_and_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    board = SWARM.board()
    board.past.parents[99] = 98  # This round does not exist.
    with serve_dashboard(board) as url, httpx.Client(base_url=url, trust_env=False) as client:
        assert client.get("models.json").status_code == 500
        assert client.get("main.js").status_code == 200
    assert "Could not render the dashboard route /models.json" in caplog.text


def test_routes_respond_before_the_chain_has_been_read() -> None:
    with serve_dashboard(DashboardState(SWARM.manifest)) as url, httpx.Client(base_url=url, trust_env=False) as client:
        assert client.get("summary.json").json()["round"] is None
        for path in ("curves.json", "models.json", "happenings.json"):
            assert json.dumps(client.get(path).json())
        assert "swarmp2p_chain_answers 0.0\n" in client.get("metrics").text
