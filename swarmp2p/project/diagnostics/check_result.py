"""The result of one of the checks that `swarmp2p check` prints."""

from dataclasses import dataclass

FREE_TRANSACTIONS = "transactions are free on this blockchain"
FEES_IN_TEST_CURRENCY = "test currency covers the transaction fees of all rounds"
_WARNINGS = ("colluders", "expiry", "funds", "joining", "waiting")
_CHECK_DISPLAY_NAMES = {"confined": "sandbox", "program": "script"}
"""The terminal labels of the checks whose names in the JSON output are frozen."""


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The result of one health check. `what` is its subject, `said` is the message, and `mends` holds hints for fixing
    it.
    """

    what: str
    said: str
    mends: tuple[str, ...] = ()
    """The hints for fixing the problem. Empty if the check passed."""

    @property
    def heading(self) -> str:
        """The verdict and the subject, padded to a column."""
        verdict = "FAIL" if self.mends else "warn" if self.what in _WARNINGS else "ok"
        return f"{verdict:<5}{_CHECK_DISPLAY_NAMES.get(self.what, self.what):<8}"

    @property
    def is_routine(self) -> bool:
        """True if this result only reports that transactions are free or paid in test currency."""
        return self.said in (FREE_TRANSACTIONS, FEES_IN_TEST_CURRENCY)

    def __str__(self) -> str:
        return "\n  ".join([f"{self.heading} {self.said}", *self.mends])
