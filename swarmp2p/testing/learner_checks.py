"""The conformance check for an app's learner."""

from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, Unpack

from swarmp2p.common.file_names import INITIAL_MODEL_FILE
from swarmp2p.common.tracebacks import simplify_user_facing_errors
from swarmp2p.control.terms.draft import Draft
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.ml.merge.method_tensors import AUTO_TENSORS
from swarmp2p.ml.merge.registry import rule_from_id
from swarmp2p.ml.merge.tensors import load_model_as_arrays_or_file, read_schema
from swarmp2p.ml.privacy.trial import Trial
from swarmp2p.peer.hosting.keywords import CreateKeywords, DraftWithDefaults
from swarmp2p.peer.hosting.swarm_draft import SwarmDraft
from swarmp2p.peer.learner import Learner, LearnerThread
from swarmp2p.peer.method_choice import with_swarm_method
from swarmp2p.peer.options import require_known_keywords
from swarmp2p.peer.state.model_files import save_learner_weights
from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities
from swarmp2p.testing.memory_swarm import MemorySwarm, open_memory_swarm
from swarmp2p.testing.round_checks import DEFAULT_TIMEOUT, MEMBER_NAMES, ROUNDS, check_rounds, failing_as_assertion
from swarmp2p.testing.running import run_blocking

_NOT_PASSED_ON = ("members", "every", "weight", "content", "ipfs")


def check_learner(
    make: Callable[[int], Learner], *, timeout: float = DEFAULT_TIMEOUT, **options: Unpack[CreateKeywords]
) -> None:
    """Check that a learner works in a swarm, also after a restart. This call blocks, and needs no chain or port.

    Real peers merge one round in memory, restart with new learners, and merge another. As in any swarm, they call each
    learner from a worker thread. The check then verifies that `set_weights` replaces every tensor that `get_weights`
    returns, unless the learner has `shares_statistics` or `manages_rounds`. It discards the models, and spends none of a
    dataset's privacy budget.

    Args:
        make: A function that returns a new learner for a member's number, which starts at 0. It is called again for
            the restart.
        timeout: The seconds within which both rounds must finish. Skipped pauses and CPU time count.
        **options: Your app's arguments of `SwarmPeer.create`, such as `metric` and `rule`. `members` defaults to 3. The
            check always merges two rounds of all members' updates, and ignores `every`, `weight`, `content` and `ipfs`.

    Raises:
        AssertionError: At the first check that fails. An error of a peer or a learner is its cause.
        ConfigError: If `make` is not a function, or `create` would refuse one of the swarm's settings.

    Example:
        ```python
        check_learner(lambda number: MyLearner(SHARDS[number]), metric="loss")
        ```
    """
    require_known_keywords("check_learner", options, CreateKeywords)
    if not callable(make):
        raise ConfigError(
            f"`make` must be a function that returns a new learner, not {type(make).__name__}.",
            "Pass one that takes the member's number, as in check_learner(lambda number: MyLearner(…)).",
        )
    arguments: dict[str, Any] = {name: value for name, value in options.items() if name not in _NOT_PASSED_ON}
    draft = DraftWithDefaults.of(options.get("draft"), members=len(MEMBER_NAMES))
    count = SwarmDraft({**options, "draft": draft}).build(bytes(20)).initial_members
    names = tuple(str(number) for number in range(count))
    arguments |= {"rounds": ROUNDS, "min_updates": count}
    arguments["draft"] = Draft.read(options.get("draft")).without("members", "every")

    async def check() -> None:
        async with AsyncExitStack() as stack:
            stack.enter_context(Trial().activate())  # The learners then never open a real privacy ledger.
            with failing_as_assertion("The learner cannot found a swarm"):
                swarm = await stack.enter_async_context(open_memory_swarm(make(0), names, **arguments))
            learner, *_ = await check_rounds(swarm.peer, names, make, timeout)
            if not LearnerCapabilities(learner).shares_statistics:
                await _check_final_model(swarm, names[0], learner, make(0))

    with simplify_user_facing_errors():
        run_blocking(check)


async def _check_final_model(swarm: MemorySwarm, founder: str, trained: Learner, new: Learner) -> None:
    """Load the final model into both learners. They are compared with each other, because a learner may re-encode it."""
    final = swarm.stores[founder].path(swarm.chain.model.state().head)
    schema = rule_from_id(swarm.manifest.rule).weights_schema(read_schema(final))

    async def load_and_save(learner: Learner, name: str) -> Path:
        path = swarm.folder / f"{name}.safetensors"

        def call(own: Learner) -> None:
            own = with_swarm_method(own, schema)
            scratch = path.with_suffix(".copy")
            own.set_weights(load_model_as_arrays_or_file(own.get_weights(), final, schema, lambda: scratch))
            save_learner_weights(own, path, schema)

        with failing_as_assertion("The learner cannot load a merged model"):
            await LearnerThread(learner).call(call)
        return path

    differing = _differing_tensors(await load_and_save(trained, "trained"), await load_and_save(new, "new"), schema)
    assert not differing, (
        f"After set_weights() with the same model, a trained and a new learner return different {', '.join(differing[:5])}"
    )
    first = swarm.folder / founder / INITIAL_MODEL_FILE
    assert _differing_tensors(first, final, schema) or LearnerCapabilities(trained).has_finished(), (
        "The merged model equals the initial one, so train() does not change what get_weights() returns"
    )


def _differing_tensors(one: Path, other: Path, schema: ModelFileSchema) -> list[str]:
    def read(path: Path, name: str) -> bytes:
        tensor = tensors[path][name]
        with path.open("rb") as file:
            file.seek(tensor.start)
            return file.read(tensor.stop - tensor.start)

    tensors = {path: read_schema(path).by_name() for path in (one, other)}
    # The tensors of `auto` also describe the training so far, such as whether the optimizer has momentum.
    names = [name for name in schema.by_name() if name not in AUTO_TENSORS]
    return [name for name in names if read(one, name) != read(other, name)]
