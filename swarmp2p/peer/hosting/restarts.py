"""The loop that keeps a member running while it goes from one of its founder's swarms to the next."""

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from typing import TypeAlias

from swarmp2p.common.home import Home
from swarmp2p.peer.hosting.experiments import Restart, enter_staged_experiment
from swarmp2p.peer.hosting.hosted_member import HostedMember, MemberSetup, open_member
from swarmp2p.peer.learner import LearnerThread

StartMember: TypeAlias = Callable[[MemberSetup], AbstractAsyncContextManager[HostedMember]]


async def run_across_swarms(
    setup: MemberSetup, start: StartMember, run: Callable[[HostedMember], Awaitable[None]]
) -> None:
    """Start a member and call `run`, and do both again after each `Restart`."""

    async def stage_move(home: Home, name: str, learner: LearnerThread | None) -> str | None:
        from swarmp2p.peer.hosting import joining  # Most peers never move.

        return await joining.stage_move(setup, home, name, learner)

    setup = replace(setup, stage_move=stage_move)
    while True:
        member = None
        try:
            async with start(setup) as member:
                return await run(member)
        except* Restart as group:
            restart = _find_restart(group)
        if member is not None and member.context.site.trains:
            await member.context.site.learner.call(lambda _: None)  # A cancelled call may still be using the learner.
        if restart.staged is not None:
            with Home.open(setup.options.home, create=False) as home:
                enter_staged_experiment(home, setup.manifest, restart.staged, is_ordered=True)
            setup = replace(setup, options=replace(setup.options, invitation=None))
        start = open_member


def _find_restart(group: ExceptionGroup[Restart]) -> Restart:
    first = group.exceptions[0]
    return first if isinstance(first, Restart) else _find_restart(first)
