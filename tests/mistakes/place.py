"""A prepared project folder, and the checks that apply to every error message."""

import io
import json
import re
import shlex
import sys
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

import numpy as np
import pytest
from eth_utils.address import to_checksum_address
from safetensors.numpy import save_file

from swarmp2p.cli import main
from swarmp2p.common.home import KEY_FILE
from swarmp2p.common.identity import Key, save_key
from swarmp2p.common.ports import free_ports
from swarmp2p.dataplane.network.peer_ids import peer_id_of
from tests.mistakes import learners

NAMES = ("alice", "bob", "carol")
"""Alice founded both swarms and is the only member of solo.toml.

In swarm.toml, bob is a member and carol is invited.
"""
DRAFT = """
name = "{name}"
purpose = "trying out"
chain.rpc = ["{url}"]
model.file = "genesis.safetensors"
members = {{ founders = ["{alice}"], initial = {initial} }}
rounds = {{ sync_interval = 1, max_rounds = 5 }}
timing = {{ interval = 1 }}
"""
MONEY = 'rewards = {{ token = "{token}", per_round = 1000, min_stake = 50 }}\n'
SETUP_COMMANDS = (
    "found swarm-draft.toml --home alice --out swarm.toml",
    "found solo-draft.toml --home alice --out solo.toml",
    "transfer swarm.toml {bob} 100 --home alice",
    "invite swarm.toml {bob} --max-weight 100 --home alice --out bob.json",
    "invite swarm.toml {carol} --max-weight 100 --home alice --out carol.json",
    "invite solo.toml {alice} --max-weight 100 --home alice --out alice.json",
    "join swarm.toml --invitation bob.json --home bob",
    "join solo.toml --invitation alice.json --home alice --address {at}",
)
SENTENCE_ENDS = re.compile(r"[.?!)](?= +[A-Z(`'\"]|$)")
BOOKKEEPING_FILES = re.compile(
    r"\.sqlite(-wal|-shm)?$|/(running\.)?lock$|/(status|manifest|addresses|line)\.json$|/content(/[a-z]+)?$|/record(/\w+\.jsonl)?$|__pycache__"
    r"|/models(/swarm\.json|/default-\w+|/merge-\w+-0-0-\w+)?$"
)
"""Files that opening a home may change, even if the command then fails."""


@dataclass
class Place:
    """A project folder, and the values of the placeholders in commands and expected messages."""

    folder: Path
    words: dict[str, str]
    patch: pytest.MonkeyPatch = field(init=False)
    """The current test's monkeypatch."""

    @classmethod
    def prepare(cls, folder: Path, url: str, servers: str) -> "Place":
        """Create the swarms through the CLI."""
        keys = {name: Key.from_seed(f"mistaken {name}") for name in NAMES}
        for name, key in keys.items():
            save_key(key, folder / name / KEY_FILE)
        words = {name: f"0x{key.address.hex()}" for name, key in keys.items()}
        words |= {"url": url, "tls": url.replace("http", "https"), "servers": servers, "empty": "''"}
        words["folder"] = str(folder)
        words |= {
            "nobody": "0x" + "77" * 20,
            "mistyped": to_checksum_address("0x" + "ab" * 20).swapcase().replace("X", "x"),
        }
        words["port"] = str(free_ports(1)[0])
        words["listen"] = f"--listen /ip4/127.0.0.1/tcp/{words['port']}"
        words["at"] = f"/ip4/127.0.0.1/tcp/{words['port']}/p2p/{peer_id_of(keys['alice'].public)}"
        place = cls(folder, words)
        with pytest.MonkeyPatch.context() as place.patch:
            place.patch.chdir(folder)
            place._write_files()
            for line in SETUP_COMMANDS:
                code, _, said = place.call(line)
                assert code == 0, said
        return place

    def _write_files(self) -> None:
        save_file({"mean": np.zeros(3, np.float32)}, self.folder / "genesis.safetensors")
        self.words["token"] = self.call("token Money MNY 100000 --rpc {url} --home alice")[1].splitlines()[0]
        for name, initial, money in (("swarm", 2, MONEY), ("solo", 1, "")):
            draft = (DRAFT + money).format(name=name, initial=initial, **self.words)
            (self.folder / f"{name}-draft.toml").write_text(draft)
        (self.folder / "mistaken.py").write_bytes(Path(str(learners.__file__)).read_bytes())
        (self.folder / "broken.py").write_text("import nosuchpackage\n")
        (self.folder / "terms.pdf").write_bytes(b"%PDF-1.7\n%\xe2\xe3\xcf\xd3\n")
        (self.folder / "model.pt").write_bytes(b"PK\x03\x04" + bytes(60))
        (self.folder / "old.pt").write_bytes(b"\x80\x02}q\x00X\x04" + bytes(60))

    def call(self, line: str) -> tuple[int, str, str]:
        """Run a command and return its exit code, stdout and stderr.

        Leading NAME=VALUE words set environment variables. Placeholders in braces are filled from `words`.
        """
        words = shlex.split(line.format(**self.words))
        while "=" in words[0]:
            self.patch.setenv(*words.pop(0).split("=", 1))
        self.patch.setattr(sys, "argv", ["swarmp2p", *words])
        self.patch.setattr(sys, "path", [*sys.path])
        out, err = io.StringIO(), io.StringIO()
        with redirect_stdout(out), redirect_stderr(err), pytest.raises(SystemExit) as ended:
            main()
        assert isinstance(ended.value.code, int)
        return ended.value.code, out.getvalue(), err.getvalue()

    def refuses(self, line: str, *said: str) -> str:
        """Assert that a command fails without side effects and that its error contains `said`. Return stderr."""
        before = self.state()
        code, _, shown = self.call(line)
        assert code not in (0, 130), shown
        check(shown.rstrip().splitlines()[-1].removeprefix("Error: "), *(each.format(**self.words) for each in said))
        assert self.state() == before, "something was spent or written"
        return shown

    def state(self) -> dict[str, Any]:
        """Return a snapshot of all balances, nonces and files."""
        asked = [(name, what) for name in NAMES for what in ("eth_getBalance", "eth_getTransactionCount")]
        body = [
            {"jsonrpc": "2.0", "id": number, "method": what, "params": [self.words[name], "latest"]}
            for number, (name, what) in enumerate(asked)
        ]
        request = Request(self.words["url"], json.dumps(body).encode(), {"content-type": "application/json"})
        with urlopen(request) as answer:
            state: dict[str, Any] = {"accounts": sorted((each["id"], each["result"]) for each in json.load(answer))}
        for path in sorted(self.folder.rglob("*")):
            if not BOOKKEEPING_FILES.search(str(path)):
                state[str(path)] = path.read_bytes() if path.is_file() else None
        return state


def check(answer: str, *said: str) -> None:
    """Assert that the message contains each phrase and has at most two sentences."""
    for words in said:
        assert words in answer, answer
    assert len(SENTENCE_ENDS.findall(answer)) <= 2, answer
