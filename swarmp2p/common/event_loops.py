"""The check with which a public coroutine that needs trio explains itself under asyncio."""

import trio

from swarmp2p.core.errors import ConfigError


def require_trio(name: str, alternative: str = "") -> None:
    """Raise `ConfigError` unless the caller, `name`, runs in a trio task. `alternative` is a call that needs no trio."""
    if not trio.lowlevel.in_trio_task():
        hint = (
            "Call it in an async function `main`, and start that with `trio.run(main)`, or from asyncio with "
            "`await asyncio.to_thread(trio.run, main)`."
        )
        if alternative:
            hint += f" Alternatively, use `{alternative}`, which also works under asyncio."
        raise ConfigError(f"`{name}` requires the trio event loop.", hint)
