"""A server on the loopback interface that answers the requests of `huggingface_hub` for the models of a test."""

import hashlib
import json
import re
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import huggingface_hub
import pytest
from huggingface_hub import constants
from huggingface_hub.utils._http import default_client_factory

COMMIT = "c0ffee" + "0" * 34


class Handler(BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def answer(self, status, body=b"", headers=None, cut=None):
        self.send_response(status)
        for name, value in {"Content-Length": len(body), **(headers or {})}.items():
            self.send_header(name, str(value))
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body[:cut])

    def do_GET(self):
        hub, path = self.server, self.path.partition("?")[0]
        hub.requests.append((self.command, path, self.headers))
        match = re.fullmatch(r"(?:/api/models)?/([^/]+/[^/]+)/(revision|tree|resolve)/([^/]+)/?(.*)", path)
        if match is None or match[1] not in hub.models:
            return self.answer(404, headers={"X-Error-Code": "RepoNotFound"})
        name, route, revision, file = match.groups()
        files = hub.models[name]
        if revision not in ("main", COMMIT):
            return self.answer(404, headers={"X-Error-Code": "RevisionNotFound"})
        if route == "revision":
            return self.answer(200, json.dumps({"id": name, "sha": COMMIT}).encode())
        if route == "tree":
            return self.answer(200, json.dumps([tree_entry(*item) for item in files.items()]).encode())
        if hub.token and self.headers["Authorization"] != f"Bearer {hub.token}":
            return self.answer(401, headers={"X-Error-Code": "GatedRepo"})
        if file not in files:
            return self.answer(404, headers={"X-Error-Code": "EntryNotFound"})
        headers = {"X-Repo-Commit": COMMIT, "ETag": hashlib.sha1(files[file]).hexdigest()}
        return self.answer(200, files[file], headers, 0 if file in hub.broken else None)

    do_HEAD = do_GET  # noqa: N815


def tree_entry(path, data):
    entry = {"type": "file", "path": path, "size": len(data), "oid": hashlib.sha1(data).hexdigest()}
    large = {"oid": hashlib.sha256(data).hexdigest(), "size": len(data), "pointerSize": 130}
    return entry | ({"lfs": large} if path.endswith((".safetensors", ".bin")) else {})


class MockHub(ThreadingHTTPServer):
    """Serves `models`. With a `token`, their files are gated. Downloads of the `broken` files end early."""

    def __init__(self, models):
        super().__init__(("127.0.0.1", 0), Handler)
        self.models, self.token, self.broken, self.requests = models, None, set(), []
        self.url = f"http://127.0.0.1:{self.server_port}"

    def make_client(self):
        """Return an HTTP client that fails the test instead of sending a request to any other server."""

        def check(request):
            if not str(request.url).startswith(f"{self.url}/"):
                pytest.fail(f"{request.url} is not on the mock hub")
            request.extensions["timeout"] = {}  # The machine's HF_HUB_ETAG_TIMEOUT may be too large for a socket.

        client = default_client_factory()
        client.event_hooks["request"].insert(0, check)
        return client

    def downloads(self):
        return [path.rpartition("/")[2] for method, path, _ in self.requests if method == "GET" and "/resolve/" in path]


@contextmanager
def serve_models(models, user_home, monkeypatch):
    """Yield a hub that this process uses, as a user with an empty cache and no token."""
    with MockHub(models) as hub:
        for name, value in {"HF_ENDPOINT": hub.url, "no_proxy": "127.0.0.1", "HF_HUB_DISABLE_TELEMETRY": "0"}.items():
            monkeypatch.setenv(name, value)
        for name in "HF_TOKEN", "HF_HUB_ETAG_TIMEOUT":
            monkeypatch.delenv(name, raising=False)
        settings = {"HF_HUB_CACHE": str(user_home / "hub"), "HF_TOKEN_PATH": str(user_home / "token")}
        settings |= {"ENDPOINT": hub.url, "HF_HUB_OFFLINE": False, "HF_HUB_DISABLE_TELEMETRY": False}
        settings["HUGGINGFACE_CO_URL_TEMPLATE"] = hub.url + "/{repo_id}/resolve/{revision}/{filename}"
        for name, value in settings.items():
            monkeypatch.setattr(constants, name, value)
        huggingface_hub.set_client_factory(hub.make_client)
        thread = threading.Thread(target=hub.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield hub
        finally:
            huggingface_hub.set_client_factory(default_client_factory)
            hub.shutdown()
            thread.join()
