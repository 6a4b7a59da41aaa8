"""The first page of `REVIEW.md`, which answers a data protection officer's questions in brief."""

from collections.abc import Mapping, Sequence

from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.summary import join_with_and
from swarmp2p.project.reviews.markdown import escape_plain_text, join_paragraphs

MAX_PURPOSE_CHARACTERS, MAX_NAMED_PARTIES = 300, 10
_VALIDATOR_NOTICE = (
    "Every site of the consortium, also a later one, can read its sample counts and metrics. This site runs a node outside "
    "the sandbox, also after training or a declined study, until `swarmp2p study validators leave`."
)


def summary_section(
    terms: Manifest,
    parties: Sequence[str],
    scope: str,
    disclosure: Mapping[str, str],
    *,
    sandboxed: bool,
    runs_validator: bool = False,
) -> list[str]:
    """Return the Markdown lines of the summary, whose length no other site can stretch beyond a page.

    Args:
        terms: The swarm's settings.
        parties: The unescaped names of all sites.
        scope: Sentences on what the approval covers, and for how long.
        disclosure: The answers that depend on the kind of program, by topic.
        sandboxed: Whether the program runs in the sandbox at this site.
        runs_validator: Whether the approval also covers a node of the sites' blockchain.
    """
    names = [*map(escape_plain_text, parties[:MAX_NAMED_PARTIES])]
    if others := len(parties) - len(names):
        names.append(f"{others} more")
    answers = {
        "Purpose": _quote_purpose(terms),
        "Parties": f"{join_with_and(names)}.",
        "Scope": scope,
        **disclosure,
        "Access to this machine": "The program runs in a sandbox, without the network or this site's key."
        if sandboxed
        else "**The program has no sandbox. It can reach the network and all files of this user.**",
        **({"Blockchain": _VALIDATOR_NOTICE} if runs_validator else {}),
        "Withdrawal": "This site can stop at any time. It cannot recall what it has sent, or erase blockchain entries.",
        "To agree in writing": "The software cannot control how recipients use what they get, or how long they keep it.",
    }
    return [
        *(f"* **{topic}:** {answer}" for topic, answer in answers.items()),
        "",
        *join_paragraphs("An approval covers the whole document, which gives the details and further risks."),
    ]


def _quote_purpose(terms: Manifest) -> str:
    if terms.purpose_cid is not None:
        return "It is stated in a separate document, as the next section explains."
    purpose = " ".join(terms.purpose.split())
    quoted = escape_plain_text(purpose[:MAX_PURPOSE_CHARACTERS])
    return f"“{quoted}”" + " (continued in the next section)" * (len(purpose) > MAX_PURPOSE_CHARACTERS)
