"""Members' keys. A member's Ethereum address and libp2p PeerID are both derived from one secp256k1 key."""

import contextlib
import hashlib
import json
import os
import secrets
from collections.abc import Iterable, Mapping
from pathlib import Path
from string import hexdigits

from coincurve import PrivateKey, PublicKey
from Crypto.Hash import keccak as _keccak

from swarmp2p.common.files import expand_user, read_text, translate_disk_full_errors, write_new_private_file
from swarmp2p.common.git_ignore import keep_secrets_out_of_git
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.types import Address

PEER_ID_PREFIX = b"\x00\x25\x08\x02\x12\x21"
"""The bytes that precede the public key in a PeerID.

They encode an identity multihash of 37 bytes and the protobuf PublicKey{type = Secp256k1, data = 33 bytes} (libp2p
peer-ids specification).
"""
ECDSA_SIGNATURE_BYTES = 65
"""The length of a signature made by a key. A signature by a contract wallet has any other length."""
ADDRESS_SIZE = 20
KEY_FILE = "key"
"""The name of the key file in a home directory."""
UNWRITABLE_HOME_DIR_HINT = (
    "Choose a writable home directory with --home, `home=` in Python, or the SWARMP2P_HOME environment variable."
)
_SECP256K1_ORDER = 0xFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFEBAAEDCE6AF48A03BBFD25E8CD0364141


def keccak256(data: bytes) -> bytes:
    """Return the 32-byte Keccak-256 hash that Ethereum uses, which is not SHA3-256."""
    return _keccak.new(digest_bits=256, data=data).digest()


def address_from_public_key(public_key: PublicKey) -> Address:
    """Return the Ethereum address of a public key: the last 20 bytes of the Keccak-256 hash of its 64 coordinate bytes."""
    return keccak256(public_key.format(compressed=False)[1:])[12:]


def parse_address(value: str | Address) -> Address:
    """Parse an Ethereum address, given as 0x and 40 hexadecimal digits or as 20 bytes.

    Raises:
        ConfigError: The value is not an address, or its mixed-case checksum is wrong.
    """
    if isinstance(value, bytes) and len(value) == ADDRESS_SIZE:
        return value
    digits = value.removeprefix("0x") if isinstance(value, str) else ""
    if len(digits) != 2 * ADDRESS_SIZE or not set(digits) <= set(hexdigits) or not int(digits, 16):
        raise ConfigError(
            f"{value!r:.60} is not a valid Ethereum address.",
            "An address is 0x followed by 40 hexadecimal digits, not all zero.",
        )
    address = bytes.fromhex(digits)
    if digits not in (digits.lower(), digits.upper()):
        from eth_utils.address import to_checksum_address  # This import is slow.

        if to_checksum_address(address) != f"0x{digits}":
            raise ConfigError(
                f"The address {value!r} has an invalid checksum, so it probably contains a typo.",
                "Copy the address again from its source.",
            )
    return address


class Key:
    """A member's secp256k1 secret key, from which its Ethereum address and its PeerID are derived.

    Args:
        secret: The 32 secret bytes.

    Attributes:
        address: The 20-byte Ethereum address.

    Raises:
        ConfigError: The bytes are not a valid secp256k1 secret key.
    """

    def __init__(self, secret: bytes) -> None:
        if len(secret) != 32 or not 0 < int.from_bytes(secret, "big") < _SECP256K1_ORDER:
            raise ConfigError("Invalid secp256k1 secret key.", "A secret key must be 32 bytes (64 hexadecimal digits).")
        self._private = PrivateKey(secret)
        self.address: Address = address_from_public_key(self._private.public_key)

    @classmethod
    def generate(cls) -> "Key":
        """Generate a key from the operating system's secure random source.

        Returns:
            The new key.
        """
        return cls(PrivateKey(secrets.token_bytes(32)).secret)

    @classmethod
    def from_seed(cls, seed: str) -> "Key":
        """Derive a key from a seed, for demonstrations and tests only. Anybody who knows the seed can compute the key.

        Args:
            seed: Any text.

        Returns:
            The key, which is the same for the same seed.
        """
        return cls(hashlib.sha256(b"swarmp2p test key " + seed.encode()).digest())

    @property
    def secret(self) -> bytes:
        """The 32 secret bytes."""
        return self._private.secret

    @property
    def public(self) -> bytes:
        """The 33-byte compressed public key."""
        return self._private.public_key.format(compressed=True)

    @property
    def peer_id(self) -> str:
        """The libp2p PeerID, in its usual text form."""
        return peer_id_from_public_key(self.public)

    def exchange(self, public: bytes) -> bytes:
        """Compute an ECDH shared secret, which only this key and the other party's key can derive.

        Args:
            public: The other party's compressed public key.

        Returns:
            The 32-byte secret.
        """
        return self._private.ecdh(public)

    def sign(self, digest: bytes) -> bytes:
        """Sign a digest in the format that the contract's `ECDSA.recover` accepts.

        Args:
            digest: The 32-byte digest.

        Returns:
            The 65 bytes r, s and v, with a low s and with v equal to 27 or 28.
        """
        signature = self._private.sign_recoverable(digest, hasher=None)
        return signature[:64] + bytes([signature[64] + 27])

    def __repr__(self) -> str:
        return f"Key(0x{self.address.hex()})"


def peer_id_from_public_key(public: bytes) -> str:
    """Return the libp2p PeerID of a compressed public key, in its usual text form."""
    from multiformats import multibase  # This takes 0.2 s to import, whereas libp2p's own PeerID class takes 2 s.

    return multibase.encode(PEER_ID_PREFIX + public, "base58btc")[1:]


def public_key_from_peer_id(peer_id: bytes) -> PublicKey | None:
    """Extract the public key from a binary PeerID, or return None if it is not a secp256k1 key, as all members' keys
    are.
    """
    if len(peer_id) != len(PEER_ID_PREFIX) + 33 or not peer_id.startswith(PEER_ID_PREFIX):
        return None
    try:
        return PublicKey(peer_id[len(PEER_ID_PREFIX) :])
    except ValueError:
        return None


def public_key_from_multiaddr(multiaddr: str) -> PublicKey | None:
    """Extract the secp256k1 public key from the PeerID at the end of a multiaddr, or return None if there is none."""
    from multiformats import multibase

    try:
        return public_key_from_peer_id(multibase.decode("z" + multiaddr.rpartition("/p2p/")[2]))
    except (ValueError, KeyError):
        return None


def public_keys_by_address(addresses: Mapping[Address, Iterable[str]]) -> dict[Address, bytes]:
    """Extract the compressed public keys from members' libp2p multiaddrs, and return them keyed by their Ethereum
    addresses.
    """
    keys = (public_key_from_multiaddr(text) for multiaddrs in addresses.values() for text in multiaddrs)
    return {address_from_public_key(key): key.format() for key in keys if key is not None}


def recover_address(digest: bytes, signature: bytes) -> Address | None:
    """Recover the address that signed a 32-byte digest.

    Like OpenZeppelin's ECDSA, this rejects a malformed or malleable (high s) signature, and returns None for it.
    """
    public = recover_public_key(digest, signature)
    return None if public is None else address_from_public_key(public)


def recover_public_key(digest: bytes, signature: bytes) -> PublicKey | None:
    """Recover the public key that signed a 32-byte digest, or return None for a malformed or malleable signature."""
    if len(signature) != 65 or signature[64] not in (27, 28):
        return None
    if not 0 < int.from_bytes(signature[32:64], "big") <= _SECP256K1_ORDER // 2:
        return None
    try:
        return PublicKey.from_signature_and_message(signature[:64] + bytes([signature[64] - 27]), digest, hasher=None)
    except ValueError:
        return None
    except Exception as error:  # coincurve raises a bare `Exception` when libsecp256k1 cannot recover a key.
        if type(error) is not Exception:
            raise
        return None


def recover_vote_or_invite_signer(digest: bytes, signature: bytes) -> Address | None:
    """Return the account that signed an invitation or a vote, or None for an invalid signature.

    A contract's signature is its address followed by the data for its `isValidSignature` (EIP-1271). That address is
    returned unverified, because only the chain can tell whether the contract accepts the signature.
    """
    return recover_address(digest, signature) if len(signature) <= 65 else signature[:20]


def save_key(key: Key, path: str | Path, password: str | None = None) -> None:
    """Write a key to a new file with mode 0600. An existing file is never overwritten.

    A home directory, or a directory that this call creates, also gets a `.gitignore`.

    Args:
        key: The key to save.
        path: The file to create. Missing parent directories are created too.
        password: The password for a Web3 secret-storage keystore. Without one, the file holds the unencrypted key in
            hexadecimal.

    Raises:
        ConfigError: The file already exists or cannot be written.
        QuotaExceeded: There is not enough disk space.
    """
    path = expand_user(path)
    if password is None:
        text = key.secret.hex() + "\n"
    else:
        from eth_account import Account  # This takes 0.3 s to import and is needed only for keystores.

        text = json.dumps(Account.encrypt(key.secret, password))
    if os.path.lexists(path):
        raise ConfigError(
            f"The key file {path} already exists.", "Keep using the existing key, or choose another home directory."
        )
    new_folders = [folder for folder in path.parents if not os.path.exists(folder)]
    try:
        with translate_disk_full_errors(path.parent):
            path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            write_new_private_file(path, text)
    except BaseException as error:
        with contextlib.suppress(OSError):
            for folder in new_folders:
                folder.rmdir()
        if isinstance(error, OSError):
            raise ConfigError(
                f"Cannot write the key file {path}: {error.strerror}.", UNWRITABLE_HOME_DIR_HINT
            ) from None
        raise
    if new_folders or path.name == KEY_FILE:
        keep_secrets_out_of_git(path.parent, path.name)


def load_key(path: str | Path, password: str | None = None) -> Key:
    """Read a key file that `save_key` or any Ethereum wallet (Web3 secret storage) wrote.

    Args:
        path: The key file.
        password: The password, if the file is a keystore.

    Returns:
        The key.

    Raises:
        ConfigError: The file is missing, is not a key, or is unencrypted and accessible to other users, or the password
            is missing or wrong.
    """
    path = expand_user(path)
    try:
        text = read_text(path).strip()
        mode = path.stat().st_mode
    except (FileNotFoundError, NotADirectoryError):
        raise ConfigError(
            f"The key file {path} does not exist.",
            "Specify the peer's home directory with --home (`home=` in Python), or create a key with `swarmp2p key new`.",
        ) from None
    except OSError as error:
        raise ConfigError(
            f"Cannot read the key file {path}: {error.strerror}.",
            "Make sure that it is a regular file owned by the current user.",
        ) from None
    except UnicodeError:
        raise _invalid_key_file_error(path) from None
    if text.startswith("{"):
        return _load_keystore(path, text, password)
    if mode & 0o077:
        raise ConfigError(
            f"The key file {path} is accessible to other users.", f"Restrict its permissions with `chmod 600 {path}`."
        )
    try:
        return Key(bytes.fromhex(text.removeprefix("0x")))
    except (ValueError, ConfigError):
        raise _invalid_key_file_error(path) from None


def _load_keystore(path: Path, text: str, password: str | None) -> Key:
    if password is None:
        raise ConfigError(
            f"The keystore {path} is password-protected.",
            "Set the SWARMP2P_PASSWORD environment variable to its password.",
        )
    from eth_account import Account

    try:
        return Key(bytes(Account.decrypt(json.loads(text), password)))
    except (ValueError, KeyError, TypeError) as error:
        if "MAC" not in str(error):
            raise _invalid_key_file_error(path) from None
        raise ConfigError(
            f"Wrong password for the keystore {path}.", "Check the SWARMP2P_PASSWORD environment variable."
        ) from None


def _invalid_key_file_error(path: Path) -> ConfigError:
    return ConfigError(
        f"{path} is not a valid key file.",
        "A key file must contain 64 hexadecimal digits or an Ethereum JSON keystore. If it is damaged, restore it "
        "from a backup.",
    )
