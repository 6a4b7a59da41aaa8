from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from swarmp2p.cli.local import new_command
from swarmp2p.common.home import Home, key_of
from swarmp2p.project.founding import accept
from tests.project.inviter import Inviter


@pytest.fixture
def inviter(tmp_path: Path, chain_url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Inviter]:
    new_command.main([str(tmp_path / "heart"), "--for", "numpy"], standalone_mode=False)
    with ExitStack() as stack:
        one = Inviter(tmp_path / "heart", stack.enter_context(Home.open(tmp_path / "heart/me")), chain_url)

        async def ask(_: object, target: bytes, **asked: Any) -> bytes:
            return await one.answer(key_of(tmp_path / "sued/me").address, target, asked)

        monkeypatch.setattr(accept.TicketClient, "ask", ask)
        monkeypatch.setattr(accept, "require_runnable_script", lambda *_: None)  # interop/ runs programs
        monkeypatch.setattr(accept, "INITIAL_POLL_INTERVAL", 0.0)
        yield one
