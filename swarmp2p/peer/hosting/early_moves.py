"""The two cases in which a starting member cannot resume its swarm, and goes straight to the founder's next one.

Its experiment has been deleted, or it has been restarted with the code for a model that has grown.
"""

import math
from contextlib import suppress

import trio

from swarmp2p import timeouts
from swarmp2p.common.experiment_names import current_experiment
from swarmp2p.common.home import Home
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.roster import Roster
from swarmp2p.core.errors import ConfigError, SwarmError
from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.ml.merge.growth import has_more_classes, has_other_network
from swarmp2p.ml.merge.registry import rule_from_id
from swarmp2p.ml.merge.tensors import infer_weights_schema, read_schema
from swarmp2p.peer.connections.ipfs import kubo_store_factory
from swarmp2p.peer.files.saved_models import list_saved_models
from swarmp2p.peer.hosting.deletion import delete_home_files, delete_stored_files
from swarmp2p.peer.hosting.following import FOUNDER_START_TIMEOUT, Follower
from swarmp2p.peer.hosting.own_history import is_on_embedded_chain
from swarmp2p.peer.learner import LearnerThread
from swarmp2p.peer.options import PeerOptions
from swarmp2p.peer.startup import open_content_store
from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities


async def leave_deleted_experiment(
    home: Home, terms: Manifest, roster: Roster, options: PeerOptions, follower: Follower
) -> None:
    """Delete the home's present experiment, and wait until the member can follow its founder."""
    await trio.to_thread.run_sync(delete_home_files, home, roster, terms.contract)
    content = options.content if options.ipfs is None else kubo_store_factory(options.ipfs)
    async with open_content_store(content, home) as store:
        await trio.to_thread.run_sync(delete_stored_files, home, roster, store)
    problem = f"The founder has deleted the experiment {current_experiment(home.path)!r}, and so has this member."
    if not follower.can_restart:
        raise ConfigError(problem, "Start it with join() or `swarmp2p run`, which follow the founder.")
    await follower.wait_for_move(f"{problem} It waits until it can follow to the next one", stays_if_refused=True)


async def follow_with_new_learner(home: Home, terms: Manifest, options: PeerOptions, follower: Follower) -> None:
    """Follow the founder if the learner does not fit the present swarm. Otherwise, its start reports the mismatch."""
    if options.learner is None or not follower.can_restart or LearnerCapabilities(options.learner).is_subprocess:
        return
    if (swarm := await trio.to_thread.run_sync(_read_weights_schema, home, terms)) is None:
        return
    try:
        own = await LearnerThread(options.learner).call(
            lambda learner: LearnerCapabilities(learner).read_weights(infer_weights_schema)
        )
    except SwarmError:
        return
    if has_more_classes(own, swarm):  # That is no mistake, so the founder is probably about to be restarted too.
        await follower.wait_for_move(
            "This member's learner has more classes than the swarm's model. It waits until the founder starts an "
            "experiment with those classes and `start_from`",
            stays_if_refused=False,
        )
    elif has_other_network(own, swarm):
        timeout = math.inf if is_on_embedded_chain(terms) else timeouts.adapt(FOUNDER_START_TIMEOUT)
        with suppress(ConfigError):
            await follower.ask_until_answered(
                timeout,
                "This member's learner does not fit the swarm's model, so it asks the founder for a newer experiment.",
            )
    else:
        return
    if follower.mismatch is not None:  # The learner fits neither swarm, and only the founder's present one matters.
        raise follower.mismatch


def _read_weights_schema(home: Home, terms: Manifest) -> ModelFileSchema | None:
    stored = [path for _, path in list_saved_models(home.path, "latest")]
    for path in (*stored, home.content / "objects" / terms.genesis.hex()):
        with suppress(SwarmError, OSError):
            if (schema := read_schema(path)).digest == terms.schema:
                return rule_from_id(terms.rule).weights_schema(schema)
    return None
