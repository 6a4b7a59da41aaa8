"""Conversion between the classes in `messages` and JSON objects, driven by the annotations of their fields.

pydantic is not used here, because every training script would have to build its models at start-up.
"""

from collections.abc import Mapping
from dataclasses import is_dataclass
from enum import IntEnum
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, cast, get_args, get_origin

from multiformats import CID

from swarmp2p.sandbox.ipc import JsonIpcMessage
from swarmp2p.sandbox.messages import (
    LEDGER_OPERATIONS,
    NODE_COMMANDS,
    Absent,
    ExportModel,
    NodeRequest,
    ReportFailure,
    ScriptRequest,
)

_JSON_TYPES: Mapping[type, tuple[type, ...]] = {bool: (bool,), int: (int,), float: (float, int), str: (str,)}
_CLASS_BY_COMMAND = {command: kind for kind, command in NODE_COMMANDS.items()}
_CLASS_BY_LEDGER_OPERATION = {operation: kind for kind, operation in LEDGER_OPERATIONS.items()}


def encode_message(message: object) -> JsonIpcMessage:
    """Convert a named tuple or a dataclass to a JSON object. A named tuple's default values are omitted."""
    kind, values = type(message), {}
    if kind in NODE_COMMANDS:
        values["do"] = NODE_COMMANDS[kind]
    elif kind in LEDGER_OPERATIONS:
        values["ledger"] = LEDGER_OPERATIONS[kind]
    defaults = _default_values(kind)
    for name in kind.__annotations__:
        value = getattr(message, name)
        if name not in defaults or value is not defaults[name]:
            values[name] = _encode_value(value)
    return values


def _default_values(kind: type) -> Mapping[str, object]:
    return getattr(kind, "_field_defaults", {})


def _encode_value(value: object) -> Any:
    if is_dataclass(value) or hasattr(value, "_fields"):
        return encode_message(value)
    if isinstance(value, list | tuple):
        return [*map(_encode_value, value)]
    return str(value) if isinstance(value, CID) else value


def decode_message[MessageT](kind: type[MessageT], values: JsonIpcMessage) -> MessageT:
    """Build a named tuple, dataclass or typed dict from an untrusted JSON object, ignoring unknown keys.

    Raises:
        ValueError: If a field is missing or has the wrong type.
    """
    decoded = {}
    for name, annotation in kind.__annotations__.items():
        if name in values:
            decoded[name] = _decode_value(annotation, values[name], name)
        elif name not in _default_values(kind):
            raise ValueError(f"the message lacks the field `{name}`")
    return kind(**decoded)


def _decode_value(kind: Any, value: Any, field: str) -> Any:
    if kind is Any or type(value) in _JSON_TYPES.get(kind, ()):
        return value
    origin, arguments = get_origin(kind), get_args(kind)
    if origin is Annotated:
        return _decode_value(arguments[0], value, field)
    if origin in (Union, UnionType):
        (present,) = {*arguments} - {NoneType, Absent}
        return None if value is None and NoneType in arguments else _decode_value(present, value, field)
    match value:
        case list() if origin is list or (origin is tuple and arguments[-1] is ...):
            return origin(_decode_value(arguments[0], item, field) for item in value)
        case list() if origin is tuple and len(value) == len(arguments):
            return tuple(_decode_value(each, item, field) for each, item in zip(arguments, value, strict=True))
        case dict() if origin in (dict, Mapping):
            return {key: _decode_value(arguments[1], item, field) for key, item in value.items()}
        case dict() if origin is None and kind not in _JSON_TYPES:
            return decode_message(kind, value)
        case str() if origin is Literal and value in arguments:
            return value
        case str() if kind is CID:
            return CID.decode(value)
        case int() if origin is None and issubclass(kind, IntEnum):
            return kind(value)
    raise ValueError(f"the field `{field}` has the invalid value {value!r:.40}")


def decode_node_request(values: JsonIpcMessage) -> NodeRequest:
    """Decode a request that the script has received from its node."""
    return cast(NodeRequest, decode_message(_CLASS_BY_COMMAND[values["do"]], values))


def decode_script_request(values: JsonIpcMessage) -> ScriptRequest:
    """Decode a request from the untrusted script, or raise `ValueError`."""
    if "ledger" not in values:
        return decode_message(ReportFailure, values) if "failed" in values else decode_message(ExportModel, values)
    if (kind := _CLASS_BY_LEDGER_OPERATION.get(str(values["ledger"]))) is None:
        raise ValueError("the training script sent an unknown request to read or record privacy budget spending")
    return cast(ScriptRequest, decode_message(kind, values))
