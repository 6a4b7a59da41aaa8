"""A client script that runs in a thread, and the Client API through which it receives and sends models."""

import copy
import json
import queue
import runpy
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

from nvflare.apis.fl_constant import FLMetaKey
from nvflare.app_common.abstract.fl_model import FLModel
from nvflare.client.api_spec import CLIENT_API_KEY
from nvflare.client.config import ConfigKey
from nvflare.client.in_process.api import InProcessClientAPI
from nvflare.fuel.data_event.data_bus import DataBus

from swarmp2p import ConfigError
from swarmp2p.adapters.migration.rng import seed_from_entropy
from swarmp2p.adapters.nvflare.recipes import JobPlan, to_numpy

METRICS_LOG_FILE = "metrics.jsonl"


class SwarmClientAPI(InProcessClientAPI):  # type: ignore[misc]
    """The object that `flare.init()` finds. Each task is a training task."""

    def __init__(self, plan: JobPlan, site_name: str, on_result: Callable[[FLModel], None]) -> None:
        exchange = {
            ConfigKey.TRAIN_WITH_EVAL: False,
            ConfigKey.TRAIN_TASK_NAME: "train",
            ConfigKey.EVAL_TASK_NAME: "validate",
            ConfigKey.SUBMIT_MODEL_TASK_NAME: "submit_model",
        }
        identity = {FLMetaKey.SITE_NAME: site_name, FLMetaKey.JOB_ID: plan.name}
        super().__init__({**identity, ConfigKey.TASK_NAME: "train", ConfigKey.TASK_EXCHANGE: exchange})
        self.tasks = queue.SimpleQueue[FLModel | None]()
        """The models for the script to train, followed by `None` when the swarm has stopped."""
        self.discards_next_task = False
        """Whether to drop the values that the script logs for the next task that it receives."""
        self._on_result, self._log_file = on_result, Path(METRICS_LOG_FILE).absolute()
        self._task: FLModel | None = None
        self._is_answered = self._has_ended = self._is_discarded = False

    def receive(self, timeout: float | None = None) -> FLModel | None:
        if self._task is None and not self._has_ended:
            try:
                self._task = self.tasks.get(timeout=timeout)
            except queue.Empty:
                return None
            self._has_ended, self._is_answered = self._task is None, False
            self._is_discarded, self.discards_next_task = self.discards_next_task, False
        return self._task

    def is_running(self) -> bool:
        return self.receive() is not None

    def send(self, model: FLModel, clear_cache: bool = True) -> None:
        if self._has_ended:
            return
        if self._task is None or self._is_answered or not model.params:
            raise ConfigError(
                "The client script sent a result without parameters, or without receiving a new model first.",
                "Call flare.send() once after each flare.receive(), with the trained parameters.",
            )
        # The script keeps running, and may change its tensors.
        params = {name: to_numpy(value) for name, value in model.params.items()}
        metrics, meta = dict(model.metrics or {}), dict(model.meta or {})
        self._is_answered = True
        self._on_result(FLModel(params=params, params_type=model.params_type, metrics=metrics, meta=meta))
        if clear_cache:
            self.clear()

    def clear(self) -> None:
        if self._is_answered:
            self._task = None

    def log(self, key: str, value: Any, data_type: Any, **kwargs: Any) -> None:
        if self._is_discarded:
            return
        entry = {"key": key, "value": value, "step": kwargs.get("global_step")}
        line = json.dumps(entry, default=lambda item: item.tolist() if hasattr(item, "tolist") else str(item))
        with self._log_file.open("a", encoding="utf-8") as file:
            file.write(line + "\n")

    def shutdown(self) -> None:
        self._task, self._has_ended = None, True


class ClientScript:
    """The recipe's client script. It starts at once, in a thread, as it does in NVIDIA FLARE's own client process."""

    def __init__(self, plan: JobPlan, site_name: str) -> None:
        self._plan, self._has_trained = plan, False
        self._arguments = [
            word.replace("{SITE_NAME}", site_name).replace("{JOB_ID}", plan.name) for word in plan.arguments
        ]
        self._results = queue.SimpleQueue[FLModel | BaseException | None]()
        """The script's results, followed by its exception or by `None` when it has ended."""
        self._api = SwarmClientAPI(plan, site_name, self._results.put)
        DataBus().put_data(CLIENT_API_KEY, self._api)
        seed_from_entropy()
        threading.Thread(target=self._run, name="nvflare-client", daemon=True).start()

    def _run(self) -> None:
        script = self._plan.script
        sys.argv = [str(script), *self._arguments]
        sys.path.insert(0, str(script.parent))
        try:
            runpy.run_path(str(script), run_name="__main__")
        except SystemExit as error:
            self._results.put(RuntimeError(f"{script.name} exited with {error.code!r}.") if error.code else None)
        except BaseException as error:
            self._results.put(error)
        else:
            self._results.put(None)

    def train(self, task: FLModel) -> FLModel:
        """Give the script a model, and wait for its result. An exception of the script is raised here.

        Scripts set themselves up in round 0, for example for differential privacy. A script that starts later therefore
        first trains a copy of the model as round 0, and that result is discarded.
        """
        if not self._has_trained and task.current_round != 0:
            replayed = copy.deepcopy(task)
            replayed.current_round, self._api.discards_next_task = 0, True
            self.train(replayed)
        self._has_trained = True
        round_ = task.current_round
        result = self._exchange(task)
        if result is None:
            raise ConfigError(
                f"{self._plan.script.name} ended without sending a model for current_round={round_}.",
                "Receive, train and send in a loop: while flare.is_running(): …",
            )
        return result

    def finish(self) -> None:
        """Tell the script that the job has ended, and wait for the code after its training loop."""
        self._exchange(None)

    def _exchange(self, task: FLModel | None) -> FLModel | None:
        self._api.tasks.put(task)
        result = self._results.get()
        if isinstance(result, BaseException):
            raise result
        return result
