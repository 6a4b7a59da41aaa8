"""The encoding and validation of the messages between a node and its training script."""

import json

import pytest
from multiformats import CID

from swarmp2p.core.types import Phase
from swarmp2p.ml.privacy.ledger import LedgerEntry
from swarmp2p.peer.events import Result, Round
from swarmp2p.peer.training.learner_capabilities import TrainingPlan
from swarmp2p.sandbox import messages
from swarmp2p.sandbox.message_codec import decode_message, decode_node_request, decode_script_request, encode_message

MODEL = CID("base32", 1, "raw", ("sha2-256", bytes(32)))


def transmit(message):
    return json.loads(json.dumps(encode_message(message)))


@pytest.mark.parametrize(
    "message",
    [
        messages.Hello([], {}),
        messages.Hello([], {}, budget=None),
        messages.Hello(["belongs_to"], {"torch": "2.9.0"}, 3, messages.DeclaredBudget("ward", 8)),
        messages.BatchesTrained(5, only_evaluates=True),
        messages.PersonalWeightsLoaded(""),
        messages.Predictions(),
        messages.Predictions(None),
        messages.Evaluation({"loss": 0.5}, classes=("ill", "well"), groups=(("sex", ("f", "m")),)),
        messages.WeightsSent({"data": "ward", "epsilon": 0.5, "budget": 8, "delta": 1e-5}),
        messages.DeviceReport(["/dev/nvidia0"], {"PyTorch": (["H100"], True)}),
        messages.LedgerEntries([LedgerEntry(1.0, 0.1, 5)]),
        messages.BudgetShare((1.5, 10)),
        Round(1, Phase.COLLECTING, ("0x01",), MODEL, 2, None, {"loss": 0.5}),
    ],
)
def test_a_message_keeps_its_values_and_types(message):
    assert repr(decode_message(type(message), transmit(message))) == repr(message)


@pytest.mark.parametrize(
    ("decode", "message"),
    [
        (decode_node_request, messages.LoadModel()),
        (decode_node_request, messages.TrainBatches(5)),
        (decode_node_request, messages.TrainBatches(5, TrainingPlan(2, 100, earlier_batches=40))),
        (decode_node_request, messages.WritePersonalWeights()),
        (decode_node_request, messages.LoadPersonalWeights()),
        (decode_node_request, messages.NoteUpdate((3,))),
        (decode_node_request, messages.SetLedgerOwner(("0x01", "0x02", 0))),
        (decode_node_request, messages.SwarmStopped(Result("vote", MODEL, MODEL, 2))),
        (decode_script_request, messages.WriteLedgerEntry("ward", LedgerEntry(1.0, 0.1, 5))),
        (decode_script_request, messages.ExportModel("head")),
        (decode_script_request, messages.ReportFailure("No data.", "", False)),
    ],
)
def test_the_receiver_recognizes_the_class_of_a_request(decode, message):
    assert repr(decode(transmit(message))) == repr(message)


@pytest.mark.parametrize(
    ("kind", "values", "field"),
    [
        *((messages.BatchesTrained, {"batches": value}, "batches") for value in (True, 1.0, "1", None, [], {})),
        (messages.ReplyHeader, {}, "finished"),
        (messages.Evaluation, {"metrics": {"loss": "0.5"}}, "metrics"),
        (messages.Predictions, {"classes": "ab"}, "classes"),
        (messages.Predictions, {"classes": 0}, "classes"),
        (messages.WeightsSent, {"privacy": {"data": "ward"}}, "epsilon"),
        (messages.WeightsSent, {"privacy": 1}, "privacy"),
        (messages.DeviceReport, {"files": [], "frameworks": {"JAX": [[]]}}, "frameworks"),
    ],
)
def test_a_malformed_reply_is_rejected_with_the_name_of_the_field(kind, values, field):
    with pytest.raises(ValueError, match=f"`{field}`"):
        decode_message(kind, values)


@pytest.mark.parametrize(
    "values",
    [
        {"do": "take"},
        {"model": "first"},
        {"ledger": ["open"]},
        {"ledger": "open", "data": "ward", "known": None},
        {"ledger": "write", "data": "ward", "entry": transmit(LedgerEntry(1.0, 0.1, 5)) | {"steps": 0.5}},
    ],
)
def test_a_malformed_request_from_the_script_is_rejected(values):
    with pytest.raises(ValueError, match=r"the field|unknown request"):
        decode_script_request(values)
