"""A FastAPI service that predicts a machine's state while it trains the model in a swarm.

Start it with `uvicorn examples.service.app:app`. README.md lists the environment variables that configure it.
"""

import asyncio
import logging
import os
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, field
from typing import Annotated, Any

import numpy as np
from fastapi import FastAPI, HTTPException
from pydantic import BaseModel, Field, FiniteFloat

from examples.node.learner import (
    NUM_SENSORS,
    STATES,
    FloatArray,
    MachineState,
    initial_model,
    predict_probabilities,
    require_plausible,
)
from swarmp2p import MergedModel, SwarmError, SwarmPeer, load_merged_model

HOME = os.environ.get("SWARMP2P_HOME", "home")
IS_MANUAL = "TICKET" not in os.environ and os.path.exists(os.environ.get("MANIFEST", "swarm.toml"))
SERVED = os.environ.get("SERVE", "latest" if IS_MANUAL else "release")
"""The models that answer requests. A swarm that was set up manually has no releases."""
_log = logging.getLogger(__name__)


def open_peer(learner: MachineState) -> AbstractAsyncContextManager[SwarmPeer]:
    """Join with a ticket, or with the files of a swarm that was set up manually."""
    listen = os.environ.get("LISTEN", "0.0.0.0:4801")
    if IS_MANUAL:
        manifest = os.environ.get("MANIFEST", "swarm.toml")
        return SwarmPeer.open(
            manifest, invitation=os.environ.get("INVITATION"), home=HOME, learner=learner, listen=listen
        )
    return SwarmPeer.join(os.environ.get("TICKET"), home=HOME, learner=learner, listen=listen)


@dataclass
class Service:
    """The state that the training task and the request handlers share. They all run in one event loop."""

    weights: dict[str, FloatArray] = field(default_factory=initial_model)
    """The model that answers requests. The learner has its own weights, which change during training."""
    model: MergedModel | None = None
    """The merged model that has those weights, or None while they are untrained."""
    peer: SwarmPeer | None = None
    error: str | None = None

    def serve(self, model: MergedModel) -> None:
        """Answer with another model from now on. This is the place for a test on the service's own data."""
        self.weights = model.weights
        self.model = model

    async def train(self) -> None:
        """Take part in the swarm, and serve each release. After an error, the last model stays in service."""
        try:
            async with open_peer(await asyncio.to_thread(MachineState)) as self.peer:
                async for merged in self.peer.models(SERVED):
                    self.serve(merged)
        except Exception as error:
            _log.exception("Training has failed")
            self.error = str(error)


service = Service()


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    """Train in a background task, so that the service also starts while the swarm cannot be reached."""
    try:
        service.serve(load_merged_model(HOME, SERVED))
    except SwarmError as error:
        _log.warning("Serving the untrained model. %s", error)
    async with asyncio.TaskGroup() as tasks:
        training = tasks.create_task(service.train())
        yield
        training.cancel()


app = FastAPI(lifespan=lifespan)


class Reading(BaseModel):
    """One value from each of a machine's sensors, in the order of `SENSORS` and in the units of the training data."""

    sensors: Annotated[list[FiniteFloat], Field(min_length=NUM_SENSORS, max_length=NUM_SENSORS)]


@app.post("/predict")
async def predict(reading: Reading) -> dict[str, Any]:
    """Return the probability of each state, and the release, CID and round of the model that computed it."""
    values = np.array(reading.sensors)
    model = service.model
    if model is not None:  # The untrained model does not know the sensors' ranges.
        try:
            require_plausible(service.weights, values)
        except ValueError as error:
            raise HTTPException(422, str(error)) from None
    (probabilities,) = predict_probabilities(service.weights, values[np.newaxis])
    return {
        "probabilities": dict(zip(STATES, probabilities.tolist(), strict=True)),
        "release": model and model.release,
        "cid": model and str(model.cid),
        "round": 0 if model is None else model.training_round,
    }


@app.get("/training")
async def training_status() -> dict[str, Any]:
    """Return the swarm's progress, or status 503 if training has failed."""
    if service.error is not None:
        raise HTTPException(503, service.error)
    if service.peer is None:
        return {"phase": "starting", "merged_rounds": 0}
    status = service.peer.status()
    return {"phase": status.phase, "merged_rounds": status.merged_rounds}
