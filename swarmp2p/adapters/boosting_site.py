"""A site's choices in the training of a `BoostingLearner`: the rows that it uses, its consent, and its random numbers."""

import hashlib
import logging
import secrets
import zlib
from functools import cached_property

import numpy as np

from swarmp2p.adapters.boosting_rows import SiteData, SiteRows
from swarmp2p.ml.boosting import slots
from swarmp2p.ml.boosting.linear import Tensors
from swarmp2p.ml.boosting.model import Stage, read_stage
from swarmp2p.ml.disclosure.risks import describe_censored_risk, describe_readable_risk
from swarmp2p.ml.disclosure.sums import whole_site
from swarmp2p.ml.disclosure.training_rows import CheckedRows, check_training_rows
from swarmp2p.ml.tabular.scaling import FloatArray
from swarmp2p.sandbox.site_minimum import SiteMinimum

_log = logging.getLogger(__name__)


class Site:
    """A site's table and its operator's answer.

    Args:
        data: All of its rows.
        minimum: Its minimum count and its answer.
        censors: Whether it leaves out its small groups without asking, as programs for release 0.4.0 expect.
    """

    def __init__(self, data: SiteData, minimum: SiteMinimum, *, censors: bool) -> None:
        self.data = data
        self.minimum = minimum
        self.censors = censors
        self.secret = secrets.token_hex()
        """The source of all random choices. A node replaces it with one that survives a restart."""
        self.has_assumed_consent = False

    @property
    def has_consent(self) -> bool:
        """Whether the site sends sums over any number of patients."""
        return self.minimum.has_consent or self.has_assumed_consent

    def accepts(self, risk: str, *, may_stay_out: bool = True) -> bool:
        """Return whether the site trains despite a `risk`, or raise `ConfigError` if its operator has not answered."""
        if not risk or self.has_consent:
            return True
        if self.minimum.stays_out and may_stay_out:
            return False
        if not self.minimum.is_simulated:
            raise self.minimum.ask(risk, may_stay_out=may_stay_out)
        self.has_assumed_consent = True
        _log.warning(
            "A real site would have to consent or stay out, and the simulation assumes consent. %s %s",
            risk,
            self.minimum.stay_out_hint,
        )
        return True

    @cached_property
    def readable_risk(self) -> str:
        """What others could recover from the site's own sums over all its rows."""
        return describe_readable_risk(self.data.table, self.minimum.count)

    @cached_property
    def unmasked_risk(self) -> str:
        """What the site must decide on before it uses `choose_rows`."""
        if self.censors:
            return describe_censored_risk(self.data.table, self.censored_rows.group.size)
        return self.readable_risk

    def choose_rows(self) -> SiteRows:
        """Return the rows for a fit whose totals are not judged, with the errors of `accepts`."""
        if not self.has_consent and not self.accepts(self.unmasked_risk):
            table = self.data.table
            nobody = self.all_rows.group.where(np.zeros(len(table.inputs), np.bool_))
            return SiteRows(self.data, CheckedRows(nobody, table.inputs[:0]), self.minimum.count)
        return self.all_rows if self.has_consent else self.censored_rows

    @cached_property
    def all_rows(self) -> SiteRows:
        """The rows without any check."""
        table = self.data.table
        return SiteRows(self.data, CheckedRows(whole_site(len(table.inputs), table.patients), table.inputs))

    @cached_property
    def censored_rows(self) -> SiteRows:
        """The rows without the site's small groups. Unless it `censors`, it uses them only if there are none."""
        checked = check_training_rows(self.data.table, self.minimum.count)
        if checked.omissions and not self.minimum.is_predicting:
            advice = "With all_rows=True and secure aggregation, three sites can use such rows."
            _log.warning("%s %s %s", " ".join(checked.omissions), advice, self.minimum.consent_hint)
        if checked.warning and not self.minimum.is_predicting:
            _log.warning("%s", checked.warning)
        return SiteRows(self.data, checked, self.minimum.count)

    def make_rng(self, *purpose: object) -> np.random.Generator:
        """Return random numbers that no other member can reproduce."""
        return np.random.default_rng([*hashlib.sha256(repr((self.secret, *purpose)).encode()).digest()])

    @property
    def fingerprint(self) -> FloatArray:
        """Random numbers that change with the table, but not with the order of its rows."""
        return self.make_rng("table", self.all_rows.checksum).random(slots.TAG_LENGTH)

    def choose_tag(self, model: Tensors, rows: SiteRows) -> FloatArray:
        """Return the tag for `slots`, by which others notice that the site's rows have changed.

        Up to release 0.4.0, it followed from the rows alone. The site keeps such a tag where the model already has it,
        because a new one would make training start again.
        """
        if self.censors and read_stage(model) is not Stage.INITIAL:
            seed = zlib.crc32(rows.table.inputs[:1000].tobytes() + rows.table.targets.tobytes()) % 2**24
            if slots.is_known(model, earlier := np.random.default_rng(seed).random(slots.TAG_LENGTH)):
                return earlier
        return self.make_rng("tag", rows.checksum).random(slots.TAG_LENGTH)
