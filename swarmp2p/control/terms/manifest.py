"""The manifest: the terms that a swarm's members agree on, stored as `swarm.toml` (docs/reference/protocol.md, section 2).

There are two kinds of file. A founder writes the *draft*. `found` turns it into the *founded* manifest, which adds the
chain, the contract and the genesis, and which all members receive. The contract stores a digest of the agreed terms, so
nobody can change them later. Each member chooses its own RPC URLs, bootstrap addresses and `[local]` settings.
"""

import hashlib
import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from functools import lru_cache
from typing import Any, Literal, TypeAlias

from multiformats import CID, multihash

from swarmp2p.control.terms.manifest_schema import MANIFEST_SCHEMA, hides_only_sums, uses_secure_aggregation
from swarmp2p.control.terms.manifest_schema import METRIC_FIXED_POINT_SCALE as METRIC_FIXED_POINT_SCALE
from swarmp2p.control.terms.manifest_schema import SECONDS_PER_DAY as SECONDS_PER_DAY
from swarmp2p.control.terms.manifest_schema import colluders_by_default as colluders_by_default
from swarmp2p.control.terms.manifest_schema import default_min_updates_to_merge as default_min_updates_to_merge
from swarmp2p.core.config import LATEST_CONTRACT_VERSION, UNLIMITED_ROUNDS, Config, PeerSettings
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.swarm_size import is_large_size
from swarmp2p.core.types import CHUNK_SIZE, NO_ADDRESS, Address, Digest

ModelKind: TypeAlias = Literal["latest", "best"]
ModelValidationDisclosureMode: TypeAlias = Literal["metric", "sum", "votes"]
BestModelRule: TypeAlias = Literal["combined", "strict"]
WORK_WAIT_LIMIT = SECONDS_PER_DAY
"""The default seconds for which a swarm without a deadline waits for a member that is working."""


def default_validation_disclosure_mode(epsilon: float | None) -> ModelValidationDisclosureMode:
    """Return what members publish on the chain by default after validating a model: "metric" or "votes".

    A swarm with a differential privacy budget (`epsilon`) publishes only votes, such as whether the model improved.

    The privacy budget does not cover metrics.
    """
    return "metric" if epsilon is None else "votes"


@dataclass(frozen=True, slots=True)
class Metric:
    """The metric with which members evaluate each merged model.

    Attributes:
        name: The name of the metric, such as "accuracy".
        maximize: Whether higher values are better.
    """

    name: str
    maximize: bool
    target: float | None
    """The value at which a member votes to stop the swarm, or None for no target."""
    min_delta: float
    """The smallest change that counts as an improvement."""
    report: ModelValidationDisclosureMode | None = None
    """Whether members publish the `"metric"` on the chain or only the resulting `"votes"`.

    `"sum"` is like `"votes"`, but a masked sum of the members' gains settles a disagreement.
    With None, `Manifest.only_votes` decides.
    """
    named_only: bool | None = None
    """Whether `evaluate` must return the metric by name, because the founder has not said what a bare number means."""

    def has_reached_target(self, score: float) -> bool:
        """Return whether there is a target, and `score` is at least as good."""
        return self.target is not None and (score >= self.target if self.maximize else score <= self.target)


@dataclass(frozen=True, slots=True)
class Rewards:
    """A swarm's agreed settings for rewards and security deposits (stakes). Amounts are in the token's smallest unit."""

    token: Address
    """The address of the ERC-20 token contract."""
    policy: str
    """The policy for dividing a round's reward: "equal", "weight", or the address (0x...) of an IRewardPolicy contract."""
    per_round: int
    """The total reward for one merged round."""
    attester_share: float = 0.0
    """The fraction of a round's reward that is divided equally among the merge's attesters, with at most 4 decimals."""
    min_stake: int = 0
    """The stake that every member must deposit."""
    unstake_delay: int = 7 * SECONDS_PER_DAY
    """The seconds until a stake is refunded, after a member has left and requested it, or after the swarm has ended."""
    notice: int = 3 * SECONDS_PER_DAY
    """The seconds between the members' vote to slash a stake and the slashing."""
    treasury: Address = b""
    """The address of the contract that holds the funds. It is empty in a draft, because `found` deploys it."""
    treasury_transaction: Digest = b""
    """The hash of the transaction that deployed the treasury."""
    policy_transaction: Digest = b""
    """The hash of the transaction that deployed the policy, if the policy is "equal" or "weight"."""

    @property
    def attester_bps(self) -> int:
        """The share of a round's reward for members that sign its merge (`attester_share`), in basis points."""
        return round(self.attester_share * 10_000)


@dataclass(frozen=True, slots=True)
class Manifest:
    """The configuration on which all members of a swarm agree, as read from `swarm.toml`.

    Times are in seconds, and sizes are in bytes.

    Check a manifest with `validate_manifest` if it was not read from a file.

    Attributes:
        name: The name of the swarm.
        founders: The addresses of the founders, who sign the first invitations.
        k_invite: The number of founders' signatures that an invitation needs.
        initial_members: The number of members that round 1 waits for.
        f: The number of colluding members that the swarm tolerates.
        min_updates: The minimum number of submitted updates with which a merge can start.
        fraction: The fraction of the awaited members whose updates start a round's grace period. At least `min_updates`
            are needed.
        k_max: The maximum number of members (leaders) that each aggregate one slice of the model in a merge.
        max_missed: The number of consecutive missed merges after which a member is no longer waited for.
        max_rounds: The number of merges after which the swarm stops.
        patience: The number of merges without improvement after which the swarm stops, or 0 to disable this.
        collect_timeout: The time after which a round stops waiting for `fraction` of the members, provided that it has
            `min_updates` updates.
        grace: The time for which a round that has enough updates still waits for the remaining members.
        merge_timeout: The time after which an unfinished merge can be aborted.
        metric: The metric with which members evaluate merged models.
        max_abs: The largest magnitude that a value in an update may have.
        rewards: The terms for rewards and stakes, or None if there are none.
        bootstrap: The multiaddrs of members and relays to dial first.
        settings: This member's local settings from `[local]`, which are not signed.
        chain_id: The ID of the chain.
        genesis: The digest of the initial model's file.
        size: The size of a model file.
        schema: The digest of a model file's safetensors header, which fixes the tensor layout.
        update_schema: The corresponding digest for updates, or empty if they have the model's layout.
    """

    name: str
    purpose: str
    """The agreed purpose and terms, or the CID of a document that states them. Invitations sign it."""
    founders: tuple[Address, ...]
    k_invite: int
    initial_members: int
    f: int
    min_updates: int
    fraction: float
    k_max: int
    max_missed: int
    max_rounds: int
    patience: int
    sync_interval: int
    """The number of local batches between two merges."""
    interval_seconds: float
    """The time that the slowest expected member needs for `sync_interval` batches, as declared by the founder."""
    collect_timeout: int
    grace: int
    merge_timeout: int
    metric: Metric
    max_abs: float
    rule: str
    """The ID of the merge rule."""
    rpc: tuple[str, ...] = field(repr=False)
    """The URLs of blockchain nodes. They may contain passwords and API keys."""
    apply: str = "replace/1"
    """The ID of the apply rule, which determines how members resume training from a merged model."""
    abandon_after: int = 30 * SECONDS_PER_DAY
    """The seconds without a merge after which anybody may stop the swarm."""
    rewards: Rewards | None = None
    agreement: tuple[bytes, ...] = ()
    """The founders' signatures of the manifest, in any order."""
    bootstrap: tuple[str, ...] = ()
    settings: PeerSettings = field(default_factory=PeerSettings)
    genesis_file: str | None = None
    """The safetensors file of the initial model. Only a draft has it."""
    purpose_file: str | None = None
    """The document whose CID will become the purpose. Only a draft has it, and `purpose` is then empty."""
    chain_id: int = 0
    contract: Address = b""
    """The address of the swarm's contract. In a draft it is empty, as are the other fields that founding fills in."""
    transaction: Digest = b""
    """The hash of the transaction that deployed the contract."""
    contracts: int = LATEST_CONTRACT_VERSION
    """The version of the project's contracts that the swarm uses or will use."""
    genesis: Digest = b""
    size: int = 0
    schema: Digest = b""
    update_size: int = 0
    """The size of an update if updates have a different layout than models. Otherwise it is 0, and `update_schema` is
    empty.
    """
    update_schema: Digest = b""
    public: bool | None = None
    """Whether members may give merged models to anybody. With None, each member decides."""
    epsilon: float | None = None
    """The differential privacy budget that each member's training must respect. With None, each member decides."""
    data_file: str | None = None
    """The data dictionary with which all members read their tables. Only a draft has it."""
    program_folder: str | None = None
    """The directory of the training script that all members run. Only a draft has it."""
    program: CID | None = None
    """The CID of the list of files that all members train with, or None."""
    every: int | None = None
    """The shortest time in seconds from a merge to the next round's training, or None for rounds without a pause."""
    offline_grace: int | None = None
    """The seconds that replace `grace` if all missing members are offline, or None to wait equally long for them."""
    open_timeouts: Mapping[str, tuple[int | None, int | None]] = field(default_factory=dict, compare=False, repr=False)
    """The timeouts that a draft does not state, each with its plain default and the value that was derived for it."""
    stated_wait_limit: int | None = None
    """The key `wait_limit`. Terms before version 5 lack it, so read the property `wait_limit` instead."""
    best_model_rule: BestModelRule | None = None
    """How the members' scores choose the best model. It is None in a draft, and in terms before version 5."""
    attachments: tuple[str, ...] | None = None
    """Texts of the form `NAME=TEXT` that the founders sign for their application's extensions."""
    results_by_site: bool | None = None
    """Whether each member may choose to share its own test results in a swarm with secure aggregation."""

    @property
    def version(self) -> int:
        """The version of the signed terms. Stored terms keep theirs, so that their digest stays the same."""
        if self.stated_wait_limit is not None:
            return 5
        if self.contracts > 1:
            return 4
        return 3 if self.update_schema or self.apply != "replace/1" else 2

    @property
    def can_shorten_grace(self) -> bool:
        """Whether the contract is deployed with `offline_grace`, if that is shorter than `grace`.

        It is not in a large swarm, whose submissions take long to process, or with secure aggregation in terms before
        version 5.
        """
        return (self.version >= 5 or not self.masked) and not is_large_size(self.initial_members)

    @property
    def contract_grace(self) -> int:
        """The grace period that the contract enforces. Members grant any longer wait themselves."""
        return min(self.grace, self.offline_grace or self.grace) if self.can_shorten_grace else self.grace

    @property
    def wait_limit(self) -> int:
        """The seconds for which a round waits for working members, or 0 if `grace` is a deadline for them."""
        if self.every:
            return 0
        return self.implied_wait_limit if self.stated_wait_limit is None else self.stated_wait_limit

    @property
    def implied_wait_limit(self) -> int:
        """The wait limit that `grace` and `offline_grace` express in stored terms and drafts without `wait_limit`.

        That is a `grace` of at least a day, or where the contract enforces all of `grace`, an equal `offline_grace`.
        """
        if self.every:
            return 0
        if not self.can_shorten_grace:
            return WORK_WAIT_LIMIT if self.offline_grace == self.grace else 0
        return self.grace if self.grace >= WORK_WAIT_LIMIT and self.contract_grace < self.grace else 0

    @property
    def min_stake(self) -> int:
        """The stake that every member must deposit, or 0 in a swarm without rewards."""
        return 0 if self.rewards is None else self.rewards.min_stake

    @property
    def q(self) -> int:
        """How many members must each aggregate the same slice of the model: one more than the `f` tolerated colluders."""
        return self.f + 1

    @property
    def founded(self) -> bool:
        """Whether the swarm's contract has been deployed, so that this manifest is no longer a draft."""
        return bool(self.contract)

    @property
    def sums_only(self) -> bool:
        """Whether members disclose test results only as sums over all sites, because of masked updates or a privacy
        budget.
        """
        hides_results = self.masked and not (self.results_by_site or hides_only_sums(self.rule))
        return hides_results or self.epsilon is not None

    @property
    def may_die(self) -> int:
        """The number of initial members that may fail permanently before the swarm has to wait for one to return."""
        return self.initial_members - max(self.q, self.min_updates)

    @property
    def genesis_cid(self) -> CID:
        """The CID of the initial model.

        Raises:
            ConfigError: The manifest has no initial model (`genesis`) yet.
        """
        if not self.genesis:
            raise ConfigError(
                "The swarm manifest is still a draft, so the CID of its initial model is not known yet.",
                "Create the swarm first with `swarmp2p found`.",
            )
        return _make_cid("raw" if self.size <= CHUNK_SIZE else "dag-pb", self.genesis)

    @property
    def purpose_cid(self) -> CID | None:
        """The CID of the document that states the swarm's agreed purpose, or None if the purpose is plain text."""
        try:
            return CID.decode(self.purpose)
        except Exception:  # multiformats raises many kinds of errors, such as IndexError for a one-letter text.
            return None

    @property
    def purpose_digest(self) -> Digest:
        """The hash of the swarm's agreed statement of purpose, which is part of every signed invitation.

        It is the digest in the CID of the purpose document, or that of the purpose text as a raw IPFS block.
        """
        cid = self.purpose_cid
        if cid is None:
            return hashlib.sha256(self.purpose.encode()).digest()
        return bytes(cid.raw_digest) if cid.hashfun.name == "sha2-256" else hashlib.sha256(bytes(cid)).digest()

    def canonical(self) -> bytes:
        """Serialize the settings that the swarm's founders sign, in a deterministic (canonical) form.

        Returns:
            JSON with sorted keys and without floats. As a raw IPFS block, it has the manifest's CID.

        Raises:
            ConfigError: The manifest has no initial model (`genesis`) or no statement of purpose yet.
        """
        if not self.genesis or not self.purpose:
            raise ConfigError(
                "The swarm manifest is still an incomplete draft, so its digest cannot be computed yet.",
                "Create the swarm first with `swarmp2p found`.",
            )
        version = self.version
        resolved = self._with_derived_fields()
        agreed: dict[str, Any] = {"version": version, "rewards": None, "target_micro": None}
        for section in MANIFEST_SCHEMA:
            if section != "rewards":
                agreed |= _get_manifest_section_values_to_sign(resolved, section, version)
            elif self.rewards is not None:
                agreed[section] = _get_manifest_section_values_to_sign(resolved, section, version)
        return json.dumps(agreed, sort_keys=True, separators=(",", ":"), ensure_ascii=True).encode()

    def _with_derived_fields(self) -> "Manifest":
        """Return a copy in which unset fields have the values that follow from other fields."""
        return replace(
            self,
            update_size=self.update_size or self.size,
            update_schema=self.update_schema or self.schema,
            metric=replace(self.metric, report=(self.metric.report or "votes") if self.only_votes else None),
        )

    @property
    def digest(self) -> Digest:
        """The SHA-256 digest of the manifest's canonical JSON, which is also the digest in the manifest's CID."""
        return hashlib.sha256(self.canonical()).digest()

    @property
    def cid(self) -> CID:
        """The CID of the manifest's canonical form."""
        return _make_cid("raw", self.digest)

    @property
    def masked(self) -> bool:
        """Whether the swarm uses secure aggregation, in which members mask their updates pairwise."""
        return uses_secure_aggregation(self.rule)

    @property
    def default_model(self) -> ModelKind:
        """The model that every call and command gives unless the caller names one.

        That is the best one, for which the latest stands in until the members have judged any. A swarm that never stops
        by itself gives the latest, because validation rows that its data has drifted away from would keep an outdated
        model as the best forever.
        """
        is_endless = self.max_rounds == UNLIMITED_ROUNDS and not self.patience and self.metric.target is None
        return "latest" if is_endless else "best"

    @property
    def only_votes(self) -> bool:
        """Whether members keep their validation metrics off the chain and publish only votes, such as "improved".

        This is the default in a swarm with a privacy budget, because the budget does not cover metrics.
        """
        return (self.metric.report or default_validation_disclosure_mode(self.epsilon)) != "metric"

    @property
    def asks_for_sums(self) -> bool:
        """Whether the terms let members add up their gains under masks. A privacy budget would not cover the sums."""
        return self.metric.report == "sum" and self.epsilon is None

    def config(self) -> Config:
        """Build the configuration with which the contract is deployed.

        Returns:
            The contract's configuration.

        Raises:
            ConfigError: The manifest has no initial model (`genesis`) yet.
        """
        if not self.genesis:
            raise ConfigError(
                "The swarm manifest is still a draft, so its contract configuration cannot be built yet.",
                "Create the swarm first with `swarmp2p found`.",
            )
        resolved = self._with_derived_fields()
        derived: dict[str, Any] = {
            "rule": hashlib.sha256(self.rule.encode()).digest(),
            "purpose": self.purpose_digest,
            "manifest": self.digest,
            "grace": self.contract_grace,
            "frac_bps": round(self.fraction * 10_000),
            "treasury": NO_ADDRESS if self.rewards is None else self.rewards.treasury,
            "min_stake": self.min_stake if self.contracts > 1 else 0,
            "mask_group": secure_aggregation_group_size(self.rule),
        }
        # All other fields have the same name in `Config` and `Manifest`.
        copied = {
            config_field.name: getattr(resolved, config_field.name)
            for config_field in fields(Config)
            if config_field.name not in derived
        }
        return Config(**copied, **derived)

    def with_genesis(
        self, genesis: Digest, size: int, schema: Digest, update_size: int = 0, update_schema: Digest = b""
    ) -> "Manifest":
        """Add the initial model (the genesis) to a draft manifest, which can then be hashed and deployed.

        Args:
            genesis: The digest of the model file.
            size: The size of the model file.
            schema: The digest of the model's schema.
            update_size: The size of an update.
            update_schema: The digest of the schema of updates. If it is omitted or equals `schema`, updates have the
                model's layout.

        Returns:
            A copy of the manifest with these values.
        """
        differs = update_schema not in (b"", schema)
        return replace(
            self,
            genesis_file=None,
            genesis=genesis,
            size=size,
            schema=schema,
            update_size=update_size if differs else 0,
            update_schema=update_schema if differs else b"",
        )

    def with_treasury(
        self, treasury: Address, transaction: Digest = b"", policy_transaction: Digest = b""
    ) -> "Manifest":
        """Record the deployed treasury contract, which holds stakes and rewards, in a draft manifest.

        Args:
            treasury: The address of the contract that holds the funds.
            transaction: The hash of the transaction that deployed the treasury.
            policy_transaction: The hash of the transaction that deployed the reward policy.

        Returns:
            A copy of the manifest with these values, or the manifest itself if it has no rewards.
        """
        if self.rewards is None:
            return self
        rewards = replace(
            self.rewards, treasury=treasury, treasury_transaction=transaction, policy_transaction=policy_transaction
        )
        return replace(self, rewards=rewards)

    def with_contract(self, chain_id: int, contract: Address, transaction: Digest = b"") -> "Manifest":
        """Record the swarm's newly deployed contract in a draft manifest, which makes the manifest final.

        Args:
            chain_id: The ID of the chain.
            contract: The address of the contract.
            transaction: The hash of the transaction that deployed it.

        Returns:
            The manifest of the deployed swarm.
        """
        return replace(self, chain_id=chain_id, contract=contract, transaction=transaction)


@lru_cache(maxsize=64)  # multiformats takes a millisecond, and each check of a signature needs these CIDs.
def _make_cid(codec: str, digest: Digest) -> CID:
    return CID("base32", 1, codec, multihash.wrap(digest, "sha2-256"))


def _get_manifest_section_values_to_sign(manifest: Manifest, section: str, version: int) -> dict[str, Any]:
    """Return the values of one manifest section that the swarm's founders sign, in format version `version`."""
    return {
        name if key.signed is True else str(key.signed): (key.form.sign or key.form.write)(value)
        for name, key in MANIFEST_SCHEMA[section].items()
        if key.signed and key.since <= version and (value := key.value_in(manifest)) is not None
    }


def secure_aggregation_group_size(rule: str) -> int:
    """Return the minimum size of a secure aggregation group under the merge rule with the ID `rule`.

    The value is as the contract stores it: 1 means one group of all members, and 0 no secure aggregation.
    """
    group = re.search(r";group=(\d+)(;|$)", rule)
    return int(group[1]) if group else int(uses_secure_aggregation(rule))


def min_updates_per_masked_sum(manifest: Manifest) -> int:
    """Return the fewest updates in a sum that members see. A round with too few members for a group forms a smaller one."""
    group = secure_aggregation_group_size(manifest.rule)
    return min(group, manifest.min_updates) if group > 1 else manifest.min_updates


def _find_secure_aggregation_config_error(manifest: Manifest) -> tuple[str, str] | None:
    """Return the problem and a hint if the manifest's settings are incompatible with secure aggregation, or else None."""
    f, min_updates, group = manifest.f, manifest.min_updates, secure_aggregation_group_size(manifest.rule)
    if 1 < group < f + 2:
        return (
            f"secure aggregation groups of {group} are too small: {f} colluding member{'s' * (f != 1)} could "
            f"recover the update of the only other member in a group",
            f"Set group={f + 2} or more in [merge] rule, or remove the group parameter.",
        )
    if min_updates < f + 2:
        return (
            f"min_updates = {min_updates} is too low for secure aggregation: {f} colluding "
            f"member{'s' * (f != 1)} could recover the update of the only other member in a round",
            f"Set [rounds] min_updates to {f + 2} or more.",
        )
    if manifest.rewards is not None:
        return (
            "rewards cannot be combined with secure aggregation, because nobody could detect a member that is "
            "paid for submitting noise",
            "Remove the [rewards] section, or remove wire=masked from [merge] rule.",
        )
    if manifest.apply.startswith("elastic"):
        return (
            "elastic averaging cannot be combined with secure aggregation: a member's consecutive updates are "
            "similar, so comparing the sums of two rounds would leak information about them",
            'Set [merge] apply to another method, such as "replace".',
        )
    if manifest.fraction > 0.5:
        return (
            f"fraction = {manifest.fraction} is too high for secure aggregation: while a round waits for "
            f"offline members, a suspended member could return and disrupt the aggregation again",
            "Set [rounds] fraction to 0.5 or less. Otherwise, the swarm might never complete a round.",
        )
    return None


def validate_manifest(manifest: Manifest, name: str = "swarm.toml") -> None:
    """Check a manifest for contradictory or unworkable values (docs/reference/protocol.md, section 2).

    Raises:
        ConfigError: A check failed. The message names the file `name` and the keys involved.
    """
    initial, q = manifest.initial_members, manifest.q
    if initial < q:
        problem = (
            f"[members] initial = {initial} is too low: with colluders = {manifest.f}, at least {q} members "
            f"must compute each aggregation"
        )
        hint = "Lower [members] colluders, or raise [members] initial."
    elif manifest.min_updates < q:
        problem = (
            f"min_updates = {manifest.min_updates} is too low: with colluders = {manifest.f}, at least {q} "
            f"members must compute each aggregation"
        )
        hint = f"Set [rounds] min_updates to {q} or more, or lower [members] colluders."
    elif manifest.min_updates > initial:
        problem = (
            f"min_updates = {manifest.min_updates} exceeds the number of initial members ({initial}), so the "
            f"swarm would wait forever after round 1"
        )
        hint = f"Set [rounds] min_updates to {initial} or less."
    elif manifest.masked and (masking_problem := _find_secure_aggregation_config_error(manifest)):
        problem, hint = masking_problem
    elif manifest.k_invite > len(manifest.founders):
        problem = (
            f"invite_signatures = {manifest.k_invite} exceeds the number of founders ({len(manifest.founders)}) "
            f"who can sign an invitation"
        )
        hint = "Lower [members] invite_signatures."
    elif manifest.contracts > 1 and len(manifest.founders) > 1 and manifest.k_invite <= manifest.f:
        problem = (
            f"an invitation needs only {manifest.k_invite} signature{'s' * (manifest.k_invite > 1)}, so "
            f"{manifest.f} colluding founder{'s' * (manifest.f > 1)} could admit any number of accounts under their control"
        )
        hint = f"Set [members] invite_signatures to {q} or more, or lower [members] colluders."
    elif manifest.collect_timeout < 3 * manifest.interval_seconds:
        interval = f"{manifest.interval_seconds:g}"
        problem = (
            f"collect_timeout = {manifest.collect_timeout} s is less than three times the training interval of "
            f"{interval} s, so slow members would miss rounds"
        )
        hint = "Raise [timing] collect_timeout, or lower [timing] interval."
    elif manifest.abandon_after <= manifest.collect_timeout + manifest.merge_timeout:
        problem = f"abandon_after = {manifest.abandon_after} s must exceed collect_timeout + merge_timeout"
        hint = "Raise [timing] abandon_after, so that a slow round does not make the swarm count as abandoned."
    elif manifest.abandon_after <= (manifest.every or 0) + manifest.collect_timeout + manifest.merge_timeout:
        problem = f"abandon_after = {manifest.abandon_after} s must exceed every + collect_timeout + merge_timeout"
        hint = "Raise [timing] abandon_after, so that the swarm does not count as abandoned between two rounds."
    elif manifest.rewards is not None and manifest.rewards.attester_share != round(manifest.rewards.attester_share, 4):
        problem = (
            f"attester_share = {manifest.rewards.attester_share} has more than the 4 decimal places that the "
            f"contract can store"
        )
        hint = "Round [rewards] attester_share to 4 decimal places."
    elif manifest.fraction != round(manifest.fraction, 4):
        problem = f"fraction = {manifest.fraction} has more than the 4 decimal places that the contract can store"
        hint = "Round [rounds] fraction to 4 decimal places."
    else:
        return
    raise ConfigError(f"{name}: {problem}.", hint)
