"""An app with a `CountingLearner` that a test operates through files: `lifecycle_app.py OPTIONS_AS_JSON [TICKET]`.

A file `call` names a method of the peer and its arguments in JSON. A founder signs whatever another founder decides.
"""

import json
import sys
import time
from contextlib import suppress
from pathlib import Path

from counting_learner import CountingLearner

from swarmp2p import BlockingSwarmPeer, ConfigError
from swarmp2p.control.terms.pending_decisions import Decision


def main(options, ticket=None):
    options = {
        "home": "home",
        "manifest": "swarm.toml",
        "learner": CountingLearner(),
        "on_message": print,
    } | json.loads(options)
    if ticket:
        peer = BlockingSwarmPeer.join(ticket, approve=lambda terms: True, allow_validator=True, **options)
    else:
        peer = BlockingSwarmPeer.create(on_ticket=lambda *words: print("ticket", *words), **options)
    with peer:
        print("started")
        phase = None
        while True:
            if phase != (phase := peer.status().phase):
                print("phase", phase)
            if Path("call").exists():
                method, *arguments = json.loads(Path("call").read_text())
                Path("call").unlink()
                print(method, *arguments, getattr(peer, method)(*arguments))
            for id_, proposal in peer.proposals().items():
                if isinstance(proposal, Decision) and bytes.fromhex(peer.address[2:]) not in proposal.signers:
                    with suppress(ConfigError):  # The peer may have signed it by itself.
                        print("signed", peer.sign(id_).description)
            time.sleep(0.2)


if __name__ == "__main__":
    sys.stdout.reconfigure(line_buffering=True, write_through=False)  # Lines from two threads must not mix.
    main(*sys.argv[1:])
