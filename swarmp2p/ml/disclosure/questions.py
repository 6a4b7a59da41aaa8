"""The risk that a site finds before a fit sends any sum, and the question that its operator may have to answer.

A `Question` has exact counts, which stay in the site's home. Logs, reviews and errors get `Question.describe`.
"""

import hashlib
import re
from collections.abc import Iterable
from typing import Literal, NamedTuple, Protocol, TypeAlias

from swarmp2p.core.errors import ConfigError

Choice: TypeAlias = Literal["without", "consent", "stay_out"]
MAX_SHOWN_GROUPS = 30


class Answer(NamedTuple):
    """An operator's choice, and the `Question.code` to which it applies."""

    code: str
    choice: Choice


class Question(NamedTuple):
    """A risk to a site's patients, and the ways in which the site can continue."""

    risk: str
    """What other members could recover, and why masks do not prevent that."""
    groups: tuple[str, ...] = ()
    """A sentence for each small group, which begins with its number of patients or rows."""
    choices: tuple[Choice, ...] = ()
    """The valid answers. Without any, the site cannot continue in this fit."""
    has_safe_choice: bool = False
    """Whether the model stays sound without the groups. The site then trains without them, and asks nobody."""

    @property
    def code(self) -> str:
        """A hash of the risk and the groups, so that an answer covers no others."""
        return hashlib.sha256(ascii((self.risk, *self.groups)).encode()).hexdigest()[:32]

    def find_choice(self, answers: Iterable[Answer]) -> Choice | None:
        """Return the operator's choice, if there is one. A site that has stayed out is not asked again."""
        code = self.code
        choices = (answer.choice for answer in answers if answer.code == code or answer.choice == "stay_out")
        return next((choice for choice in choices if choice in self.choices), None)

    def list_groups(self) -> list[str]:
        """Return the first groups, and a sentence that counts the others."""
        surplus = len(self.groups) - MAX_SHOWN_GROUPS
        return [*self.groups[:MAX_SHOWN_GROUPS], *[f"There are {surplus:,} more such groups."] * (surplus > 0)]

    def describe(self) -> str:
        """Return the groups without their counts, and the risk, as one paragraph."""
        return " ".join([*map(hide_count, self.list_groups()), self.risk]).strip()


def hide_count(sentence: str) -> str:
    """Return the sentence on a small group without its count."""
    return re.sub(r"^\d+ (patient|row)s? ", r"A few \1s ", sentence)


class Operator(Protocol):
    """The person at a site who answers its questions."""

    def list_answers(self) -> tuple[Answer, ...]:
        """Return the answers so far."""

    def wait_for_answer(self, question: Question) -> bool:
        """Block until a question is answered, and return False if it never will be."""


class DecisionNeededError(ConfigError):
    """The error by which a learner passes a question to a node that has offered to ask its operator."""

    def __init__(self, question: Question) -> None:
        super().__init__(question.describe(), "Run `swarmp2p accept` to decide.")
        self.question = question
