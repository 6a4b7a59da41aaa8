"""A validator's keys, and the genesis file that every site derives by itself from the keys of all sites."""

import hashlib
import json
import os
import shutil
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import trio

from swarmp2p.common.files import write_atomically
from swarmp2p.common.locks import open_locked
from swarmp2p.control.devchain.legacy.cometbft import (
    COIN_DENOM,
    COMETBFT_CHAIN_ID,
    GENESIS_PATH,
    VALIDATOR_STAKE,
    apply_genesis_settings,
    configure_and_install_staged_nodes,
    find_evmd,
    init_node,
    read_cometbft_peer_id,
    run_evmd,
)
from swarmp2p.control.terms.signed_json import canonical_json
from swarmp2p.core.errors import ConfigError
from swarmp2p.studies.chain.evmd_state import ValidatorSet
from swarmp2p.studies.documents import ValidatorKeys
from swarmp2p.studies.site import SITE_SETTINGS_FILE, Site

_PUBLIC_KEYS_FILE, _MONIKER = "public_keys.json", "validator"


async def find_site_evmd(site: Site, required_version: str | None = None) -> tuple[Path, str]:
    """Return the path and version of a site's evmd. Raise `ConfigError` if it is missing or has another version."""
    configured = site.settings().evmd
    binary = await trio.to_thread.run_sync(find_evmd, configured and site.path / os.path.expanduser(configured))
    with TemporaryDirectory() as home:
        version = (await run_evmd(binary, Path(home), "version")).split()[0].removeprefix("v")
    if required_version not in (None, version):
        raise ConfigError(
            f"{binary} is evmd {version}, but the consortium's validators use evmd {required_version}.",
            f"Install that version, and set `evmd` in {SITE_SETTINGS_FILE} to its path.",
        )
    return binary, version


def build_gentx(keys: ValidatorKeys) -> dict[str, Any]:
    """Return the only transaction that a site may have in the genesis file, which stakes the same amount as all others."""
    message = {
        "@type": "/cosmos.staking.v1beta1.MsgCreateValidator",
        "description": {"moniker": _MONIKER, "identity": "", "website": "", "security_contact": "", "details": ""},
        "commission": {"rate": f"{0.1:0<20}", "max_rate": f"{0.2:0<20}", "max_change_rate": f"{0.01:0<20}"},
        "min_self_delegation": "1",
        "delegator_address": "",
        "validator_address": keys.operator,
        "pubkey": {"@type": "/cosmos.crypto.ed25519.PubKey", "key": keys.consensus_key},
        "value": {"denom": COIN_DENOM, "amount": VALIDATOR_STAKE.removesuffix(COIN_DENOM)},
    }
    signer = {
        "public_key": {"@type": "/cosmos.evm.crypto.v1.ethsecp256k1.PubKey", "key": keys.account_key},
        "mode_info": {"single": {"mode": "SIGN_MODE_DIRECT"}},
        "sequence": "0",
    }
    return {
        "body": {
            "messages": [message],
            "memo": f"{keys.node_id}@127.0.0.1:26656",
            "timeout_height": "0",
            "unordered": False,
            "timeout_timestamp": None,
            "extension_options": [],
            "non_critical_extension_options": [],
        },
        "auth_info": {
            "signer_infos": [signer],
            "fee": {"amount": [], "gas_limit": "200000", "payer": "", "granter": ""},
            "tip": None,
        },
        "signatures": [keys.signature],
    }


async def create_validator_keys(validators: ValidatorSet, binary: Path) -> ValidatorKeys:
    """Create this site's validator directory with new keys unless it exists, and return the public keys."""
    validators.state_dir.mkdir(parents=True, exist_ok=True, mode=0o700)
    lock = await trio.to_thread.run_sync(lambda: open_locked(validators.state_dir, directory=True))
    try:
        if not validators.home.exists():
            await _create_home(validators, binary)
    finally:
        os.close(lock)
    return ValidatorKeys.model_validate_json((validators.home / _PUBLIC_KEYS_FILE).read_bytes())


async def _create_home(validators: ValidatorSet, binary: Path) -> None:
    # The key of the account that holds the stake is discarded, so nobody can ever move the stake.
    with TemporaryDirectory(dir=validators.state_dir) as scratch:
        home, gentx_path = Path(scratch) / _MONIKER, Path(scratch) / "gentx.json"
        keyring = "--keyring-backend", "test", "--keyring-dir", scratch
        await init_node(binary, home)
        apply_genesis_settings(home)
        key = json.loads(await run_evmd(binary, home, "keys", "add", _MONIKER, *keyring, "--output", "json"))
        await run_evmd(binary, home, "genesis", "add-genesis-account", key["address"], VALIDATOR_STAKE)
        await run_evmd(
            binary, home, "genesis", "gentx", _MONIKER, VALIDATOR_STAKE, *keyring, "--chain-id", str(COMETBFT_CHAIN_ID),
            "--moniker", _MONIKER, "--ip", "127.0.0.1", "--output-document", gentx_path,
        )  # fmt: skip
        gentx = json.loads(gentx_path.read_text())
        message, signer = gentx["body"]["messages"][0], gentx["auth_info"]["signer_infos"][0]
        keys = ValidatorKeys(
            proposal=validators.id, node_id=read_cometbft_peer_id(home), account=key["address"],
            operator=message["validator_address"], account_key=signer["public_key"]["key"],
            consensus_key=message["pubkey"]["key"], signature=gentx["signatures"][0],
        )  # fmt: skip
        if gentx != build_gentx(keys):
            raise ConfigError(
                f"{binary} created a staking transaction that the other sites would not accept.",
                "Use evmd 0.3.2, which tools/evmd builds in a swarmp2p source checkout.",
            )
        (home / _PUBLIC_KEYS_FILE).write_text(keys.model_dump_json())
        configure_and_install_staged_nodes(home, [home], home / GENESIS_PATH, validators.home)


def require_signing_state(validators: ValidatorSet) -> None:
    """Raise `ConfigError` if the validator's keys or its record of signed blocks are gone. Neither may be recreated."""
    for name in ("config/node_key.json", "config/priv_validator_key.json", "data/priv_validator_state.json"):
        if not (validators.home / name).exists():
            raise ConfigError(
                f"{validators.home / name} is missing.",
                "Set up new validators with `swarmp2p study validators propose` instead of restoring a backup, "
                "which could make the validator sign conflicting blocks.",
            )


async def derive_genesis(validators: ValidatorSet, binary: Path) -> str:
    """Write the genesis file of validators that all sites have approved, and return its SHA-256 digest."""
    all_keys = [validators.keys[site] for site in validators.sites]
    for field in ("node_id", "account", "consensus_key"):
        if len({getattr(keys, field) for keys in all_keys}) < len(all_keys):
            raise ConfigError(
                "Two sites have published the same validator key.",
                "Set up new validators with `swarmp2p study validators propose`.",
            )
    home = validators.state_dir / "genesis"
    shutil.rmtree(home, ignore_errors=True)
    await init_node(binary, home)
    apply_genesis_settings(home)
    (home / "config/gentx").mkdir()
    for number, keys in enumerate(all_keys):
        await run_evmd(binary, home, "genesis", "add-genesis-account", keys.account, VALIDATOR_STAKE)
        (home / f"config/gentx/{number:03}.json").write_text(json.dumps(build_gentx(keys)))
    await run_evmd(binary, home, "genesis", "collect-gentxs")
    started_at = f"{datetime.fromtimestamp(validators.document.time, UTC):%Y-%m-%dT%H:%M:%SZ}"
    genesis = canonical_json(json.loads((home / GENESIS_PATH).read_text()) | {"genesis_time": started_at})
    write_atomically(validators.home / GENESIS_PATH, genesis)
    shutil.rmtree(home)
    return hashlib.sha256(genesis).hexdigest()


def require_agreed_genesis(validators: ValidatorSet) -> None:
    """Raise `ConfigError` unless this site's genesis file is the one whose digest all sites have signed."""
    path = validators.home / GENESIS_PATH
    if {hashlib.sha256(path.read_bytes()).hexdigest()} != {*validators.genesis_digests.values()}:
        raise ConfigError(
            f"{path} is not the genesis file on which the sites agreed.", "Copy that file from another site."
        )
