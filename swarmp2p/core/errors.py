"""The exceptions that the library raises for users. Each states the problem and can carry a hint on how to fix it."""

import re

_SECRET_PATTERN = re.compile(r"(?i)(?<=\w[-\u2010-\u2015])[aiqy][e-l][a-z2-7]{24,}")
"""The encoded part of a ticket or a relay string, even a truncated one. Its first letters encode the format's version."""


def contains_secret(text: str) -> bool:
    """Return whether a text seems to contain a ticket or a relay string."""
    return _SECRET_PATTERN.search(text) is not None


def hide_secrets(text: str) -> str:
    """Remove tickets and relay strings from a message. People pass them in the place of any other argument."""
    return _SECRET_PATTERN.sub("[secret]", text)


class SwarmError(Exception):
    """The base class of all user-facing errors.

    Args:
        problem: A description of what went wrong.
        hint: A sentence that says how to fix the problem. It is appended to the message.

    Attributes:
        hint: The hint, or an empty string if the error has none.
    """

    def __init__(self, problem: str, hint: str = "") -> None:
        super().__init__(hide_secrets(problem) if isinstance(problem, str) else problem)
        self.hint = hide_secrets(hint or "")

    def __reduce__(self) -> tuple[object, ...]:
        # By default, unpickling passes `args` to the constructor, but some subclasses take other arguments.
        return Exception.__new__, (type(self), *self.args), self.__dict__

    def __str__(self) -> str:
        problem = super().__str__()
        separator = "" if problem.endswith("\n") else " "
        return f"{problem}{separator}{self.hint}" if self.hint else problem


class NotAMember(SwarmError):
    """The error raised when an account is not a member, was expelled, or has an expired membership."""


class InvitationRefused(SwarmError):
    """The error raised when an invitation is expired, forged, meant for another account, or has too few signatures."""


class AgreementMissing(SwarmError):
    """The error raised when a founder has not signed the manifest, or has signed a different one."""


class BallotRefused(SwarmError):
    """The error raised when a signed proposal for a vote of the members is not acceptable.

    It is expired, forged, for another swarm or ballot number, or has too few signatures.
    """


class SchemaMismatch(SwarmError):
    """The error raised when a model's tensor names, shapes or dtypes differ from those of the swarm's initial model."""


class MalformedModel(SchemaMismatch):
    """The error raised when a model file is not safetensors, is truncated, or does not match its own header."""


class KernelFault(SwarmError):
    """The error raised when this machine's aggregation results differ bitwise from those that the protocol specifies.

    The peer must then not sign them.
    """


class InvalidUpdate(SwarmError):
    """The error raised when an update contains NaN, infinity, or values beyond the swarm's `max_abs` limit.

    Args:
        problem: A description of what went wrong.
        hint: A sentence that says how to fix the problem.
        chunk: The index of the first invalid chunk.
    """

    def __init__(self, problem: str, hint: str = "", *, chunk: int = 0) -> None:
        super().__init__(problem, hint)
        self.chunk = chunk


class ContentCorrupt(SwarmError):
    """The error raised when content does not hash to the requested digest."""


class ContentUnavailable(SwarmError):
    """The error raised when none of the sources that were asked could serve the requested content."""


class NobodyAnswers(ContentUnavailable):
    """The error raised when no peer responded to a content request at all, so the network link may be down."""


class StoreUnreachable(ContentUnavailable):
    """The error raised when the IPFS node behind a content store does not respond, is too old, or refuses a request."""


class QuotaExceeded(SwarmError):
    """The error raised when the disk is full or the content store's quota is exhausted."""


class ChainUnreachable(SwarmError):
    """The error raised when none of the chain's RPC endpoints responds."""


class WrongChain(SwarmError):
    """The error raised when the RPC endpoint serves a different chain, or the expected contract is not on it."""


class TransactionFailed(SwarmError):
    """The error raised when the contract rejects a transaction.

    Args:
        problem: A description of what went wrong.
        hint: A sentence that says how to fix the problem.
        error: The name of the contract's custom error, or the chain node's error message.
    """

    def __init__(self, problem: str, hint: str = "", *, error: str = "") -> None:
        super().__init__(problem, hint)
        self.error = error


class SignerFailed(SwarmError):
    """The error raised when a member's external signing program refuses, does not answer, or answers incorrectly."""


class ConfigError(SwarmError):
    """The error raised when a configuration file or an option has an unknown, missing or impossible value."""


class HomeLocked(SwarmError):
    """The error raised when another process is using the same peer directory (home), key, or development chain."""


class Contradiction(SwarmError):
    """The error raised instead of signing a message that contradicts one that this peer has signed and logged before."""


class PortInUse(SwarmError):
    """The error raised when the address to listen on is already in use."""


class LearnerFailed(SwarmError):
    """The error raised when the user's learner or training script fails, or returns an unusable result.

    If the learner raised an exception in this process, that exception is usually available as `__cause__`.
    """


class SwarmWaiting(SwarmError):
    """The error raised when a wait for the swarm ends without the expected progress, such as a merge.

    This usually means that a timeout expired while the swarm was waiting for other members. Training may continue.
    """


class PeerUnreachable(SwarmError):
    """The error raised when a member is not connected, or does not support the requested protocol."""


class MessageRefused(SwarmError):
    """The error raised when a message from another peer is malformed, too large, or not properly signed."""


class NoAnswer(SwarmError):
    """The error raised when a client's private inference request to the swarm's members yields no prediction.

    Members may be offline, may refuse the client, or may have different models.
    """
