"""The console script of swarmp2p-device. It may have replaced that of the full package, whose commands it then runs."""

from importlib import import_module

import swarmp2p


def main() -> int | None:
    is_small = getattr(swarmp2p, "_IS_SMALL_INSTALLATION", False)
    code: int | None = import_module("swarmp2p.device.command" if is_small else "swarmp2p.cli").main()
    return code
