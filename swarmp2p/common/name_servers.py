"""Import this module before py-libp2p, so that it loads on a machine without a name server.

py-libp2p creates a DNS resolver on import and for each host, although this library resolves names through the operating
system. The patch can go once it creates them on first use.
"""

from dns.asyncresolver import Resolver
from dns.resolver import NoResolverConfiguration
from multiaddr.resolvers import DNSResolver

_initialize = DNSResolver.__init__


def _initialize_with_fallback(self: DNSResolver) -> None:
    try:
        _initialize(self)
    except NoResolverConfiguration:
        self._resolver = Resolver(configure=False)


DNSResolver.__init__ = _initialize_with_fallback
