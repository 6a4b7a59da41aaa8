"""The workflow for running a consortium from a shared project directory with five commands.

`open` founds a swarm with the partners who present a ticket to the peer's `founding_session`, and `accept` is the
partner's side. A `member_background_tasks` runs the members' shared training script, and `program_versions` tracks the
changes to that script that the members agree on.
"""
