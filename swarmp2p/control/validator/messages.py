"""What a validator node says about itself to its supervisor and to the other sites."""

from typing import Annotated, TypeAlias

from pydantic import BaseModel, Field

Account: TypeAlias = Annotated[str, Field(pattern=r"^0x[0-9a-f]{40}$")]
_HexData: TypeAlias = Annotated[str, Field(pattern=r"^0x([0-9a-f]{2})*$", max_length=1024)]


class ChainSite(BaseModel):
    """A site as the chain lists it. Its key is zero until its node has registered."""

    account: Account
    validates: bool
    key: str


class NodeStatus(BaseModel):
    """The result of `swarm_status` at this site's own node."""

    version: str
    time: int
    key: str
    height: int
    block_time: int
    syncing: bool
    """Whether the node is catching up, or has heard from too few sites to sign."""
    recovering: bool
    """Whether the node signs nothing, because its record of what it has signed is missing or outdated."""
    sites: list[ChainSite]
    signed_twice: list[Account]
    over_quota: list[Account]
    caught_up: bool = False
    voting: list[Account] | None = None
    """The validators that vote now, if the program tells."""
    waiting: int = 0
    """The seconds for which transactions have been waiting without any new block."""
    changing: bool = False
    """Whether the previous validators must still decide one block."""

    @property
    def validators(self) -> list[Account]:
        return [site.account for site in self.sites if site.validates]

    @property
    def keys(self) -> dict[Account, str]:
        """The keys of the sites that have registered a node."""
        return {site.account: site.key for site in self.sites if int(site.key, 16)}

    @property
    def is_ahead_of_clock(self) -> bool:
        """Whether the latest block is from the future, which a single validator can cause."""
        return self.block_time > self.time + 60

    def is_sound(self, sites: set[Account]) -> bool:
        """While it validated alone, the founder could have advanced the time, or added accounts that later outvote all."""
        return {site.account for site in self.sites} <= sites and not self.is_ahead_of_clock

    def counts_on(self, account: Account) -> bool:
        """Return whether the chain may need a site's node, now or for the next change of the validators."""
        return account in self.keys or self.changing

    def is_ready(self, account: Account) -> bool:
        """Return whether the node has caught up and can send transactions for the site `account`."""
        return self.keys.get(account) == self.key and not self.syncing and not self.recovering


class Greeting(BaseModel):
    """The result of `swarm_greeting` at another site, which is untrusted. The program verifies both signatures."""

    version: str = Field(pattern=r"^[0-9][0-9A-Za-z.+-]{0,31}$")
    protocol: int = Field(ge=0, lt=2**16)
    time: int = Field(ge=0, lt=2**40)
    height: int = Field(default=0, ge=0, lt=2**62)
    identity: _HexData = "0x"
    vote: _HexData = "0x"
    signs: bool = True
