"""Finds the files of an experiment in a home, without knowing where the product keeps them."""

import hashlib
import re
from contextlib import suppress
from pathlib import Path


def _read_files(home):
    for path in sorted(Path(home).rglob("*")):
        with suppress(FileNotFoundError):  # A running peer has replaced it.
            yield path, path.read_bytes() if path.is_file() else b""


def _identify_model(content):
    """Return the hash of a safetensors file, or None for any other file."""
    return hashlib.sha256(content).hexdigest() if content[4:10] == b'\0\0\0\0{"' else None


def list_traces(homes):
    """Return the addresses of all contracts that these homes have had, and the hashes of their models and updates."""
    traces = set()
    for home in homes:
        for path, content in _read_files(home):
            if path.name == "swarm.toml":
                traces.add(re.search(rb'contract = "0x(\w{40})"', content)[1].decode().lower())
            traces.add(_identify_model(content))
    return traces - {None}


def find_traces(home, traces):
    """Return the files that are one of those models or updates, or are named after one of those contracts."""
    return [
        str(path.relative_to(home))
        for path, content in _read_files(home)
        if _identify_model(content) in traces or any(trace in path.name for trace in traces)
    ]
