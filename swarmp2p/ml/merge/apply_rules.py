"""Apply rules, which determine the weights that a peer resumes training from after a merge (docs/concepts/aggregation.md).

An apply rule is not part of the merge. Each peer computes it locally, so the result need not be identical on other
machines, and nobody can verify it. Members still agree on the rule, because members that mix in their own weights
differently would be running different algorithms.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import ClassVar

import numpy as np

from swarmp2p.common.files import open_atomic_write
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.merge.buffers import non_trainable_tensor_names
from swarmp2p.ml.merge.chunk_layout import iter_tensor_element_batches, read_in_compute_dtype
from swarmp2p.ml.merge.floats import FLOATS, TensorElementArray, limit, narrow
from swarmp2p.ml.merge.mean_kernels import MEAN_KERNELS_BY_DTYPE
from swarmp2p.ml.merge.rule import format_rule_id, parse_rule_id, strip_rule_whitespace_and_semicolon
from swarmp2p.ml.merge.rule_parameters import (
    Parameter,
    RuleParameterValue,
    format_merge_rule_parameter,
    parse_merge_rule_parameters,
)
from swarmp2p.ml.merge.tensors import memory_map_model_file, read_schema


class MergedModelAdoptionRule:
    """The base class of apply rules, which determine the weights that a peer resumes training from after a merge.

    It is also the rule `replace/1`, which trains from the merged model unchanged.

    This is the behavior of federated averaging. Subclasses combine the merged model with the learner's own weights or
    with the previous merged model.
    """

    NAME: ClassVar[str] = "replace"
    PARAMETERS: ClassVar[tuple[Parameter, ...]] = ()
    replaces_weights = True
    """Whether the merged model replaces the local weights, in which case `mix` is not needed."""
    heads = 0
    """The number of earlier models that `extrapolate` uses, or 0 if `mix` uses the learner's weights."""

    def __init__(self, *values: RuleParameterValue) -> None:
        """Set the parameters in the order of `PARAMETERS`, and use the defaults for omitted ones.

        Raises:
            ConfigError: A value is out of range.
        """
        texts = {
            parameter.name: format_merge_rule_parameter(value)
            for parameter, value in zip(self.PARAMETERS, values, strict=False)
        }
        self._parameters = parse_merge_rule_parameters(self.NAME, self.PARAMETERS, texts)
        self.id = format_rule_id(
            self.NAME, 1, {name: format_merge_rule_parameter(value) for name, value in self._parameters.items()}
        )
        """The rule's name, version and parameters, in the format of a merge rule ID."""

    def mix(self, other: Path, merged: Path, out: Path) -> None:
        """Write the weights from which training resumes.

        The file is written atomically, and only one batch of elements is held in memory.

        Args:
            other: The learner's weights before it validates the merged model, or the previous merged model if `heads`
                is 1. Tensors of `merged` that this file lacks are omitted.
            merged: The merged model.
            out: The file to write.
        """
        raise NotImplementedError(
            "`mix` is not implemented, because this rule replaces the local weights with the aggregated model "
            "instead of mixing the two"
        )

    def extrapolate(self, ancestors: Sequence[Path], merged: Path, out: Path, *, rows: int = 0) -> None:
        """Write the weights from which training resumes, given one to `heads` predecessors of `merged`, newest first.

        `rows` is the sum of the members' weights, or 0 if that is unknown.
        """
        self.mix(ancestors[0], merged, out)


class ElasticAveragingRule(MergedModelAdoptionRule):
    """The rule `elastic/1;alpha=…` for resuming training after a merge, which moves the local weights part of the way
    toward the merged model.

    It computes y = x + alpha (z - x) for local weights x and merged weights z. Integers and bools are taken from z.

    This is the local step of elastic averaging (S. Zhang, A. Choromanska, Y. LeCun, "Deep learning with elastic
    averaging SGD", 2015, equation 5 with alpha = eta rho). Members stay apart and explore, tied to the center z by a
    spring. The merge is the center's own step. A peer that starts without local weights uses the merged model
    unchanged.
    """

    NAME = "elastic"
    PARAMETERS = (Parameter("alpha", 0.5, 0, 1, above=True),)
    replaces_weights = False

    def mix(self, other: Path, merged: Path, out: Path) -> None:
        alpha = self._parameters["alpha"]
        blend_model_files(out, lambda x, z: x + (z - x) * x.dtype.type(alpha), other, merged)


class NesterovMomentumRule(MergedModelAdoptionRule):
    """The rule `nesterov/1;momentum=…` for resuming training after a merge, which extrapolates the merged model along
    its last step.

    It computes y = z + momentum (z - g) for the merged model z and the previous merged model g. Non-trainable tensors
    are taken from z.

    This is Nesterov momentum across merges, as in DiLoCo (A. Douillard et al., "DiLoCo: distributed low-communication
    training of language models", 2023). Members start from where the model is heading, and their gradients correct that
    estimate. It needs neither state nor a special merge rule: the mean of the members' results is the next model, and a
    median can replace the mean.
    """

    NAME = "nesterov"
    PARAMETERS = (Parameter("momentum", 0.9, 0, 1, above=True, below=True),)
    replaces_weights = False
    heads = 1

    def mix(self, other: Path, merged: Path, out: Path) -> None:
        extrapolate_model(other, merged, out, float(self._parameters["momentum"]))


def extrapolate_model(
    previous: Path,
    merged: Path,
    out: Path,
    momentum: float,
    floors: Mapping[str, float] | None = None,
    followers: Collection[str] = (),
) -> None:
    """Write `merged` plus `momentum` times the change of its trainable tensors and of `followers` since `previous`.

    `floors` is passed to `blend_model_files`.
    """
    untrained_names = non_trainable_tensor_names(read_schema(merged)).difference(followers)
    blend_model_files(
        out, lambda g, z: z + (z - g) * z.dtype.type(momentum), previous, merged, unmixed=untrained_names, floors=floors
    )


MODEL_ADOPTION_RULES_BY_NAME: Mapping[str, type[MergedModelAdoptionRule]] = {
    rule.NAME: rule for rule in (MergedModelAdoptionRule, NesterovMomentumRule, ElasticAveragingRule)
}
"""All apply rules by name."""


class LocalTrainingDeltaRebaser:
    """A helper that carries local training over to a merged model, by adding the weight change since some base weights.

    It computes y = z + (x - g) for local weights x, merged weights z and base weights g. Non-trainable tensors are
    taken from z.
    """

    def __init__(self, base: Path) -> None:
        self._base = base

    def mix(self, own: Path, merged: Path, out: Path) -> None:
        """Write to `out` the `merged` model plus the difference between the local weights `own` and the base weights
        from which they were trained.
        """
        blend_model_files(
            out,
            lambda x, z, g: x - g + z,
            own,
            merged,
            self._base,
            unmixed=non_trainable_tensor_names(read_schema(own)),
        )


def blend_model_files(
    out: Path,
    formula: Callable[..., TensorElementArray],
    own: Path,
    merged: Path,
    *others: Path,
    unmixed: Collection[str] = (),
    floors: Mapping[str, float] | None = None,
) -> None:
    """Write a model with the schema of `own` by applying `formula` to the floats of all input files.

    The formula receives the elements in the float dtype used for arithmetic. Integers, bools and the tensors named in
    `unmixed` are copied from `merged`. The tensors in `floors` keep at least that share of each element of `merged`. The
    file is written atomically, and only one batch of elements is held in memory.
    """
    files = [memory_map_model_file(path) for path in (own, merged, *others)]
    schema = files[0].schema
    with open_atomic_write(out, flush=False) as file:  # No restart needs it, so the round does not wait for the disk.
        file.write(schema.head)
        for part in iter_tensor_element_batches(schema):
            dtype, stored = part.tensor.dtype, files[1].read(part)
            if dtype in FLOATS and part.tensor.name not in unmixed:
                stored = np.empty(part.count, MEAN_KERNELS_BY_DTYPE[dtype][0])
                with np.errstate(all="ignore"):
                    mixed = formula(*(read_in_compute_dtype(part, source) for source in files))
                    if floors and part.tensor.name in floors:
                        mixed = np.maximum(mixed, read_in_compute_dtype(part, files[1]) * floors[part.tensor.name])
                    limit(dtype, mixed)
                    narrow(dtype, mixed, stored)
            file.write(np.ascontiguousarray(stored).data)


def parse_model_adoption_rule(text: str, *, complete: bool = True) -> MergedModelAdoptionRule:
    """Parse an ID such as `replace/1` into the rule that determines the weights from which a peer resumes training
    after a merge (an apply rule).

    Args:
        text: The rule ID.
        complete: Whether the ID must be written in full. Pass False for the configuration of a swarm that is not
            founded yet, which may omit the version and parameters.

    Raises:
        ConfigError: The rule, its version or a parameter is unknown or invalid, or the ID is incomplete.
    """
    rule_id = text if complete else strip_rule_whitespace_and_semicolon(text)
    if not complete and "/" not in rule_id:
        name, _, tail = rule_id.partition(";")
        rule_id = f"{name}/1;{tail}" if tail else f"{name}/1"
    name, version, parameters = parse_rule_id(rule_id)
    rule_class = MODEL_ADOPTION_RULES_BY_NAME.get(name)
    if rule_class is None or (parameters and not rule_class.PARAMETERS):
        raise ConfigError(
            f"Unknown value for the `apply` setting: {text!r}.",
            'Use "replace", "nesterov;momentum=0.9" or "elastic;alpha=0.5".',
        )
    rule = rule_class(*parse_merge_rule_parameters(name, rule_class.PARAMETERS, parameters).values())
    if version != 1:
        raise ConfigError(
            f"This release of swarmp2p supports only version 1 of the `apply` rule {name}, not version {version}.",
            "Install the release of swarmp2p that the other members use.",
        )
    if complete and rule.id != text:
        raise ConfigError(f"The `apply` rule {text!r} is not in its full canonical form.", f"Write it as {rule.id!r}.")
    return rule


def mixes_local_weights_into_merged(rule: MergedModelAdoptionRule) -> bool:
    """Return whether `rule` mixes a member's local weights into the weights that it resumes training from."""
    return not rule.replaces_weights and not rule.heads


def check_training_during_merge_allowed(rule: MergedModelAdoptionRule, **settings: bool) -> None:
    """Raise `ConfigError` if `settings` enable training before a merge is final, although `rule` mixes a peer's local
    weights into the merged model.

    A peer that had trained from a model that did not become the accepted global model could not roll back, because the
    discarded weights would contain its own state. In addition, training that continued from its update would count
    twice.
    """
    for name in (name for name, enabled in settings.items() if enabled and mixes_local_weights_into_merged(rule)):
        raise ConfigError(
            f'The setting `{name}` cannot be enabled together with apply = "{rule.id}". '
            f"`{name}` starts training early, which may require a rollback. This `apply` rule mixes local weights "
            f"into the aggregated model and cannot be rolled back.",
            f"Set {name} = false in the [local] section of swarm.toml.",
        )
