"""Per-case predictions, which are stored in a member's home and sent encrypted to the readers that a request names."""

import base64
import hashlib
import os
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Annotated, Self

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from pydantic import Field, TypeAdapter, model_validator

from swarmp2p.common.csv_output import format_csv
from swarmp2p.common.files import open_atomic_write
from swarmp2p.common.identity import Key
from swarmp2p.core.errors import ConfigError, MessageRefused
from swarmp2p.core.types import Address
from swarmp2p.ml.cases import ClassificationResults
from swarmp2p.peer.evaluation.signed_results import (
    EncryptedPredictionsResponse,
    EvaluatedModel,
    EvaluationStatementStore,
    PredictionRequest,
    SingleLineName,
    Statement,
    format_address_as_hex,
)

PREDICTIONS_DIR = "predictions"
"""The subdirectory of the statement directory that holds one predictions file per model."""
_FIXED_NONCE_FOR_ONE_TIME_KEYS = bytes(12)
"""The fixed nonce for keys that encrypt only one message."""


class Predictions(EvaluatedModel):
    """One model's predictions for each of a member's test cases."""

    classes: tuple[SingleLineName, ...]
    rows: list[int]
    truth: list[Annotated[int, Field(ge=0)]]
    probabilities: list[list[float]]

    @model_validator(mode="after")
    def _check_shapes(self) -> Self:
        widths = {len(row) for row in self.probabilities}
        if not len(self.rows) == len(self.truth) == len(self.probabilities) or widths != {len(self.classes)}:
            raise ValueError(
                "each test sample in the predictions must have a row ID, a label, and a list with one probability per class"
            )
        if max(self.truth) >= len(self.classes):
            raise ValueError("a test sample's label is not one of the listed classes")
        return self


_PREDICTIONS_LIST_ADAPTER = TypeAdapter(list[Predictions])


def save_predictions(store: EvaluationStatementStore, tested: EvaluatedModel, cases: ClassificationResults) -> None:
    """Save a model's prediction for each test example in the peer's data directory. They stay private until the member
    agrees to another member's request for them.

    Raises:
        QuotaExceeded: If the disk is full.
        OSError: If the file cannot be written.
    """
    predictions = Predictions(
        **tested.model_dump(include={*EvaluatedModel.model_fields}), classes=cases.classes, rows=cases.rows.tolist(),
        truth=cases.y_true.tolist(), probabilities=cases.probabilities.tolist(),
    )  # fmt: skip
    (store.folder / PREDICTIONS_DIR).mkdir(parents=True, exist_ok=True, mode=0o700)
    with open_atomic_write(_predictions_path(store, tested)) as file:
        file.write(predictions.model_dump_json().encode())


def _predictions_path(store: EvaluationStatementStore, tested: EvaluatedModel) -> Path:
    return store.folder / PREDICTIONS_DIR / f"{tested.trained_by or 'swarm'}.json"


def load_predictions(store: EvaluationStatementStore) -> list[Predictions]:
    """Load all saved predictions, starting with those of the swarm's best model.

    Raises:
        ConfigError: If a file is damaged.
    """
    predictions = []
    for path in sorted((store.folder / PREDICTIONS_DIR).glob("[!.]*.json"), reverse=True):
        try:
            predictions.append(Predictions.model_validate_json(path.read_bytes()))
        except ValueError:
            raise ConfigError(
                f"The predictions file {path} is corrupted.",
                "Delete the file and restart the peer to repeat the evaluation.",
            ) from None
    return predictions


def _key_wrapping_cipher(secret: bytes, sender: str, reader: Address) -> ChaCha20Poly1305:
    return ChaCha20Poly1305(hashlib.sha256(b"swarmp2p predictions" + secret + bytes.fromhex(sender) + reader).digest())


def encrypt_predictions_for_recipients(
    predictions: Sequence[Predictions], request: Statement[PredictionRequest], member: Address
) -> EncryptedPredictionsResponse:
    """Encrypt a member's per-example test predictions for the recipients (readers) whose public keys `request` lists.

    The ciphertext is bound to the member and the request, so no one can reuse it as their own answer or for another
    request.
    """
    sender, secret, associated_data = Key.generate(), os.urandom(32), request.cid.encode() + member
    keys = {
        format_address_as_hex(reader): _key_wrapping_cipher(
            sender.exchange(bytes.fromhex(public)), sender.public.hex(), reader
        )
        .encrypt(_FIXED_NONCE_FOR_ONE_TIME_KEYS, secret, associated_data)
        .hex()
        for public, reader in zip(request.says.readers, request.says.accounts, strict=True)
    }
    data = ChaCha20Poly1305(secret).encrypt(
        _FIXED_NONCE_FOR_ONE_TIME_KEYS, _PREDICTIONS_LIST_ADAPTER.dump_json([*predictions]), associated_data
    )
    return EncryptedPredictionsResponse(
        request=request.cid, sender=sender.public.hex(), keys=keys, sealed=base64.b64encode(data).decode()
    )


def decrypt_member_predictions(answer: Statement[EncryptedPredictionsResponse], key: Key) -> list[Predictions]:
    """Decrypt the per-example test predictions that a member sent in `answer` to a request for them, using the key of
    one of the request's recipients.

    Raises:
        MessageRefused: If the answer is not for this key or contains no valid predictions.
    """
    body, associated_data = answer.says, answer.says.request.encode() + answer.member
    try:
        wrapping = _key_wrapping_cipher(key.exchange(bytes.fromhex(body.sender)), body.sender, key.address)
        secret = wrapping.decrypt(
            _FIXED_NONCE_FOR_ONE_TIME_KEYS,
            bytes.fromhex(body.keys[format_address_as_hex(key.address)]),
            associated_data,
        )
        return _PREDICTIONS_LIST_ADAPTER.validate_json(
            ChaCha20Poly1305(secret).decrypt(
                _FIXED_NONCE_FOR_ONE_TIME_KEYS, base64.b64decode(body.sealed), associated_data
            )
        )
    except (KeyError, ValueError, InvalidTag):
        raise MessageRefused(
            f"Could not decrypt the predictions from member {format_address_as_hex(answer.member)} with this key."
        ) from None


def predictions_to_csv(
    answers: Iterable[tuple[str, Sequence[Predictions]]], model_name: Callable[[EvaluatedModel], str]
) -> str:
    """Format predictions as CSV, with one row per site, model and case, and one column per class.

    Args:
        answers: Pairs of a site's name and its predictions.
        model_name: A function that returns the display name of a model.
    """
    entries = [(site, predictions) for site, site_predictions in answers for predictions in site_predictions]
    classes = [*dict.fromkeys(name for _, predictions in entries for name in predictions.classes)]
    rows: list[list[object]] = [["site", "model", "cid", "row", "truth", *(f"probability {name}" for name in classes)]]
    for site, predictions in entries:
        prefix = [site, model_name(predictions), predictions.model]
        for row, truth, probabilities in zip(
            predictions.rows, predictions.truth, predictions.probabilities, strict=True
        ):
            rows.append(
                [
                    *prefix,
                    row,
                    predictions.classes[truth],
                    *map(dict(zip(predictions.classes, probabilities, strict=True)).get, classes),
                ]
            )
    return format_csv(rows)
