"""Members with one deliberate fault each. Run as a program, this is the Python member with the fault in its argument."""

import shlex
import shutil
import sys

import trio

from interop.member import python_member
from interop.support.programs import NODE, ROOT
from swarmp2p.core import actions as act
from swarmp2p.core.decisions import merging
from swarmp2p.core.messages import Claim
from swarmp2p.peer.notices.message_delivery import MessageDelivery

JAVASCRIPT_FAULTS = {
    "trusts any server": ("founder.js", "owner !== this.#ticket.founder", "false"),
    "rounds too late": ("merge.js", "Math.fround(share * values[index])", "share * values[index]"),
    "misplaces slices": ("store.js", "Math.floor(slice *", "Math.ceil(slice *"),
    "forgets its files": ("store.js", "new Set(readdirSync(directory))", "new Set()"),
    "overlooks NaN": ("merge.js", "!(Math.abs(value) <= maxAbs)", "Math.abs(value) > maxAbs"),
    "overlooks infinity": ("merge.js", "<= maxAbs)", "<= maxAbs || Math.abs(value) === Infinity)"),
    "overlooks large values": ("merge.js", "Math.abs(value) <= maxAbs", "Number.isFinite(value)"),
    "overlooks headers": ("merge.js", "hexlify(sha256(header)) !== schema", "false"),
    "trusts any terms": ("terms.js", "verifyMessage(approval, terms.agreement.signatures[0]) !== founder", "false"),
    "trusts any code": ("deployment.js", "if (input !==", "if (bytecode + input.slice(bytecode.length) !=="),
    "checks only the code": ("deployment.js", "if (input !==", "if (!input.startsWith(bytecode) && input !=="),
    "trusts any chunk": ("../observer/models.js", "!sha256(chunk).equals(selectLeaves(leaves, index))", "false"),
    "trusts any leaf list": ("../observer/models.js", "hexlify(digestFile(leaves, size)) !== digest", "false"),
    "trusts f objectors": ("round.js", "objectors.size >", "objectors.size >="),
    "counts repeated objections": ("round.js", ".add(author)", ".add(Symbol())"),
    "reverses held": ("store.js", "}, bitmap)", "}, bitmap.reverse())"),
    "reverses excluded": ("messages.js", "toBeArray(excluded), getBytes", "toBeArray(excluded).reverse(), getBytes"),
    "never objects": ("round.js", "> FETCH_TIMEOUT_MS", "> Infinity"),
    "exits without a word": ("main.js", "await member.linger()", ""),
    "hides that it only trains": ("member.js", "if (!this.#task.merges) await", "if (false) await"),
}
"""Each fault's file, relative to interop/member, and the text that is replaced in it."""


def build_command(fault, folder):
    """Return the command that starts a member with a fault. A JavaScript member's source is copied into `folder`."""
    if fault not in JAVASCRIPT_FAULTS:
        return shlex.join([sys.executable, "-m", __name__, fault])
    return build_javascript_command("member", JAVASCRIPT_FAULTS[fault], folder)


def build_javascript_command(program, change, folder):
    """Return the command for a copy of interop/PROGRAM, in which `change` replaces one text in one file."""
    directory = folder / "interop" / program
    for path in ("interop/device", "interop/member", "interop/observer"):
        shutil.copytree(ROOT / path, folder / path)
    for path in ("swarmp2p", "interop/node_modules", "interop/package.json"):
        (folder / path).symlink_to(ROOT / path)
    name, correct, wrong = change
    source = (directory / name).read_text()
    assert source.count(correct) == 1
    (directory / name).write_text(source.replace(correct, wrong))
    return shlex.join([str(NODE), str(directory / "main.js")])


def never_gossip(peer):
    async def drop(*_):
        pass

    MessageDelivery.gossip = drop


def never_take_over(peer):
    merging.aggregator_count_per_slice = lambda quorum, *_: quorum
    merging.skipped_members = lambda *_: 0


def copy_claims(peer):
    """Sign whatever another member claims first."""
    context, handlers = peer.context, peer._participation.main_loop._handlers

    async def copy(action):
        while not (digests := context.store.round.claims(action.excluded, action.slice)):
            await context.wait_for_change()
        claim = Claim(action.round, action.inputs, action.excluded, action.slice, next(iter(digests)))
        await handlers[act.Sign](act.Sign(claim))

    handlers[act.Merge] = copy


PYTHON_FAULTS = {"never gossips": never_gossip, "never takes over": never_take_over, "copies claims": copy_claims}


async def main(fault):
    async with python_member.join() as peer:
        PYTHON_FAULTS[fault](peer)
        await peer.run()


if __name__ == "__main__":
    trio.run(main, sys.argv[1])
