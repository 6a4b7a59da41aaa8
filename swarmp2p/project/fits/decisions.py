"""The question that a fit has for a site's operator, and the answers. Both stay in the site's home.

The node stores the question and waits. Its own terminal or `swarmp2p accept` stores the answer, so neither has to know of
the other.
"""

import os
import select
import sys
import termios
import threading
from collections.abc import Callable, Set
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from swarmp2p.common.state_files import read_saved_command_state, update_command_state
from swarmp2p.core.types import Address
from swarmp2p.ml.disclosure.questions import Answer, Choice, Question, hide_count
from swarmp2p.sandbox.untrusted_output import sanitize_line

DECISIONS_FILE = "decisions.json"
POLL_INTERVAL = 0.3
_CHOICE_TEXTS: dict[Choice, str] = {
    "without": "Train without these patients. The model then underestimates their outcome, and its report says so.",
    "consent": "Use them, and accept this risk, for this fit and these partners only. The report says that a site consented.",
    "stay_out": "Do not train. This site only evaluates the model, whose report and predictions then warn not to rely on it.",
}


@dataclass(frozen=True, slots=True)
class OpenQuestion:
    """A question as the operator sees it.

    Attributes:
        code: The result of `Question.code`.
        lines: The printable groups and risk.
        choices: The valid answers. Without any, the site cannot continue with its present table.
        partners: The hexadecimal accounts of the members, to whom consent is limited.
    """

    code: str
    lines: list[str]
    choices: list[Choice]
    partners: list[str]

    def describe(self, *, shows_counts: bool = False) -> str:
        """Return the question with its choices. The site's counts are for its operator, and never for a log."""
        heading = "The fit needs your decision before this site sends any sum:"
        lines = self.lines if shows_counts else map(hide_count, self.lines)
        choices = [f"  {_spell(choice):10}{_CHOICE_TEXTS[choice]}" for choice in self.choices]
        return "\n".join([heading, *(f"  {line}" for line in lines), "Your choices:", *choices])

    @property
    def prompt(self) -> str:
        """The request for an answer."""
        return f"Type one of these: {', '.join(map(_spell, self.choices))}"

    def parse_choice(self, typed: str) -> Choice | None:
        """Return the choice that the operator has typed in full."""
        return next((choice for choice in self.choices if _spell(choice) == _spell(typed.strip().lower())), None)


def _spell(choice: str) -> str:
    return choice.replace("_", " ").replace("-", " ")


class Decisions:
    """The stored question and answers of one swarm."""

    def __init__(self, home: Path, contract: Address) -> None:
        self._path = home / DECISIONS_FILE
        self._contract = contract.hex()

    def read_question(self) -> OpenQuestion | None:
        """Return the question that waits for an answer."""
        stored = self._read().get("question")
        return OpenQuestion(**stored) if stored else None

    def store_question(self, question: OpenQuestion | None) -> None:
        """Replace or remove the open question."""
        if question != self.read_question():
            self._update(lambda state: state | {"question": question and asdict(question)})

    def store_answer(self, question: OpenQuestion, choice: Choice) -> None:
        """Record a choice together with what the operator saw, and close the question."""
        answer = asdict(question) | {"choice": choice}
        self._update(lambda state: state | {"question": None, "answers": [*state.get("answers", ()), answer]})

    def list_answers(self, partners: Set[Address]) -> tuple[Answer, ...]:
        """Return the answers that hold among these members. Consent does not extend to one who has joined since."""
        present = {partner.hex() for partner in partners}
        return tuple(
            Answer(answer["code"], answer["choice"])
            for answer in self._read().get("answers", ())
            if answer["choice"] != "consent" or present <= {*answer["partners"]}
        )

    def _read(self) -> dict[str, Any]:
        return self._select(read_saved_command_state(self._path))

    def _update(self, change: Callable[[dict[str, Any]], dict[str, Any]]) -> None:
        update_command_state(self._path, lambda state: change(self._select(state)))

    def _select(self, state: dict[str, Any]) -> dict[str, Any]:
        return state if state.get("contract") == self._contract else {"contract": self._contract}


class NodeOperator:
    """The `Operator` of a running node. It prints a question, and takes the answer from the terminal or from the home.

    Args:
        decisions: The swarm's stored decisions.
        read_partners: Returns the accounts of the founders and of the present members.
        has_stopped: Returns whether the swarm has stopped, so that no answer is needed.
        report: Prints a message.
    """

    def __init__(
        self,
        decisions: Decisions,
        read_partners: Callable[[], Set[Address]],
        has_stopped: Callable[[], bool],
        report: Callable[[str], None],
    ) -> None:
        self._decisions = decisions
        self._read_partners = read_partners
        self._has_stopped = has_stopped
        self._report = report
        self._closed = threading.Event()
        decisions.store_question(None)  # The table may have changed since the last start.

    def close(self) -> None:
        """End any wait. The question stays, so that it can be answered before the next start."""
        self._closed.set()

    def list_answers(self) -> tuple[Answer, ...]:
        """Return the answers that hold now."""
        return self._decisions.list_answers(self._read_partners())

    def wait_for_answer(self, question: Question) -> bool:
        """Block until the operator has answered. Return False if the swarm or the node ends first."""
        lines = [sanitize_line(line, 1000) for line in (*question.list_groups(), question.risk)]
        partners = sorted(partner.hex() for partner in self._read_partners())
        shown = OpenQuestion(question.code, lines, [*question.choices], partners)
        self._decisions.store_question(shown)
        if shown.choices:
            self._report(shown.describe())
        is_prompting = False
        while self._decisions.read_question() == shown:
            if self._has_stopped() or self._closed.wait(POLL_INTERVAL):
                return False
            if not (shown.choices and _has_terminal()):
                continue
            if not is_prompting:
                termios.tcflush(sys.stdin, termios.TCIFLUSH)  # What was typed before the question does not answer it.
                self._report(f"{shown.prompt}, and press Enter.")
                is_prompting = True
            if select.select([sys.stdin], [], [], 0)[0]:
                choice = shown.parse_choice(os.read(sys.stdin.fileno(), 1024).decode(errors="replace"))
                is_prompting = False
                if choice is not None:
                    self._decisions.store_answer(shown, choice)
        if choice := question.find_choice(self.list_answers()):
            self._report(f"The fit continues with your decision: {_spell(choice)}.")
        return True


def _has_terminal() -> bool:
    """Return whether the process may read a terminal. The shell would suspend a background job that tried."""
    with suppress(OSError, ValueError, AttributeError):
        return os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()
    return False
