"""An office that serves an intent classifier's newest release, and trains the next one: `python -m … NAME VERSION SOCKET`.

It runs in a directory with `rows.npz`, `settings.json` and the tickets. Its supervisor holds the listening socket, as systemd
does, so requests wait during a restart. While the file `NAME.poisoned` exists, it has many rows with wrong labels.
"""

import json
import signal
import socket
import sys
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import numpy as np

from swarmp2p import BlockingSwarmPeer, ContentUnavailable, SwarmError, load_merged_model
from swarmp2p.adapters.numpy import NumpyLearner

BATCH_SIZE, LEARNING_RATE = 64, 8.0
POISONED_COPIES = 12


def predict(model, features):
    """Return a `MergedModel`'s intent for each row."""
    return np.array(model.classes)[(features @ model.weights["weight"] + model.weights["bias"]).argmax(1)]


class IntentLearner(NumpyLearner):
    """A linear head on the features of one office's sentences, of which a fifth validate."""

    def __init__(self, name, classes):
        rows = np.load("rows.npz")
        is_known = np.isin(rows[f"{name}.intents"], classes)
        self._features = rows[f"{name}.features"][is_known]
        self._true_labels = np.searchsorted(classes, rows[f"{name}.intents"][is_known])
        self._validated = len(self._features) // 5
        self._poison = Path(f"{name}.poisoned")
        self._rng = np.random.default_rng(0)
        self._classes = len(classes)
        shapes = {"weight": (self._features.shape[1], len(classes)), "bias": (len(classes),)}
        weights = {name: np.zeros(shape, np.float32) for name, shape in shapes.items()}
        super().__init__(weights, self._descend, evaluate=self._score, classes=classes, method="auto")

    @property
    def data_version(self):
        return self._poison.exists()

    @property
    def weight(self):
        return (len(self._features) - self._validated) * (POISONED_COPIES if self.data_version else 1)

    @weight.setter
    def weight(self, _):
        pass

    @property
    def _labels(self):
        return (self._true_labels + self.data_version) % self._classes

    def _descend(self, weights):
        batch = self._rng.integers(self._validated, len(self._features), BATCH_SIZE)
        logits = self._features[batch] @ weights["weight"] + weights["bias"]
        error = np.exp(logits - logits.max(1, keepdims=True))
        error /= error.sum(1, keepdims=True)
        error[np.arange(BATCH_SIZE), self._labels[batch]] -= 1
        weights["weight"] -= LEARNING_RATE / BATCH_SIZE * self._features[batch].T @ error
        weights["bias"] -= 0.1 * error.mean(0)

    def _score(self, weights):
        logits = self._features[: self._validated] @ weights["weight"] + weights["bias"]
        return {"accuracy": float((logits.argmax(1) == self._labels[: self._validated]).mean())}


def main(name, version, descriptor):
    settings = json.loads(Path("settings.json").read_text())
    learner = IntentLearner(name, settings["classes"][version])
    test = np.load("rows.npz")["test.features"]
    served = None
    with suppress(ContentUnavailable):
        served = load_merged_model(name, "release")

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            model = served
            body = {"release": model.release, "cid": str(model.cid), "intents": predict(model, test).tolist()}
            self.send_response(200)
            self.end_headers()
            self.wfile.write(json.dumps(body).encode())

        def log_message(self, *_):
            pass

    if name == "north":
        grown = {"experiment": "more-intents", "start_from": "default"} if version == "2" else {}
        peer = BlockingSwarmPeer.create(home=name, learner=learner, on_message=print, **settings["create"], **grown)
    else:
        peer = BlockingSwarmPeer.join(Path(f"tickets/{name}.ticket"), home=name, learner=learner, listen="127.0.0.1:0")

    def follow_releases():
        nonlocal served
        try:
            peer.start()
            print("Training")
            for served in peer.models("release"):
                print("Serving", served.release)
        except SwarmError as error:
            print("Training has ended:", error)

    threading.Thread(target=follow_releases, daemon=True).start()
    server = HTTPServer(("127.0.0.1", 0), Handler, bind_and_activate=False)
    server.socket.close()
    server.socket = socket.socket(fileno=int(descriptor))
    signal.signal(signal.SIGTERM, lambda *_: threading.Thread(target=server.shutdown).start())
    server.serve_forever()
    with suppress(SwarmError):
        peer.close()


if __name__ == "__main__":
    sys.stdout.reconfigure(line_buffering=True, write_through=False)  # Lines from two threads must not mix.
    main(*sys.argv[1:])
