"""Signatures that are made before a swarm runs (docs/reference/protocol.md, sections 2 and 4).

An agreement is a founder's signature of the manifest's CID. A consent is a node key's declaration that it signs rounds
for an owner.
"""

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from swarmp2p.common.files import read_json, write_text
from swarmp2p.common.identity import Key, keccak256, recover_address
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_schema import ADDRESS_FORMAT, format_cid, make_hex_value_format
from swarmp2p.control.terms.signed_document import make_uint_value_format
from swarmp2p.core.eip712 import signing_digest
from swarmp2p.core.errors import AgreementMissing, ConfigError
from swarmp2p.core.messages import NodeKey
from swarmp2p.core.types import Address

_SIGN_AGAIN_HINT = "Ask the founder to sign the swarm manifest again with `swarmp2p agree`."


@dataclass(frozen=True, slots=True)
class Agreement:
    """One founder's signature of a new swarm's configuration (the manifest), which is sent as a file to the person who
    deploys the contract.
    """

    manifest: str
    """The CID of the signed manifest."""
    signature: bytes
    terms: Mapping[str, Any] = field(default_factory=dict)
    """The content of the signed manifest, for comparison with a different one. A stored agreement may lack it."""

    @classmethod
    def on(cls, manifest: Manifest, signature: bytes) -> "Agreement":
        """Create an agreement, the record that a founder approves a swarm's configuration (the manifest), from an
        existing signature.

        Args:
            manifest: The manifest that was signed.
            signature: The founder's signature, which is not verified here.

        Returns:
            The agreement, including the manifest's signed settings.
        """
        return cls(str(manifest.cid), signature, json.loads(manifest.canonical()))

    def save(self, path: Path) -> None:
        """Write this founder's signed approval of the swarm's configuration to a JSON file.

        Args:
            path: The file to write.

        Raises:
            AgreementMissing: The file cannot be written.
        """
        body = {"version": 1, "manifest": self.manifest, "signature": f"0x{self.signature.hex()}", "terms": self.terms}
        write_text(path, json.dumps(body, indent=2) + "\n", error_class=AgreementMissing)

    @classmethod
    def load(cls, path: Path) -> "Agreement":
        """Read a founder's signed approval of a swarm's configuration (an agreement) from a JSON file.

        Args:
            path: The file that `save` wrote.

        Returns:
            The agreement.

        Raises:
            AgreementMissing: The file is unreadable or is not an agreement.
        """
        body = read_json(path, "a founder's agreement", AgreementMissing, _SIGN_AGAIN_HINT)
        try:
            return cls(
                str(body["manifest"]), bytes.fromhex(body["signature"].removeprefix("0x")), dict(body.get("terms", {}))
            )
        except (ValueError, KeyError, AttributeError, TypeError):
            raise AgreementMissing(f"The founder's agreement file {path} is corrupted.", _SIGN_AGAIN_HINT) from None


def founder_agreement_text_to_sign(manifest: Manifest) -> str:
    """Return the sentence that a founder signs to approve a swarm's configuration (the manifest)."""
    return f"I found the swarm {manifest.name!r} on the terms of its manifest {format_cid(manifest.cid)}."


def agree(manifest: Manifest, key: Key) -> Agreement:
    """Approve a new swarm's configuration (the manifest) by signing it as one of the swarm's founders.

    Args:
        manifest: The manifest. The swarm need not be deployed yet, but the hash of its initial model must be set.
        key: The founder's key.

    Returns:
        The founder's signed approval.

    Raises:
        ConfigError: The manifest has no initial model or no stated purpose yet.
    """
    return Agreement.on(manifest, key.sign(_agreement_eip191_hash(manifest)))


def build_founder_approval_from_signature(manifest: Manifest, founder: Address, signature: bytes) -> Agreement:
    """Create a founder's approval (agreement) of a swarm's configuration from a signature of
    `founder_agreement_text_to_sign` that was made with an externally held key.

    Raises:
        AgreementMissing: The signature is not this founder's signature of this manifest.
    """
    if recover_address(_agreement_eip191_hash(manifest), signature) != founder:
        raise AgreementMissing(
            f"The signature is not a valid signature of this swarm manifest by the founder 0x{founder.hex()}.",
            _SIGN_AGAIN_HINT,
        )
    return Agreement.on(manifest, signature)


def manifest_with_founder_signatures(manifest: Manifest, agreements: Iterable[Agreement]) -> Manifest:
    """Return a swarm's configuration (the manifest) with the founders' signatures from `agreements` added.

    Raises:
        AgreementMissing: An agreement is for another manifest, or is not signed by a founder.
    """
    signatures = list(manifest.agreement)
    for agreement in agreements:
        if agreement.manifest != str(manifest.cid):
            raise AgreementMissing(
                f"A founder signed a different version of the swarm manifest: the signed version is "
                f"{agreement.manifest}, but the local version is {manifest.cid}.",
                f"{_describe_manifest_differences(agreement, manifest)}. Have all founders sign the same version.",
            )
        if recover_address(_agreement_eip191_hash(manifest), agreement.signature) not in manifest.founders:
            raise AgreementMissing(
                "An agreement file (a founder's approval of the swarm's settings) was signed by an account that "
                "is not listed as a founder in the swarm manifest.",
                _SIGN_AGAIN_HINT,
            )
        if agreement.signature not in signatures:
            signatures.append(agreement.signature)
    return replace(manifest, agreement=tuple(signatures))


_MANIFEST_FIELDS_OMITTED_FROM_DIFF = {"size", "schema", "update_size", "update_schema"}
"""The terms that follow from the genesis and the merge rule, and are omitted when differences are listed."""
_MANIFEST_FIELD_DISPLAY_NAMES = {"program": "the training script or its data dictionary, data.toml"}


def _describe_manifest_differences(agreement: Agreement, manifest: Manifest) -> str:
    signed_terms, local_terms = agreement.terms, json.loads(manifest.canonical())
    names = [
        name
        for name in local_terms
        if name not in _MANIFEST_FIELDS_OMITTED_FROM_DIFF and signed_terms.get(name) != local_terms[name]
    ]
    if not signed_terms or not names:
        return "Compare the founders' draft files and initial models"
    return "The versions differ in " + ", ".join(
        f"{_MANIFEST_FIELD_DISPLAY_NAMES.get(name, name)} (signed: {signed_terms.get(name)!r:.80}, local: "
        f"{local_terms[name]!r:.80})"
        for name in names
    )


def founders_yet_to_sign(manifest: Manifest) -> tuple[Address, ...]:
    """Return the founders who have not signed the manifest, in the manifest's order."""
    digest = _agreement_eip191_hash(manifest)
    signed = {recover_address(digest, signature) for signature in manifest.agreement}
    return tuple(founder for founder in manifest.founders if founder not in signed)


def require_all_founders_signed(manifest: Manifest, name: str = "swarm.toml") -> None:
    """Raise `AgreementMissing`, naming the missing founders, unless all founders have signed the manifest."""
    missing = founders_yet_to_sign(manifest)
    if missing:
        raise AgreementMissing(
            f"{name}: the swarm manifest has not been signed by the founder{'s' * (len(missing) > 1)} "
            f"{', '.join('0x' + founder.hex() for founder in missing)}.",
            "The file was modified after the swarm was created. Use the swarm.toml that `swarmp2p found` wrote, "
            "and edit only the settings `rpc` and `bootstrap` and the [local] section."
            if manifest.founded
            else "Have each founder sign with `swarmp2p agree`, and pass the resulting files to `swarmp2p found "
            "--agreement`.",
        )


def _agreement_eip191_hash(manifest: Manifest) -> bytes:
    text = founder_agreement_text_to_sign(manifest).encode()
    return keccak256(b"\x19Ethereum Signed Message:\n" + str(len(text)).encode() + text)


_RECREATE_NODE_KEY_CONSENT_HINT = "Create the file again by running `swarmp2p key consent` on the node's machine."
_NODE_KEY_CONSENT_FIELD_FORMATS = {"chain_id": make_uint_value_format(256)} | dict.fromkeys(
    ("contract", "owner", "key"), ADDRESS_FORMAT
)
_NODE_KEY_CONSENT_FIELD_FORMATS["signature"] = make_hex_value_format(65, "a signature")


@dataclass(frozen=True, slots=True)
class Consent:
    """A signed declaration in which a node's key agrees to sign training messages on behalf of a member's account (the
    owner). It is valid for one contract on one chain.
    """

    chain_id: int
    contract: Address
    owner: Address
    key: Address
    signature: bytes

    @classmethod
    def by(cls, key: Key, owner: Address, chain_id: int, contract: Address, domain: bytes) -> "Consent":
        """Create a consent: a declaration, signed with a node's key, that the key agrees to sign on behalf of the
        member account `owner`.

        Args:
            key: The node key.
            owner: The address of the owner for whom the key will sign.
            chain_id: The ID of the chain.
            contract: The address of the swarm's contract.
            domain: The contract's EIP-712 domain separator.

        Returns:
            The signed consent.
        """
        signature = key.sign(signing_digest(NodeKey(owner), domain, keccak256))
        return cls(chain_id, contract, owner, key.address, signature)

    def check(self, owner: Address, chain_id: int, contract: Address, domain: bytes) -> None:
        """Verify that the contract would accept this signed consent when the member account `owner` registers the key
        as its node's signing key.

        Args:
            owner: The address of the owner who wants to use it.
            chain_id: The ID of the chain.
            contract: The address of the swarm's contract.
            domain: The contract's EIP-712 domain separator.

        Raises:
            ConfigError: The consent is for another owner or swarm, or was not signed by the node key.
        """
        if (self.chain_id, self.contract) != (chain_id, contract):
            raise ConfigError(
                f"The file written by `swarmp2p key consent` to register a node's signing key is for a "
                f"different swarm (contract 0x{self.contract.hex()} on chain {self.chain_id}).",
                "Use the swarm.toml with which that file was created.",
            )
        if self.owner != owner:
            raise ConfigError(
                f"The file written by `swarmp2p key consent` lets the node key 0x{self.key.hex()} sign for the "
                f"account 0x{self.owner.hex()}, not for 0x{owner.hex()}.",
                f"Run this command with the swarmp2p home directory that holds the key of the account "
                f"0x{self.owner.hex()}. To create such a file for your own account instead, run `swarmp2p key "
                f"consent` on the node's machine.",
            )
        if recover_address(signing_digest(NodeKey(owner), domain, keccak256), self.signature) != self.key:
            raise ConfigError(
                f"The key registration file (written by `swarmp2p key consent`) does not have a valid signature "
                f"from the node key 0x{self.key.hex()}.",
                _RECREATE_NODE_KEY_CONSENT_HINT,
            )

    def save(self, path: Path) -> None:
        """Write this consent, in which a node's key agrees to sign for a member's account, to a JSON file.

        Args:
            path: The file to write.

        Raises:
            ConfigError: The file cannot be written.
        """
        document = {
            "version": 1,
            "chain_id": self.chain_id,
            **{name: f"0x{getattr(self, name).hex()}" for name in ("contract", "owner", "key", "signature")},
        }
        write_text(path, json.dumps(document, indent=2) + "\n")

    @classmethod
    def load(cls, path: Path) -> "Consent":
        """Read a consent, in which a node's key agrees to sign for a member's account, from a JSON file.

        Args:
            path: The file that `save` wrote.

        Returns:
            The consent.

        Raises:
            ConfigError: The file is unreadable or is not a consent.
        """
        document = read_json(path, "a node key's consent", ConfigError, _RECREATE_NODE_KEY_CONSENT_HINT)
        try:
            return cls(**{name: form.read(document[name]) for name, form in _NODE_KEY_CONSENT_FIELD_FORMATS.items()})
        except KeyError as error:
            raise ConfigError(
                f"The key registration file {path} is corrupted: the field {error} is missing.",
                _RECREATE_NODE_KEY_CONSENT_HINT,
            ) from None
        except ValueError as error:
            raise ConfigError(
                f"The key registration file {path} is corrupted: one of its values {error}.",
                _RECREATE_NODE_KEY_CONSENT_HINT,
            ) from None
