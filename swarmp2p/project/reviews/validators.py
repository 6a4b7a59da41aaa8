"""What reviews and commands say about a blockchain that the sites run together."""

from swarmp2p.control.validator.program import MIN_VALIDATORS, PROGRAM, VALIDATOR_DIR, Genesis, find_program
from swarmp2p.project.reviews.markdown import escape_plain_text, join_paragraphs


def offer_validators(sites: int, how: str) -> str:
    """Suggest validators to a group of `sites` if the program is installed. `how` says what to do."""
    if sites < 2 or find_program() is None:
        return ""
    if sites >= MIN_VALIDATORS:
        return f"Recommended: {how}, so that all {sites} sites run the blockchain and it survives the loss of any one."
    return f"To let every site verify and keep the blockchain's history, {how}."


def describe_validators(
    genesis: Genesis, founder: str, sites: int, leave_command: str = "swarmp2p study validators leave"
) -> list[str]:
    """Describe who validates, which failures the chain survives, what the sites can read, and what it costs."""
    single = (
        f"one site validates, at first “{escape_plain_text(founder)}”, and the others verify and keep every block. "
        "**This protects the history, but not availability:** the validator cannot rewrite the other sites' copies, but "
        "it can delay or omit transactions, evade the quotas and set a false time, and the blockchain stops without it."
    )
    shared = (
        "all of them validate. The blockchain then continues while fewer than a third of them fail or cheat, such as "
        "one of four or two of seven, provided that the others can still reach each other."
    )
    return join_paragraphs(
        f"**The sites run the blockchain `{genesis.id}` together.** There are now {sites} sites.",
        f"Once {MIN_VALIDATORS} or more sites run their node, {shared} Until then, {single}"
        if sites >= MIN_VALIDATORS
        else f"With fewer than {MIN_VALIDATORS} sites, {single} With {MIN_VALIDATORS} or more, {shared}",
        "**Every site can read the whole blockchain,** including a site that joins later or takes no part in a study. "
        "It holds the keys, addresses, sample counts and reported metrics of every swarm on it, but no data or models.",
        f"This site runs the program `{PROGRAM}` outside the sandbox, with its key and blocks in `me/{VALIDATOR_DIR}/`. "
        "The program listens only on 127.0.0.1, and reaches the other sites through swarmp2p's own connections. It "
        "needs up to 200 MB of memory and a clock that is correct to a few seconds. The blockchain grows only with "
        "transactions, and each site's quota allows about 1 GB of them per day.",
        "The program keeps running with `swarmp2p run` or `swarmp2p serve` after training has ended or failed, because the "
        f"other sites count on it. `{leave_command}` gives up this site's seat and stops the program.",
    )
