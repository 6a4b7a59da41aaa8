"""The node of a study's run cannot connect to an address that a dishonest member announces."""

import socket
import subprocess
import sys

import pytest

pytestmark = pytest.mark.integration

CLIENT = """
import socket, sys
from swarmp2p.common.loopback_only import refuse_remote_connections
refuse_remote_connections()
socket.create_connection((sys.argv[1], int(sys.argv[2]))).close()
"""


@pytest.mark.parametrize(("host", "is_refused"), [("127.0.0.1", False), ("127.0.0.2", True)])
def test_only_the_address_of_the_service_can_be_reached(host, is_refused):
    with socket.create_server(("127.0.0.1", 0)) as server:
        command = [sys.executable, "-c", CLIENT, host, str(server.getsockname()[1])]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert bool(result.returncode) == is_refused == ("only through its site's service" in result.stderr)
