"""One swarmp2p member with default settings. The founder prints the tickets."""

import json
import sys

import numpy as np

from benchmarks.speed.time_to_accuracy.training import Site
from swarmp2p import BlockingSwarmPeer, TorchLearner


def main() -> None:
    options = json.loads(sys.argv[1])
    site = Site(options["folder"], options["index"])
    learner = TorchLearner(site.model, site, site.step, evaluate=site.evaluate, weight=site.weight)
    home = f"{options['folder']}/home{options['index']}"
    if "ticket" in options:
        with BlockingSwarmPeer.join(options["ticket"], home=home, learner=learner) as peer:
            peer.run()
        return
    sites = options["sites"]
    terms = {"members": sites, "rounds": 1000, "validators": True, **options["terms"]}
    with BlockingSwarmPeer.create(home=home, learner=learner, listen=[f"{options['address']}:4001"], **terms) as peer:
        print(json.dumps({"tickets": [peer.ticket(f"site-{index}") for index in range(1, sites)]}), flush=True)
        for merged in peer.models(framework="numpy"):
            if merged.training_round:
                site.publish(np.concatenate([merged.weights[name].ravel() for name in site.model.state_dict()]))


if __name__ == "__main__":
    main()
