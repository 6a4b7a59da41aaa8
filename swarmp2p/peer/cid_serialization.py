"""Support for `multiformats.CID` in pickle, pydantic and FastAPI, all of which reject that class by default.

The class itself is registered, because a subclass would not last: multiformats shares one instance among equal CIDs.
"""

import copyreg
import sys
from typing import Annotated, Any, TypeAlias

from multiformats import CID


class _PydanticString:
    """An annotation with which pydantic writes a CID to JSON as a string, and reads it back."""

    @staticmethod
    def __get_pydantic_core_schema__(source: Any, handler: Any) -> Any:
        from pydantic_core import core_schema

        from_text = core_schema.no_info_after_validator_function(CID.decode, core_schema.str_schema())
        return core_schema.json_or_python_schema(
            from_text,
            core_schema.union_schema([core_schema.is_instance_schema(CID), from_text]),
            serialization=core_schema.to_string_ser_schema(),
        )


SerializableCID: TypeAlias = Annotated[CID, _PydanticString]


def _register_with_fastapi() -> None:
    """Tell FastAPI, if the application has imported it, how to encode a CID in a route without a response model."""
    getattr(sys.modules.get("fastapi.encoders"), "ENCODERS_BY_TYPE", {}).setdefault(CID, str)


def _reduce(cid: CID) -> tuple[Any, ...]:
    # FastAPI may have been imported after this module. It copies a dataclass just before encoding it, which leads here.
    _register_with_fastapi()
    return CID, (cid.base.name, cid.version, cid.codec.name, cid.digest)


copyreg.pickle(CID, _reduce)
_register_with_fastapi()
