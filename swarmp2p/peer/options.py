"""The options for opening a peer, such as its addresses, training interval, update weight and disclosed results."""

import difflib
import inspect
import logging
import operator
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from numbers import Real
from os import PathLike
from pathlib import Path
from typing import Any, Literal, Protocol, TypeAlias, TypedDict

from swarmp2p.common.files import anchor_path, expand_user
from swarmp2p.common.user_code import validate_learner, wrap_learner_error
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.config import SWARM_FACTS, PeerSettings
from swarmp2p.core.errors import ConfigError, LearnerFailed
from swarmp2p.core.local_state import ModelValidationReport
from swarmp2p.core.round_rules import next_sync_interval_exponent, scale_sync_interval
from swarmp2p.core.types import Digest, ValidationReportFlag
from swarmp2p.dataplane.content.interface import ContentStore, OpenStore
from swarmp2p.dataplane.network.interface import OpenHost
from swarmp2p.peer.events import StepHook
from swarmp2p.peer.learner import Learner
from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities

_log = logging.getLogger(__name__)

AggregationWeightOption: TypeAlias = int | Callable[[], int]
SyncIntervalOption: TypeAlias = int | Callable[[int], int] | Literal["adaptive"] | None

DEFAULT_PEER_DATA_DIR = "~/.swarmp2p"
DEFAULT_LISTEN_ADDRESSES = ("/ip4/0.0.0.0/tcp/0",)

_INTEGER_OPTION_DESCRIPTIONS = {
    "weight": "the number of local samples",
    "patience": "the number of models without improvement after which to stop, or 0 to continue",
    "colluders": "the number of dishonest members to tolerate, which may be 0",
    "sync_interval": "the number of local batches per round",
    "rounds": "the number of aggregation rounds",
    "members": "the number of members",
    "swarm_size": "the number of members per inner swarm",
    "inner_rounds": "the number of inner rounds per outer round",
    "processes": "the number of training processes",
    "max_storage_mb": "the largest size of the home directory in megabytes",
}
"""A description of each option that is a count, for error messages."""


def require_true_or_false(name: str, value: object) -> None:
    """Raise `ConfigError` for a value such as "no", which Python would take as true."""
    if value not in (True, False):
        raise ConfigError(f"Invalid value for `{name}`: {value!r:.60}.", "Pass True or False.")


class ExtensionLike(Protocol):
    """The shape of `peer.extension.Extension`, which lies above the options."""

    def start(self, swarm: Any, /) -> None: ...


def _is_extension(value: object) -> bool:
    start = getattr(value, "start", None)
    return callable(start) and not isinstance(value, type) and not inspect.iscoroutinefunction(start)


def parse_integer_option(name: str, value: Any, minimum: int = 1) -> int:
    """Convert the value of the count option `name` from any numeric type to an `int`.

    Raises:
        ConfigError: If the value is not an integer of at least `minimum`.
    """
    try:
        number = operator.index(value)
    except TypeError:
        try:
            number = int(value) if float(value).is_integer() else -1
        except (TypeError, ValueError, RuntimeError):
            number = -1
    if number < minimum:
        raise ConfigError(
            f"Invalid value for `{name}`: {value!r:.60}.",
            f"Use a positive integer ({_INTEGER_OPTION_DESCRIPTIONS[name]}).",
        )
    return number


@dataclass(frozen=True, slots=True)
class EvaluationDisclosureSettings:
    """The evaluation results that a member discloses in addition to its on-chain report
    (docs/guides/results/site-evaluation.md).
    """

    level: Literal["numbers", "table", "sums"] | None = None
    """The disclosure level: plain metrics ("numbers"), metrics with counts ("table"), a masked sum ("sums") or None."""
    shares_model: bool = False
    local_model: Path | None = None
    """The file of a model that the member trained without the swarm."""
    sums_only: bool = False
    """Whether only sums may be disclosed, because of secure aggregation or a privacy budget."""
    only_votes: bool = False
    """Whether the member keeps its gains even out of the masked sums that choose the best model."""
    is_exact: bool = False
    """Whether the level "table" includes the counts below ten, which otherwise stay at the site."""

    @property
    def evaluates_last_update(self) -> bool:
        """Whether the weights that the member last trained and submitted serve as its local model in the final
        evaluation.
        """
        return self.level in ("numbers", "table") and self.local_model is None


def resolve_evaluation_disclosure(
    manifest: Manifest, share_results: Any, share_local_model: Any, *, trains: bool = True, has_budget: bool = False
) -> EvaluationDisclosureSettings:
    """Return the disclosure settings that the options `share_results` and `share_local_model` of `SwarmPeer.open`
    select in a swarm.

    Args:
        manifest: The swarm's manifest.
        share_results: The evaluation results to disclose: None or "nothing", "votes", "numbers", "table" or "exact".
        share_local_model: Whether to share the local model for evaluation by other members.
        trains: Whether the member has a learner. Without one, it discloses nothing.
        has_budget: Whether the learner has a privacy budget, which limits it to masked sums.

    Raises:
        ConfigError: If the options are invalid or conflict with the swarm's terms.
    """
    if share_results not in (None, "nothing", "votes", "numbers", "table", "exact"):
        raise ConfigError(
            f"Invalid value for `share_results`: {share_results!r:.60}.",
            'Pass "votes", "numbers", "table" or "exact" to choose which test results the other members see.',
        )
    if share_results == "votes" and not manifest.only_votes:
        raise ConfigError(
            'share_results="votes" keeps the value of the validation metric private, but this swarm\'s manifest requires '
            "members to record that value on the blockchain.",
            'Create a swarm with report = "votes" in the [metric] section of swarm.toml, or return None from '
            "evaluate() to report nothing.",
        )
    level = None if share_results in ("nothing", "votes") or not trains else share_results
    sums_only = manifest.sums_only or has_budget
    if share_local_model is not False and (share_local_model is not True or level is None):
        raise ConfigError(
            "Invalid use of `share_local_model`, which must be True or False. Only a member that trains and shares "
            "its test results can set it to True.",
            'Pass share_local_model=True together with share_results="table" (--share-local-model --share-results table).',
        )
    if share_local_model and sums_only:
        raise ConfigError(
            f"Cannot share the local model for evaluation, because that would undermine "
            f"{'secure aggregation' if manifest.masked else 'differential privacy'}.",
            "Omit `share_local_model` (--share-local-model).",
        )
    is_exact = level == "exact" and not sums_only
    if level and sums_only:
        level = "sums"
    elif is_exact:
        level = "table"
    return EvaluationDisclosureSettings(level, share_local_model, None, sums_only, share_results == "votes", is_exact)


class MemberKeywords(TypedDict, total=False):
    """The optional arguments of `SwarmPeer.open` that `create` and `join` take too."""

    weight: AggregationWeightOption | None
    home: str | Path
    listen: Sequence[str]
    announce: Sequence[str]
    sync_interval: SyncIntervalOption
    settings: PeerSettings | None
    on_step: StepHook | None
    content: ContentStore | OpenStore | None
    max_ipfs_peers: int
    share_results: Literal["nothing", "votes", "numbers", "table", "exact"] | None
    share_local_model: bool
    local_model: str | Path | None
    ipfs: str | None
    max_storage_mb: int | None
    mdns: bool
    extensions: Sequence[ExtensionLike]


class OpenKeywords(MemberKeywords, total=False):
    """The optional arguments of `SwarmPeer.open`."""

    invitation: str | Path | None
    network: OpenHost | None
    on_message: Callable[[str], object] | None


class LearnerAndOpenKeywords(OpenKeywords):
    """All keyword arguments of `SwarmPeer.open`."""

    learner: Learner | None


def require_known_keywords(function: str, given: Iterable[str], declared: type, also: Iterable[str] = ()) -> None:
    """Raise the `TypeError` of an ordinary signature for a keyword that the `TypedDict` `declared` and `also` lack."""
    known = [*declared.__annotations__, *also]
    for name in given:
        if name not in known:
            close = difflib.get_close_matches(name, known, n=1)
            hint = f" Did you mean {close[0]!r}?" if close else ""
            raise TypeError(f"{function}() got an unexpected keyword argument {name!r}.{hint}")


@dataclass(frozen=True, kw_only=True, slots=True)
class PeerOptions:
    """The validated keyword arguments of `SwarmPeer.open`, which documents them.

    Counts may be NumPy or PyTorch numbers, or floats with an integer value.

    Raises:
        ConfigError: If an option is invalid.
    """

    learner: Learner | None
    weight: AggregationWeightOption | None = None
    home: str | Path = DEFAULT_PEER_DATA_DIR
    listen: Sequence[str] = DEFAULT_LISTEN_ADDRESSES
    announce: Sequence[str] = ()
    invitation: Invitation | str | Path | None = None
    sync_interval: SyncIntervalOption = None
    settings: PeerSettings | None = None
    on_step: StepHook | None = None
    content: ContentStore | OpenStore | None = None
    network: OpenHost | None = None
    max_ipfs_peers: int = 0
    share_results: Literal["nothing", "votes", "numbers", "table", "exact"] | None = None
    share_local_model: bool = False
    local_model: str | Path | None = None
    ipfs: str | None = field(default=None, repr=False)  # A URL can hold a password.
    max_storage_mb: int | None = None
    mdns: bool = False
    extensions: Sequence[ExtensionLike] = ()

    def __post_init__(self) -> None:
        for name in ("home", "invitation", "local_model"):
            object.__setattr__(self, name, anchor_path(getattr(self, name)))
        if self.learner is not None:
            validate_learner(self.learner, "learner")
            if self.weight is None:
                object.__setattr__(self, "weight", _LearnerWeight(self.learner))
        if not callable(self.weight) and self.learner is not None:
            object.__setattr__(self, "weight", parse_integer_option("weight", self.weight))
        adaptive = isinstance(self.sync_interval, str) and self.sync_interval == "adaptive"
        if not (self.sync_interval is None or adaptive or callable(self.sync_interval)):
            object.__setattr__(self, "sync_interval", parse_integer_option("sync_interval", self.sync_interval))
        if not isinstance(self.settings, PeerSettings | None):
            raise ConfigError(
                f"`settings` must be a PeerSettings object, not {type(self.settings).__name__}.",
                "Pass PeerSettings(…). The PeerSettings class holds the same settings as the [local] section of swarm.toml.",
            )
        if not isinstance(self.home, str | PathLike):
            raise ConfigError(
                f"Invalid value for `home`: {self.home!r:.60}.",
                "Pass the path of the peer's home directory, or omit the argument.",
            )
        if not (self.on_step is None or callable(self.on_step)):
            raise ConfigError(
                f"Invalid value for `on_step`: {self.on_step!r:.60}.",
                "Pass a function to call before each step of a round.",
            )
        if inspect.iscoroutinefunction(self.on_step):  # Nothing would await it.
            raise ConfigError(
                "`on_step` must not be an async function.", "Define it with `def` instead of `async def`."
            )
        if not isinstance(self.max_ipfs_peers, Real) or self.max_ipfs_peers < 0:
            raise ConfigError(
                f"Invalid value for `max_ipfs_peers`: {self.max_ipfs_peers!r:.60}.",
                "Pass the number of outside IPFS nodes that may connect, or 0 for none.",
            )
        require_true_or_false("mdns", self.mdns)
        if not isinstance(self.extensions, Sequence) or not all(map(_is_extension, self.extensions)):
            raise ConfigError(
                f"Invalid value for `extensions`: {self.extensions!r:.60}.",
                "Pass a list of instances, not classes, whose method `start` is not async. "
                "See docs/guides/advanced/extensions.md.",
            )
        if self.max_storage_mb is not None:
            object.__setattr__(self, "max_storage_mb", parse_integer_option("max_storage_mb", self.max_storage_mb))
        if self.ipfs is not None:
            from swarmp2p.dataplane.content.kubo import parse_api_address  # Its HTTP client is slow to import.

            parse_api_address(self.ipfs)
            if self.content is not None:
                raise ConfigError(
                    "`ipfs` cannot be combined with `content`, because it publishes from the default content store.",
                    "Omit one of them.",
                )
        for name in ("listen", "announce"):
            value = getattr(self, name)
            addresses = (value,) if isinstance(value, str) or not isinstance(value, Iterable) else tuple(value)
            if not all(isinstance(address, str) for address in addresses):
                raise ConfigError(
                    f"Invalid value for `{name}`: {value!r:.60}.",
                    'Pass a list of network addresses, such as ["0.0.0.0:4001"].',
                )
            object.__setattr__(self, name, addresses)

    def local_settings(self, stored: PeerSettings) -> PeerSettings:
        """Return `settings`, or without them the manifest's `stored` ones. Facts that `settings` leaves unset are kept."""
        if self.settings is None:
            return stored
        facts = {name: getattr(self.settings, name) or getattr(stored, name) for name in SWARM_FACTS}
        return replace(self.settings, **facts)

    def disclosure(self, manifest: Manifest) -> EvaluationDisclosureSettings:
        """Return the settings for which evaluation results and which local model this member shares with the others, as
        selected by the options `share_results`, `share_local_model` and `local_model`.

        Raises:
            ConfigError: If the options conflict with the swarm's agreed settings, or the file `local_model` does not
                exist.
        """
        has_budget = LearnerCapabilities(self.learner).privacy_budget is not None
        settings = resolve_evaluation_disclosure(
            manifest, self.share_results, self.share_local_model, trains=self.learner is not None, has_budget=has_budget
        )
        local_model_path = None if self.local_model is None else expand_user(self.local_model)
        if local_model_path is not None and not local_model_path.is_file():
            raise ConfigError(
                f"The model file {self.local_model} does not exist.",
                "Set `local_model` to the path of a safetensors file.",
            )
        return replace(settings, local_model=local_model_path)

    def read_invitation(self) -> Invitation | None:
        """Return the invitation, loading it from its file if necessary. This call blocks.

        Raises:
            InvitationRefused: If the file does not contain an invitation.
        """
        if self.invitation is None or isinstance(self.invitation, Invitation):
            return self.invitation
        return Invitation.load(Path(self.invitation).expanduser())


class _LearnerWeight:
    """The default weight function, which reads `learner.weight`."""

    def __init__(self, learner: Learner) -> None:
        self._capabilities = LearnerCapabilities(learner)
        if (declared := self._capabilities.declared_weight) is None:
            raise ConfigError(
                "Invalid value for `weight`: it is missing, and the learner has no attribute of that name.",
                "Set either one to a positive integer (the number of local samples).",
            )
        if not callable(declared):
            parse_integer_option("weight", declared, minimum=0)

    def __call__(self) -> Any:
        return self._capabilities.read_weight()


def _call_integer_option_function(function: Callable[[], int], name: str, source: str, minimum: int = 1) -> int:
    """Call a user's function for the count option `name`. Raise `LearnerFailed` if it fails or returns no count."""
    try:
        return parse_integer_option(name, function(), minimum)
    except ConfigError as error:
        raise LearnerFailed(f"{source} failed. {error.args[0]}", error.hint) from None
    except Exception as error:
        raise wrap_learner_error(error, source) from error


class BatchesPerRoundProvider:
    """The provider of the number of batches that this member trains per round (its interval): a constant, a function,
    an adaptive value, or the swarm's default.
    """

    def __init__(self, option: SyncIntervalOption, manifest_interval: int) -> None:
        self._option = option
        self._manifest_interval = manifest_interval
        self._step = 0
        self._last_reported_head: Digest | None = None
        self._warned = False

    def batches_for_round(self, round_: int, report: ModelValidationReport | None) -> int:
        """Return the number of batches to train for a round. Call this in the thread that runs the user's training
        code.

        If the number is adaptive, it is adjusted once for each merged model for which this member reports a validation
        result.

        Raises:
            LearnerFailed: If the user's function fails or does not return a positive integer.
        """
        if self._option == "adaptive":
            if report is not None and report.head != self._last_reported_head:
                self._last_reported_head = report.head
                self._adapt(report.flags)
            return scale_sync_interval(self._manifest_interval, self._step)
        if not callable(self._option):
            return self._option or self._manifest_interval
        return _call_integer_option_function(
            partial(self._option, round_), "sync_interval", f"In round {round_}, the `sync_interval` function"
        )

    def _adapt(self, flags: ValidationReportFlag) -> None:
        if flags & ValidationReportFlag.HAS_REPORT:
            self._step = next_sync_interval_exponent(self._step, bool(flags & ValidationReportFlag.IMPROVED))
        elif not self._warned:
            self._warned = True
            _log.warning(
                'sync_interval="adaptive" cannot adjust the number of batches per round while evaluate() returns no metric'
            )


def round_to_two_significant_digits(number: int) -> int:
    """Round a sample count to two significant digits.

    The count is the aggregation weight of a member's update, which the blockchain stores forever. It should not reveal
    individual records.
    """
    return round(number, min(0, 2 - len(str(number))))


def describe_excessive_weight(weight: int, max_weight: int) -> tuple[str, str]:
    """Return the problem and the hint of the error for a weight that the member's invitation does not allow."""
    return (
        f"The aggregation weight {weight} exceeds the maximum of {max_weight} in this member's invitation.",
        "Pass a smaller `weight`, or ask for an invitation with a larger --max-weight, for which the founder of an app "
        "or a fleet calls limit_weight() or runs `swarmp2p fleet --weight-limit`.",
    )


def require_weight_within_limit(weight: int, max_weight: int, *, is_rounded: bool = False) -> int:
    """Return the weight of an update, or raise `LearnerFailed` if it exceeds the limit in the member's invitation.

    A weight that `is_rounded` to two significant digits may exceed a limit that the exact one keeps, and counts as that.
    """
    is_rounded_up = is_rounded and weight == round_to_two_significant_digits(max_weight)
    if weight > max_weight and not is_rounded_up:
        raise LearnerFailed(*describe_excessive_weight(weight, max_weight))
    return min(weight, max_weight)


class ExcessiveWeight(ConfigError):
    """The error raised when a member starts with a weight that its invitation does not allow."""


class AggregationWeightProvider:
    """The provider of the weight with which this member's model update counts in the aggregation, usually its number of
    samples. It wraps a constant or a function, and is queried once per update.
    """

    def __init__(self, option: AggregationWeightOption, *, is_paced: bool = False) -> None:
        self._option = option
        self.is_read_first = callable(option) and (is_paced or isinstance(option, _LearnerWeight))
        """Whether the weight is read before the training, which may empty a buffer.

        Released programs expect one call of their function after it, so that changes only once it has returned 0.
        """
        self._before_training = 0

    def _read(self) -> int:
        assert callable(self._option)
        weight = _call_integer_option_function(self._option, "weight", "The `weight` function", minimum=0)
        self.is_read_first |= weight == 0
        return weight

    @property
    def known_weight(self) -> int:
        """The weight of the next update if it is known before the training, or else 0."""
        return self._before_training if callable(self._option) else self._option

    def has_new_data(self) -> bool:
        """Read the weight for the next update, and return whether it is positive. Call this in the learner's thread."""
        self._before_training = self._read()
        return self._before_training > 0

    def next_weight(self, *, has_trained: bool = True) -> int:
        """Return the aggregation weight, usually the number of samples, of the model update that is being created. Call
        this in the thread that runs the user's training code.

        Args:
            has_trained: Whether the update has new training.

        Returns:
            The weight, which is 0 if the member has no data.

        Raises:
            LearnerFailed: If the user's function fails, or does not return a count.
        """
        if not callable(self._option):
            return self._option
        weight = self._before_training
        # A training loop's weight depends on what it has trained, and a learner may have just spent its budget.
        if not (weight and has_trained) or hasattr(self._option, "declared"):
            weight = self._read() or weight
        return weight
