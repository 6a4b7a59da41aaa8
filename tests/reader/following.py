"""Follows a page from its first code block to its last."""

import json
import os
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any, TypeAlias

from swarmp2p.common.ports import free_ports
from swarmp2p.control.terms.manifest_file import parse_manifest, template_text
from swarmp2p.ml.merge.apply_rules import parse_model_adoption_rule
from swarmp2p.ml.merge.registry import rule_from_draft
from tests.reader.blocks import ROOT, Block
from tests.reader.terminal import Terminal

PORTS = ("8545", "4001")
"""The ports that pages use. They may be taken, so they are replaced with free ones."""
FIGURE = re.compile(r"\d+\.\d+|\d+%")
PERCENTAGE = re.compile(r"([\d.]+)%")
MAX_PERCENTAGE_DIFFERENCE = 15
"""The tolerance of `close` blocks, which allows for examples with a random initial model."""

Shown: TypeAlias = Callable[[], list[str]]
"""Returns a block's output so far."""


class Reader:
    """Simulates a reader who has a checkout, a Python environment and an empty folder."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._ports = dict(zip(PORTS, map(str, free_ports(len(PORTS))), strict=True))
        self._environment = os.environ | {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "PYTHONPATH": str(ROOT),
            "HOME": str(folder),
        }
        self._environment.pop("SWARMP2P_HOME", None)
        # Unbuffered output would interleave the lines of programs that exit at the same time.
        self._environment.pop("PYTHONUNBUFFERED", None)
        self._open: dict[str, Terminal] = {}
        self.running: dict[str, list[Terminal]] = {}
        """The terminals with background commands, by folder."""
        self._later: list[Callable[[], None]] = []
        self._before: Shown | None = None
        """The previous block's output, or None before the first command."""

    def follow(self, blocks: Sequence[Block]) -> None:
        """Run the blocks in order."""
        for block in blocks:
            if not block.marks & {"untried", "picture"}:
                self._do(block)
        for look in self._later:
            look()

    def _do(self, block: Block) -> None:
        body = re.sub(r"^swarmp2p open\b", "swarmp2p open --listen 127.0.0.1:4001", block.body, flags=re.MULTILINE)
        body = re.sub("|".join(PORTS), lambda port: self._ports[port[0]], body)
        for name in block.folders:
            (self.folder / name).mkdir(exist_ok=True)
        if block.file is not None:
            for name in block.folders:
                (self.folder / name / block.file).write_text(body, encoding="utf-8")
        elif block.language == "text":
            before = self._before
            if before is None:  # Text before the first command is a diagram.
                return
            if "later" in block.marks:
                self._later.append(partial(self._compare_when_shown, block, before))
            else:
                self._compare_when_shown(block, before)
        elif block.language == "toml":
            read_toml(block)
        else:
            self._type(block, body)

    def _compare_when_shown(self, block: Block, before: Shown) -> None:
        """Wait for a background command to print the expected output, and compare it."""
        for terminal in (each for many in self.running.values() for each in many):
            if terminal.said is before():
                terminal.wait_until(lambda: missing_line(block, before()) is None)
        compare(block, before())

    def _type(self, block: Block, body: str) -> None:
        if block.language == "python":
            program = f"line_{block.line}.py"
            for name in block.folders:
                (self.folder / name / program).write_text(body, encoding="utf-8")
            body = f"python -W error::ResourceWarning {program}\n"
        if "yes" in block.marks:
            body = f"exec < <(yes)\n{body}"
        if "checkout" in block.marks:
            body = f"cd '{ROOT}'\n{body}"
        if "after" in block.marks:
            for name in block.folders:
                assert self.running[name][-1].wait() == 0, "\n".join(self.running[name][-1].said)
        if "stop" in block.marks:
            for name in block.folders:
                self.running[name][-1].close()
        has_ticket = "yes" in block.marks and "TICKET" in body
        bodies = {name: body.replace("TICKET", self._ticket(name)) if has_ticket else body for name in block.folders}
        with ThreadPoolExecutor(len(block.folders)) as pool:
            if "runs" in block.marks:
                terminals = list(pool.map(lambda name: self._start(name, bodies[name]), block.folders))
                self._before = lambda: terminals[0].said
                return
            fails = "fails" in block.marks
            shown = list(pool.map(lambda name: self._terminal(name).type(bodies[name], fails=fails), block.folders))
        self._before = lambda: shown[0]

    def _ticket(self, folder: str) -> str:
        opened = next(iter(self.running.values()))[-1]

        def printed() -> list[str]:
            return [line.split()[-1] for line in opened.said if line.startswith("  swarmp2p accept ")]

        # The tickets are printed one by one, and this note follows the last of them.
        opened.wait_until(lambda: any("partners must be able to reach" in line for line in opened.said))
        by_heading = {heading.strip(): line for heading, line in pairwise(opened.said) if " swarmp2p accept " in line}
        return by_heading.get(f"{folder}:", printed()[-1]).split()[-1]

    def _terminal(self, name: str) -> Terminal:
        if name not in self._open:
            self._open[name] = Terminal(self.folder / name, self._environment)
        return self._open[name]

    def _start(self, name: str, body: str) -> Terminal:
        terminal = Terminal(self.folder / name, self._environment)
        self.running.setdefault(name, []).append(terminal)
        terminal.start(body)
        return terminal

    def ask(self, name: str, *arguments: str) -> Any:
        """Run a swarmp2p command with --json in a folder, and return the parsed output."""
        return json.loads("".join(self._terminal(name).type(" ".join(["swarmp2p", *arguments, "--json"]) + "\n")))

    def close(self) -> None:
        """Close all terminals."""
        for terminal in [*self._open.values(), *(each for many in self.running.values() for each in many)]:
            terminal.close()


@contextmanager
def reader_in(folder: Path) -> Iterator[Reader]:
    """Yield a reader, and close its terminals on exit."""
    reader = Reader(folder)
    try:
        yield reader
    except BaseException as error:
        for name, terminals in reader.running.items():
            for terminal in terminals:
                error.add_note("\n".join([f"what runs in {name or 'the folder'} said last:", *terminal.said[-10:]]))
        raise
    finally:
        reader.close()


def match_lines(block: Block, shown: Sequence[str]) -> Iterator[tuple[str, str | None]]:
    """Pair each documented line with the next matching line of the real output, or with `None`."""
    rest = iter(shown)
    for line in block.body.splitlines():
        pattern = re.compile(".*".join(map(re.escape, plain(line).split("…"))))
        yield line, next((found for found in rest if pattern.fullmatch(plain(found))), None)


def missing_line(block: Block, shown: Sequence[str]) -> str | None:
    """Return the first documented line that the real output lacks."""
    return next((line for line, found in match_lines(block, shown) if found is None), None)


def compare(block: Block, shown: Sequence[str]) -> None:
    """Require the documented lines in their order, and print those whose figures differ so that they can be reviewed."""
    for line, found in match_lines(block, shown):
        assert found is not None, f"{block}: {line!r} was not shown, but:\n" + "\n".join(shown)
        difference = f"{block}: documented {line!r}, got {found!r}"
        if not {*FIGURE.findall(line)} <= {*FIGURE.findall(found)}:
            print(difference)
        if "close" in block.marks:
            for documented, real in zip(PERCENTAGE.findall(line), PERCENTAGE.findall(found), strict=True):
                assert abs(float(documented) - float(real)) <= MAX_PERCENTAGE_DIFFERENCE, difference


def plain(line: str) -> str:
    """Replace numbers, addresses and CIDs, which differ between runs, with an ellipsis."""
    line = re.sub(r"0x[0-9a-f]*|baf[a-z2-7]+|16Uiu2[0-9A-Za-z]*|(invite|vote)-[0-9a-f]*", "…", line)
    return re.sub(r"…+", "…", re.sub(r"[0-9][0-9.,]*[0-9]|[0-9]", "…", line))


def read_toml(block: Block) -> None:
    """Read a part of a draft as `swarmp2p found` does, with a template for the rest."""
    draft = template_text(bytes(19) + b"\1")
    section = ""
    for line in block.body.splitlines():
        if header := re.fullmatch(r"\[(\w+)\]", line):
            section = header[1]
            draft = draft.replace(f"# {line}\n", f"{line}\n")
        elif key := re.match(r"(\w+) *=", line):
            head, found, rest = draft.partition(f"[{section}]\n")
            assert found, f"{block}: a draft has no section [{section}]"
            own, bracket, others = rest.partition("\n[")
            own = re.sub(rf"^{key[1]} *=.*\n", "", own + "\n", flags=re.MULTILINE)
            draft = f"{head}{found}{line}\n{own}{bracket}{others}"
    manifest = parse_manifest(draft, str(block))
    rule_from_draft(manifest.rule)
    parse_model_adoption_rule(manifest.apply, complete=False)
