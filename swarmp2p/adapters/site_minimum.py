"""The number of patients that a site requires behind each sum of training, and its consent to fewer."""

from dataclasses import dataclass

from swarmp2p.core.errors import ConfigError


@dataclass(frozen=True, slots=True)
class SiteMinimum:
    """A site's minimum count, and whether it has consented to smaller groups.

    Attributes:
        consent_hint: A sentence that says how to consent.
        is_simulated: Whether the site is a part of one table, which is too small to stand for a real site.
        is_predicting: Whether the script only predicts, so that nothing is sent.
        stays_out: Whether the site only evaluates wherever it would have to consent.
        stay_out_hint: A sentence that says how to stay out.
    """

    count: int
    has_consent: bool
    consent_hint: str
    is_simulated: bool = False
    is_predicting: bool = False
    stays_out: bool = False
    stay_out_hint: str = "To stay out and only evaluate, pass stay_out=True."

    @property
    def required(self) -> int:
        """The number of patients that each sum needs."""
        return 1 if self.has_consent or self.is_simulated else self.count

    def ask(self, risk: str, *, may_stay_out: bool = True) -> ConfigError:
        """Return the error that asks the site's operator to decide on a `risk`."""
        hints = [self.consent_hint, *[self.stay_out_hint] * may_stay_out, "Then start again."]
        return ConfigError(f"This site sends no sums until you decide. {risk}", "\n".join(hints))


def require_one_answer(has_consent: bool, stays_out: bool) -> None:
    """Raise `ConfigError` if a site has both consented and chosen to stay out."""
    if has_consent and stays_out:
        raise ConfigError("This site has set both `send_small_groups` and `stay_out` for this training.", "Remove one.")
