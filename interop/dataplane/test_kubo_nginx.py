"""A real Kubo behind nginx with default limits and basic authentication."""

import math
import subprocess
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from interop.support.cli_runner import LIMIT
from interop.support.kubo_node import KuboNode, kubo_node, needs_kubo
from interop.support.programs import find_nginx
from swarmp2p.common.ports import free_ports
from swarmp2p.core.errors import StoreUnreachable
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.dataplane.content import kubo
from swarmp2p.dataplane.content.kubo import KuboStore
from swarmp2p.dataplane.content.unixfs import cid_text
from tests.dataplane.content.wire import pattern

pytestmark = [
    needs_kubo,
    pytest.mark.needs("nginx"),
]

CONFIG = """
daemon off; master_process off; pid pid; error_log stderr notice; events {{ }}
http {{
  access_log off;
  client_body_temp_path a; proxy_temp_path b; fastcgi_temp_path c; uwsgi_temp_path d; scgi_temp_path e;
  server {{
    listen 127.0.0.1:{port};
    auth_basic "the node"; auth_basic_user_file {users};
    location / {{ proxy_pass http://127.0.0.1:{node}; }}
  }}
}}
"""
AUTH = ("alice", "secret")


@pytest.fixture
def node(tmp_path: Path) -> Iterator[KuboNode]:
    with kubo_node(tmp_path / "repo") as running:
        yield running


@pytest.fixture
def front(node: KuboNode, tmp_path: Path) -> Iterator[str]:
    """The multiaddr at which nginx proxies the node's API."""
    (port,) = free_ports(1)
    (tmp_path / "users").write_text("alice:{PLAIN}secret\n")
    config = tmp_path / "nginx.conf"
    config.write_text(CONFIG.format(port=port, users=tmp_path / "users", node=node.api.rpartition("/")[2]))
    command = [find_nginx(), "-p", str(tmp_path), "-e", "stderr", "-c", str(config)]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as server:
        assert server.stderr is not None
        said = []
        for line in server.stderr:  # nginx is already listening when it logs either message.
            said.append(line)
            if "start worker process" in line or "using the" in line:
                break
        else:
            raise AssertionError(f"nginx did not start: {''.join(said)}")
        drain = threading.Thread(target=server.stderr.read)
        drain.start()
        yield f"/ip4/127.0.0.1/tcp/{port}"
        server.terminate()
        drain.join()


def test_publish_through_nginx_waits_for_a_restarting_node(
    node: KuboNode, front: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(kubo, "MAX_SECONDS_PER_BLOCK_REMOVAL", math.inf)
    before = set(node("refs", "local").split())
    with closing(KuboStore(tmp_path / "content", front, auth=AUTH, patience=LIMIT)) as store:
        model = store.put(b"".join(pattern(CHUNK_SIZE, seed) for seed in range(180)))
        node.stop()
        publisher = threading.Thread(target=store.publish, args=({model.digest},))
        publisher.start()
        node.start()
        publisher.join()
        assert f"{cid_text(model.digest, model.size)} recursive swarmp2p" in node("pin", "ls", "--names")
        store.publish(())
        while store.withdraw():
            pass
    assert set(node("refs", "local").split()) <= before


def test_errors_distinguish_bad_credentials_from_a_stopped_node(node: KuboNode, front: str, tmp_path: Path) -> None:
    with pytest.raises(StoreUnreachable, match=r"401.*username and password.* proxy"):
        KuboStore(tmp_path / "content", front, auth=("alice", "wrong"))
    node.stop()
    with pytest.raises(StoreUnreachable, match=r"is not responding.*502.*ipfs daemon"):
        KuboStore(tmp_path / "content", front, auth=AUTH, patience=0.0)
