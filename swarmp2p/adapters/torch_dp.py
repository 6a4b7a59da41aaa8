"""DP-SGD for a user's own PyTorch training loop.

Opacus clips each example's gradient, and each optimizer step adds noise to their sum.
"""

import hashlib
import logging
import warnings
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import numpy as np
import torch
from opacus.data_loader import wrap_collate_with_empty
from opacus.grad_sample import GradSampleHooks
from opacus.optimizers import DPOptimizer
from opacus.validators import ModuleValidator
from torch.nn.modules.batchnorm import _BatchNorm
from torch.utils.data import DataLoader, IterableDataset, RandomSampler, Sampler, SequentialSampler

from swarmp2p.adapters.torch_batches import discard_persistent_workers
from swarmp2p.adapters.torch_wrappers import unwrap_module
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.privacy.accountant import PrivacyAccountant
from swarmp2p.ml.privacy.budget import PrivacyBudget
from swarmp2p.ml.privacy.secure_rng import SecureRng, to_open_unit_interval

_log = logging.getLogger(__name__)

DATASET_FINGERPRINT_SAMPLE_SIZE, MAX_DATASET_FINGERPRINT_HASHES = 256, 64
"""The number of examples that are hashed, and the number of those hashes that are stored beside a privacy ledger."""


class PoissonBatchSampler(Sampler[list[int]]):
    """A batch sampler that includes each example independently with the same probability, so batch sizes vary."""

    def __init__(self, examples: int, rate: float, batches: int, rng: SecureRng) -> None:
        self.examples, self._batches = examples, batches
        self._rng = rng
        self.rate = rate
        self.batches_drawn = 0
        """The number of batches sampled so far, including those that the loader has only prefetched."""

    def resize(self, examples: int, rate: float, batches: int) -> None:
        """Sample from a dataset of another size from now on."""
        self.examples = examples
        self.rate = rate
        self._batches = batches

    def __len__(self) -> int:
        return self._batches

    def __iter__(self) -> Iterator[list[int]]:
        for _ in range(self._batches):
            self.batches_drawn += 1
            yield np.flatnonzero(self._rng.uniform(self.examples) < self.rate).tolist()


class _PoissonLoader(DataLoader[Any]):
    """A copy of a `DataLoader` that uses Poisson sampling, and follows the size of its dataset.

    The budget is charged for the initial sampling rate, so the rate never exceeds it. It falls as the dataset grows,
    which keeps the batch size and can only lower the privacy loss.
    """

    def __init__(self, original: DataLoader[Any], sampler: PoissonBatchSampler, **options: Any) -> None:
        super().__init__(original.dataset, batch_sampler=sampler, **options)
        self._original = original
        self._poisson_sampler = sampler
        self._max_rate = sampler.rate

    def __iter__(self) -> Iterator[Any]:  # type: ignore[override]
        self._follow_size()
        batches = super().__iter__()
        for _ in range(len(self)):
            if self._follow_size():  # Worker processes have prefetched batches from their copies of the old dataset.
                batches = super().__iter__()
            try:
                yield next(batches)
            except StopIteration:
                return

    def _follow_size(self) -> bool:
        """Adapt the sampler to the dataset, and return whether its size has changed."""
        original: Any = self._original
        examples = len(original.dataset)
        if examples == self._poisson_sampler.examples:
            return False
        rate = min(self._max_rate, original.batch_size / max(1, examples))
        self._poisson_sampler.resize(examples, rate, len(original))
        discard_persistent_workers(self)
        return True


def make_poisson_loader(data: DataLoader[Any], rng: SecureRng) -> tuple[DataLoader[Any], PoissonBatchSampler]:
    """Return a copy of a `DataLoader` that uses Poisson sampling, along with its sampler.

    Raises:
        ConfigError: If the loader has a custom sampler, an iterable or empty dataset, or no batch size.
    """
    has_default_sampler = isinstance(data, DataLoader) and type(data.sampler) in (RandomSampler, SequentialSampler)
    if not has_default_sampler or isinstance(data.dataset, IterableDataset) or not data.batch_size:
        raise ConfigError(
            "Differential privacy requires uniform sampling, so the data must be a DataLoader over a map-style "
            "dataset with the default sampler.",
            "Pass DataLoader(dataset, batch_size=…, shuffle=True) without a custom sampler.",
        )
    dataset: Any = data.dataset
    examples = len(dataset)
    if not examples:
        raise ConfigError(
            "The dataset is empty, so the sampling rate of differentially private training cannot be chosen.",
            "Start the private training once the dataset has examples. It may grow afterward.",
        )
    sampler = PoissonBatchSampler(examples, min(1.0, data.batch_size / examples), len(data), rng)
    collate = wrap_collate_with_empty(collate_fn=data.collate_fn)
    collate([dataset[0]])  # This call teaches the collate function the structure of an empty batch.
    copied_options = ("num_workers", "pin_memory", "timeout", "worker_init_fn", "prefetch_factor", "persistent_workers")
    options = {name: getattr(data, name) for name in (*copied_options, "multiprocessing_context", "generator")}
    return _PoissonLoader(data, sampler, collate_fn=collate, **options), sampler


def fingerprint_dataset(dataset: Any) -> frozenset[str]:
    """Return the smallest hashes of up to `DATASET_FINGERPRINT_SAMPLE_SIZE` evenly spaced examples.

    Two datasets that have many examples in common will share some of these hashes.
    """
    count, hashes = len(dataset), set[str]()
    for index in range(0, count, -(-count // DATASET_FINGERPRINT_SAMPLE_SIZE)):
        # Random transforms must not change the training script's random state. `torch.manual_seed` would seed every GPU.
        gpus = [torch.cuda.current_device()] if torch.cuda.is_initialized() else []  # type: ignore[no-untyped-call]
        with torch.random.fork_rng(devices=gpus):
            torch.default_generator.manual_seed(0)
            if gpus:
                torch.cuda.manual_seed(0)
            parts = dataset[index]
        content = b"".join(map(_value_bytes, parts if isinstance(parts, tuple | list) else (parts,)))
        hashes.add(hashlib.blake2b(content, digest_size=16).hexdigest())
    return frozenset(sorted(hashes)[:MAX_DATASET_FINGERPRINT_HASHES])


def _value_bytes(part: Any) -> bytes:
    """Return the values in a part of an example, on any device. Ledgers store their hashes, so they must not change."""
    if isinstance(part, torch.Tensor):
        part = (part.float() if part.dtype == torch.bfloat16 else part).numpy(force=True)
    elif isinstance(part, Mapping):
        return b"".join(_value_bytes(part[key]) for key in sorted(part, key=str))
    elif isinstance(part, tuple | list) and any(isinstance(each, torch.Tensor | Mapping) for each in part):
        return b"".join(map(_value_bytes, part))
    return np.asarray(part).tobytes()


def require_dp_compatible(model: torch.nn.Module) -> None:
    """Raise `ConfigError` if a layer mixes examples, or Opacus cannot compute the model's per-example gradients."""
    if unwrap_module(model) is not model:
        raise ConfigError(
            f"Differential privacy needs per-example gradients, which cannot be computed through a "
            f"{type(model).__name__} wrapper.",
            "Pass the underlying model, without torch.compile, a data-parallel wrapper or your own PrivacyEngine.",
        )
    for name, module in model.named_modules():
        validate = ModuleValidator.VALIDATORS.get(type(module))
        if isinstance(module, _BatchNorm) or (validate and validate(module)):
            type_name, fixer = type(module).__name__, ModuleValidator.FIXERS.get(type(module))
            replacement = str(fixer(module)) if fixer else "a layer that Opacus supports"
            if "\n" in replacement:  # Opacus's own replacement layers have submodules, so they print on several lines.
                replacement = f"opacus.layers.DP{type_name} (which takes the same arguments)"
            raise ConfigError(
                f"{name or 'The model'} is a {type_name} layer, which is incompatible with differential privacy.",
                f"Replace it with {replacement} at every site.",
            )
    if errors := GradSampleHooks.validate(model):
        raise ConfigError(
            f"The model is incompatible with differential privacy: {errors[0]}",
            "If a layer has both buffers and trainable parameters, move its buffers into a separate submodule.",
        )


def _require_optimizer_matches_model(model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> None:
    """Raise `ConfigError` unless the optimizer trains all trainable parameters of the model and no foreign ones."""
    trained = {parameter for group in optimizer.param_groups for parameter in group["params"]}
    for name, parameter in model.named_parameters():
        if parameter.requires_grad and parameter not in trained:
            raise ConfigError(
                f"Differential privacy requires the optimizer to cover all trainable parameters, but {name} is missing.",
                "Add the parameter to the optimizer, or freeze it with requires_grad_(False).",
            )
    if trained - set(model.parameters()):
        raise ConfigError(
            "The optimizer has parameters that do not belong to the model, so differential privacy cannot cover them.",
            "Register those parameters in the model.",
        )


class _SecureNoiseOptimizer(DPOptimizer):  # type: ignore[misc]  # opacus has no types
    """An Opacus optimizer that draws its noise from a generator that nobody can predict."""

    def __init__(self, optimizer: torch.optim.Optimizer, rng: SecureRng, **options: Any) -> None:
        super().__init__(optimizer, **options)
        self._secure_rng = rng

    def add_noise(self) -> None:
        """Add noise to each sum of clipped gradients before it is rounded, so that rounding reveals nothing about it."""
        for parameter in self.params:
            total = parameter.summed_grad
            random_bits = torch.from_numpy(self._secure_rng.integers(total.numel())).to(total.device)
            noise = torch.special.ndtri(to_open_unit_interval(random_bits.double())).view_as(total)
            noise *= self.noise_multiplier * self.max_grad_norm
            parameter.grad = noise.add_(total).to(parameter.dtype).view_as(parameter)


class DifferentialPrivacyHooks:
    """A set of hooks that makes each step of a user's optimizer differentially private.

    The user keeps training with the same model and optimizer, but on the batches of the `data` attribute.

    Args:
        budget: The privacy budget.
        model: The model to train.
        optimizer: The optimizer that trains the model.
        data: The original loader of the training data.
        due: A function that returns how many more steps are to be trained now, or 0 for none.
        round_: A function that returns the swarm's current round, which is recorded in the ledger.
        steps: The planned total number of steps, unless the budget sets it. With None, call `account.plan_steps`
            before the first step.

    Raises:
        ConfigError: If the model, optimizer or data is not supported, or the ledger cannot be used.
    """

    def __init__(
        self,
        budget: PrivacyBudget,
        model: torch.nn.Module,
        optimizer: torch.optim.Optimizer,
        data: DataLoader[Any],
        *,
        due: Callable[[], int],
        round_: Callable[[], int] = lambda: 0,
        steps: int | None = None,
    ) -> None:
        require_dp_compatible(model)
        _require_optimizer_matches_model(model, optimizer)
        rng = SecureRng()
        self.data, self._sampler = make_poisson_loader(data, rng)
        self._steps_due, self._round = due, round_
        self._steps_taken = 0
        self._reserved_steps = 0
        """The number of remaining steps that have already been charged to the budget."""
        examples, rate = self._sampler.examples, self._sampler.rate
        hashes = frozenset[str]() if budget.data is None else fingerprint_dataset(data.dataset)
        self.account = PrivacyAccountant(budget, examples=examples, rate=rate, steps=steps, hashes=hashes)
        """The accountant that charges the training steps to the privacy budget."""
        self._delta = budget.delta_of(examples)
        self._has_warned_about_delta = self._delta * examples >= 1  # The accountant has warned in that case.
        # PyTorch warns about this hook when a model's input needs no gradient, although the hook works correctly.
        warnings.filterwarnings("ignore", "Full backward hook is firing", UserWarning)
        self._hooks = GradSampleHooks(model)
        self._hooks.forbid_grad_accumulation()
        batch_size, noise = rate * examples, self.account.noise
        self._dp_optimizer = _SecureNoiseOptimizer(
            optimizer, rng, noise_multiplier=noise, max_grad_norm=budget.max_grad_norm, expected_batch_size=batch_size
        )
        self._model = model
        self._versions = self._parameter_versions()
        self._handles = [
            optimizer.register_step_pre_hook(self._before_step),
            optimizer.register_step_post_hook(self._after_step),
        ]

    def _before_step(self, optimizer: torch.optim.Optimizer, args: Any, kwargs: Any) -> None:
        if any(callable(argument) for argument in (*args, *kwargs.values())):
            raise ConfigError(
                "optimizer.step(closure) is not supported with differential privacy.",
                "Call backward(), and then step() without a closure.",
            )
        if any(getattr(module, "activations", None) for module in self._model.modules()):
            raise ConfigError(
                "The model ran a forward pass with gradients enabled but no backward pass, which is not "
                "supported with differential privacy.",
                "Wrap evaluation and other inference code in `with torch.no_grad():`.",
            )
        if self._charge_step():
            self._dp_optimizer.expected_batch_size = self._sampler.rate * self._sampler.examples
            self._dp_optimizer.noise_multiplier = self.account.noise
            self._warn_if_delta_is_outgrown()
            self._dp_optimizer.pre_step()
            return
        for parameter in self._dp_optimizer.params:
            parameter.grad = None

    def _warn_if_delta_is_outgrown(self) -> None:
        if self._delta * self._sampler.examples >= 1 and not self._has_warned_about_delta:
            self._has_warned_about_delta = True
            _log.warning(
                "The dataset has grown to %d examples, for which the privacy budget's delta=%g is too large: the "
                "guarantee would allow one example to be disclosed completely. Pass PrivacyBudget(…, delta=…) with a "
                "value far below 1 / (the largest number of examples that you expect).",
                self._sampler.examples,
                self._delta,
            )

    def _after_step(self, *_: Any) -> None:
        for parameter in self._dp_optimizer.params:
            parameter.grad_sample = parameter.summed_grad = None
        self._versions = self._parameter_versions()

    def _parameter_versions(self) -> list[int]:
        """Return the number of times each parameter has been written to."""
        return [parameter._version for parameter in self._dp_optimizer.params]

    def was_bypassed(self) -> bool:
        """Return whether something other than the differentially private optimizer has trained the model since the last
        step.
        """
        has_pending_gradients = any(
            getattr(parameter, "grad_sample", None) is not None for parameter in self._dp_optimizer.params
        )
        return has_pending_gradients and self._parameter_versions() != self._versions

    def close(self) -> None:
        """Remove all hooks from the model and the optimizer."""
        for handle in self._handles:
            handle.remove()
        self._hooks.remove_hooks()

    def _charge_step(self) -> bool:
        """Count an optimizer step, and return whether the differential privacy budget allows it. All steps until the
        next merge are charged in advance.
        """
        self._steps_taken += 1
        if self._steps_taken > self._sampler.batches_drawn:
            raise ConfigError(
                "With differential privacy, each optimizer step needs a new batch from the private data loader, "
                "but this step had none.",
                "Iterate over the loader that make_private() returned, and call step() once per batch.",
            )
        steps_due = self._steps_due()
        if steps_due and not self._reserved_steps:
            self._reserved_steps = self.account.spend(steps_due, self._round())
        if not steps_due or not self._reserved_steps:
            return False
        self._reserved_steps -= 1
        return True

    def note_update(self) -> None:
        """Record in the log of differential privacy spending (the ledger) that model weights are about to be submitted
        to the swarm.
        """
        self.account.record_update(self._round())

    def require_private(self) -> None:
        """Raise `ConfigError` if the last batch was trained without a differentially private optimizer step."""
        if self.was_bypassed():
            raise ConfigError(
                "The model was updated without the differentially private optimizer, so its weights could leak "
                "training examples.",
                "Call step() only on the optimizer that you passed to make_private() or to the learner.",
            )
