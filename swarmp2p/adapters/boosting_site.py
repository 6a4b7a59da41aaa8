"""A site's choices in the training of a `BoostingLearner`: the rows that it uses, its consent, and its random numbers."""

import hashlib
import logging
import secrets
from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Any

import numpy as np
from numpy.typing import NDArray

from swarmp2p.adapters.boosting_rows import SiteData, SiteRows
from swarmp2p.adapters.site_minimum import SiteMinimum
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.boosting import slots
from swarmp2p.ml.boosting.linear import Tensors
from swarmp2p.ml.boosting.model import Stage, read_count, read_stage
from swarmp2p.ml.boosting.omissions import Fact, Note, Omissions
from swarmp2p.ml.disclosure import risks
from swarmp2p.ml.disclosure.group_counts import GroupCounts
from swarmp2p.ml.disclosure.questions import Answer, Choice, DecisionNeededError, Question
from swarmp2p.ml.disclosure.risks import describe_readable_risk
from swarmp2p.ml.disclosure.sums import whole_site
from swarmp2p.ml.disclosure.training_rows import CheckedRows, check_training_rows
from swarmp2p.ml.disclosure.withholding import impute_few_gaps
from swarmp2p.ml.tabular.declared_ranges import UNBOUNDED, Range
from swarmp2p.ml.tabular.scaling import FloatArray

CHANGED_TABLE_PROBLEM = (
    "This site's table has changed since the fit began. By comparing the sums, other members could recover the patients who "
    "were added, removed or corrected, so the site sends no more."
)

_log = logging.getLogger(__name__)


class Site:
    """A site's table and its operator's answer.

    Args:
        data: All of its rows.
        names: The names of the inputs.
        minimum: Its minimum count and its answer.
    """

    declared_range: Range = UNBOUNDED
    """The data dictionary's range of a numeric outcome."""

    def __init__(self, data: SiteData, names: Sequence[Any], minimum: SiteMinimum) -> None:
        self.data = data
        self.names = names
        self.minimum = minimum
        self.secret = secrets.token_hex()
        """The source of all random choices. A node replaces it with one that survives a restart."""
        self.answers: Sequence[Answer] | None = None
        """The operator's answers, or None if there is no node that could ask for more."""
        self.has_consented = False
        """Whether the site has consented to a question of this fit."""
        self._began_without_consent = False
        self._warnings: set[str] = set()

    @property
    def has_consent(self) -> bool:
        """Whether the site sends sums over any number of patients."""
        return self.minimum.has_consent and not self._began_without_consent

    def follow_fit(self, is_recorded: Callable[[FloatArray], bool], *, has_begun: bool) -> None:
        """Find out from the site's fingerprint in the model whether the fit began without its consent.

        Later consent waits for the next fit, because the columns were scaled without the values that it would add. A stored
        fit may have the plain fingerprint even without consent.
        """
        if self.minimum.has_consent:
            self._began_without_consent = has_begun and is_recorded(self._make_fingerprint("without consent"))
        else:
            self._began_without_consent = not is_recorded(self._make_fingerprint())

    def choose(self, question: Question, *, may_stay_out: bool, is_pooled: bool = False) -> Choice:
        """Return the operator's choice. Without one, the site does without its small groups if the model stays sound.

        Leaving out a class makes the model underestimate it, so a node asks first. Where nobody can be asked, the site
        leaves it out, and the model records that as a failure.

        Args:
            question: The risk and the choices.
            may_stay_out: Whether the fit can still do without this site.
            is_pooled: Whether masks hide the site's other sums, so that `stay_out` in `own.toml` does not apply to them.

        Raises:
            ConfigError: If the operator has yet to decide.
        """
        minimum = self.minimum
        question = question._replace(
            choices=tuple(each for each in question.choices if may_stay_out or each != "stay_out")
        )
        can_withhold = "without" in question.choices
        can_ask = self.answers is not None and not minimum.stays_out
        choice = question.find_choice(self.answers or ())
        if minimum.stays_out and may_stay_out and not (can_withhold and is_pooled):
            choice = "stay_out"
        elif choice is None and can_withhold and (question.has_safe_choice or not can_ask):
            choice = "without"
            hint = f"With your consent, a later fit can use them. {minimum.consent_hint}"
            if minimum.has_consent:
                hint = "Your consent applies from the next fit on."
            self._warn_once(f"This site trains without these values: {question.describe()} {hint}")
        elif choice is None and minimum.has_consent:
            choice = "consent"
        elif choice is None and self.answers is not None:
            raise DecisionNeededError(question)
        elif choice is None and not minimum.is_simulated:
            raise minimum.ask(question.describe(), may_stay_out=may_stay_out)
        choice = choice or "consent"
        self.has_consented = choice == "consent"
        return choice

    def choose_readable(self, *, may_stay_out: bool = True) -> Choice:
        """Return the choice for sums that others can read, with the errors of `choose`. Without a risk, nobody is asked."""
        if self.has_consent:
            return "consent"
        question = self._readable_question
        return "without" if question is None else self.choose(question, may_stay_out=may_stay_out)

    @cached_property
    def _readable_question(self) -> Question | None:
        return risks.ask_about_readable_sums(self.data.table, self._checked_rows, self.names, self.minimum.count)

    def select_readable_rows(self, choice: Choice) -> SiteRows:
        """Return the rows for a result of `choose_readable`."""
        if choice == "consent":
            return self.all_rows if self.has_consent else self._consented_rows
        return self.censored_rows if choice == "without" else self.no_rows

    def list_groups(self, counts: GroupCounts, groups: NDArray[np.bool_]) -> tuple[str, ...]:
        """Describe some of the site's small groups with their counts."""
        return risks.list_groups(self.data.table, self.names, counts, groups)

    def refuse_changed_table(self) -> ConfigError:
        """Return the error for a table that has changed since the site sent its first sums."""
        if self.answers is not None:
            return DecisionNeededError(Question(CHANGED_TABLE_PROBLEM))
        return ConfigError(CHANGED_TABLE_PROBLEM, "Restore the earlier table, or start a new fit at all sites.")

    def warn_of_idleness(self) -> None:
        """Log that the fit continues without this site's patients."""
        self._warn_once("This site only evaluates in this fit. To include its patients, start a new fit at all sites.")

    def warn_of_finished_model(self) -> None:
        """Log that further rounds do not train on the site's present table."""
        self._warn_once(
            "The model is finished, and was not trained on this site's present table. Further rounds do not change it. "
            "To use the table, start a new fit at all sites."
        )

    def _warn_once(self, text: str) -> None:
        """Log a warning. A simulation prints the model's omissions instead, once for all sites."""
        if text not in self._warnings and not self.minimum.is_simulated:
            self._warnings.add(text)
            _log.warning("%s", text)

    def sum(self, rows: SiteRows, state: Tensors, slot: int, rng: np.random.Generator) -> Tensors:
        """Return the sums of `rows` that other members may see."""
        withholds_tree = read_stage(state) is Stage.TREES and self._withholds_trees(rows)
        return rows.sum(state, slot, rng, grows_tree=not withholds_tree)

    def _withholds_trees(self, rows: SiteRows) -> bool:
        """Return whether the site has too few cases. Only their leaves would be positive, and those overlap in the cases."""
        return not self.has_consent and rows.has_rare_outcome(self.minimum.count)

    def complete_record(
        self, record: Omissions, state: Tensors, rows: SiteRows | None, *, may_grow_trees: bool
    ) -> None:
        """Add the site's consent and what has become of its trees to the record of a finished fit."""
        if self.has_consented and self.minimum.is_simulated:
            record.facts[Fact.CONSENT_ASSUMED] = True
        record.notes[Note.CONSENTED] = self.has_consented or self.has_consent
        if may_grow_trees and rows is not None and rows.group.size:
            has_tried_trees = read_count(state, "trees.rounds") > 0
            record.notes[Note.TREES_SKIPPED] = not has_tried_trees
            record.notes[Note.TREES_WITHHELD] = has_tried_trees and self._withholds_trees(rows)

    @cached_property
    def readable_risk(self) -> str:
        """What others could recover from the site's own sums over all its rows."""
        return describe_readable_risk(self.data.table, self.minimum.count)

    @cached_property
    def no_rows(self) -> SiteRows:
        """The rows of a site that only evaluates."""
        table = self.data.table
        nobody = self.all_rows.group.where(np.zeros(len(table.inputs), np.bool_))
        return SiteRows(self.data, CheckedRows(nobody, table.inputs[:0]), self.minimum.count)

    @cached_property
    def _consented_rows(self) -> SiteRows:
        """All rows, with a few gaps imputed, because no question lists those."""
        return SiteRows(
            self.data, CheckedRows(self.all_rows.group, impute_few_gaps(self.data.table, self.minimum.count))
        )

    @cached_property
    def _checked_rows(self) -> CheckedRows:
        return check_training_rows(self.data.table, self.minimum.count)

    @cached_property
    def all_rows(self) -> SiteRows:
        """The rows without any check."""
        table = self.data.table
        return SiteRows(self.data, CheckedRows(whole_site(len(table.inputs), table.patients), table.inputs))

    @cached_property
    def censored_rows(self) -> SiteRows:
        """The rows without the site's small groups."""
        checked = self._checked_rows
        if checked.warning and not self.minimum.is_predicting:
            _log.warning("%s", checked.warning)
        return SiteRows(self.data, checked, self.minimum.count)

    def make_rng(self, *purpose: object) -> np.random.Generator:
        """Return random numbers that no other member can reproduce."""
        return np.random.default_rng([*hashlib.sha256(repr((self.secret, *purpose)).encode()).digest()])

    @property
    def fingerprint(self) -> FloatArray:
        """Random numbers that change with the table, but not with the order of its rows."""
        return self._make_fingerprint("without consent") if self._began_without_consent else self._make_fingerprint()

    def _make_fingerprint(self, *facts: str) -> FloatArray:
        return self.make_rng("table", self.all_rows.checksum, *facts).random(slots.TAG_LENGTH)

    @property
    def tag(self) -> FloatArray:
        """Random numbers by which the site finds its slot, whatever its table is."""
        return self.make_rng("site").random(slots.TAG_LENGTH)
