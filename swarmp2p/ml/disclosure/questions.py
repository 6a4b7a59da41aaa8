"""The question that a site's operator answers before a fit sends any sum. It has counts, so it must stay at the site."""

import hashlib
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
    """A sentence for each small group, with its number of patients."""
    choices: tuple[Choice, ...] = ()
    """The valid answers. Without any, the site cannot continue in this fit."""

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
        """Return the groups and the risk as one paragraph."""
        return " ".join([*self.list_groups(), self.risk])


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
