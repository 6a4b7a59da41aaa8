"""The kind of a model in words. Nothing records it, so the words say only what the tensors and the script show."""

import ast

from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.ml.merge.tensors import FRAMEWORK_METADATA_KEY

UNKNOWN_MODEL_KIND = "As defined by the training code"
MAX_PARSED_SCRIPT_BYTES = 100_000
_CALLS_THAT_CHOOSE_A_LOSS = {"SGDClassifier", "Perceptron", "PassiveAggressiveClassifier", "set_params"}


def describe_model_kind(schema: ModelFileSchema, class_count: int, script: bytes, trees: int | None = None) -> str:
    """Name the kind of model, given its header, its numbers of classes and trees, and its script, if known."""
    if trees is not None:
        kind = {0: "Linear", 2: "Logistic"}.get(class_count, "Multinomial logistic")
        return f"{kind} regression" + f" with {trees:,} boosted tree{'s' * (trees > 1)}" * (trees > 0)
    shapes = {tensor.name: tensor.shape for tensor in schema.tensors}
    matrices = [name for name, shape in shapes.items() if len(shape) > 1]
    if {"coef_", "intercept_"} <= shapes.keys():
        if not class_count:
            return "Linear regression" if len(shapes["coef_"]) == 1 else "Linear model"
        if not _uses_only_log_loss(script):
            return "Linear classifier"
        return "Logistic regression" + " (one class against the rest)" * (class_count > 2)
    if "coefs_.1" in shapes:
        return "Neural network (multilayer perceptron)"
    if any(".lora_A." in name for name in shapes):
        return "LoRA adapters for a neural network"
    if matrices == ["weight"] and "bias" in shapes:
        return "Linear model"
    if len(matrices) > 1 and schema.metadata.get(FRAMEWORK_METADATA_KEY) == "pt":
        return "Neural network (PyTorch)"
    return UNKNOWN_MODEL_KIND


def _uses_only_log_loss(script: bytes) -> bool:
    if len(script) > MAX_PARSED_SCRIPT_BYTES:
        return False
    try:
        calls = [node for node in ast.walk(ast.parse(script)) if isinstance(node, ast.Call)]
    except (SyntaxError, ValueError, RecursionError, MemoryError):
        return False
    losses = {
        next((getattr(keyword.value, "value", None) for keyword in call.keywords if keyword.arg == "loss"), None)
        for call in calls
        if getattr(call.func, "id", getattr(call.func, "attr", "")) in _CALLS_THAT_CHOOSE_A_LOSS
    }
    return losses == {"log_loss"}
