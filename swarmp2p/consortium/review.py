"""`REVIEW.md`: what a data protection officer has to know of a swarm before a member agrees."""

from collections.abc import Iterator, Mapping, Sequence
from datetime import date

from swarmp2p.core.types import Address
from swarmp2p.folder import DATA, FIRST_MODEL, HOME, PROGRAM, RESULTS, REVIEW, write_for_all
from swarmp2p.merge.tensors import read_schema
from swarmp2p.program.packages import REQUIREMENTS, WITHOUT_GPU, packages_of
from swarmp2p.program.trying import Running, stand_in
from swarmp2p.terms.manifest import Manifest
from swarmp2p.terms.program import Program, text_of
from swarmp2p.terms.review import review, what_examples_tell, who_reads_updates
from swarmp2p.urls import shown

SHOWN = 50_000
"""Bytes of a program's code up to which it stands in the review itself."""
_WORDS = (
    "In a swarm, members train one model, each on its own data in `data/`, and merge the numbers that it consists of, its"
    " *weights*. A member's *node* is the process that does so. The *chain* is a common record, from which nothing is ever"
    " taken; a *CID* is a file's fingerprint."
)
_WHO = (
    "The ticket's sender has chosen these names. Whose keys they are, only a telephone call shows: compare the digits."
)


def write_review(
    running: Running,
    terms: Manifest,
    program: Program,
    names: Mapping[Address, str],
    *,
    you: str,
    days: float,
    max_weight: int,
    ways: Sequence[str],
) -> None:
    """`ways`: nodes of the chain and ports that this member will dial; none: it is the one that is dialled."""
    founders = [_founder(each, place, names) for place, each in enumerate(terms.founders)]
    lines = [
        f"# Review of the swarm {_text(terms.name)}", "",
        f"Written on {date.today()} for {you}, who would be a member for {days:g} days, and count with at most"
        f" {max_weight:,} samples. {_WORDS}", "",
        "## Purpose", "", *_purpose(terms), "", "## Founders", "", *founders, "", _WHO, "",
        *_what_leaves(terms, has_statistics(running)), *_reach(running, ways), *_files(program), *_leaving(),
        "## All terms", "", *_fenced("\n".join(review(terms, names)), "text"), *_code(program),
    ]  # fmt: skip
    write_for_all(running.folder / REVIEW, "\n".join(lines))


def has_statistics(running: Running) -> bool:
    """Whether the swarm's model has those of a table's columns, as a shared scaler puts them there."""
    return any("scaler." in tensor.name for tensor in read_schema(running.folder / FIRST_MODEL).tensors)


def who_has_the_chain(ways: Sequence[str]) -> str:
    """A warning if this member knows of no node of the chain, but only of others' ports; else nothing."""
    if not ways or not all(way.startswith("/") for way in ways):
        return ""
    return (
        "This member sees the chain only as the ticket's sender shows it. It may be one process on that machine, whose owner"
        " can stop it and rewrite everything: then all that is said here of colluders rests on trust in that one."
    )


def write_change(running: Running, title: str, new: Program, old: Program) -> str:
    """The review of a changed program, as a file of this title beside the first; its name."""
    name = REVIEW.replace(".md", f"-{title.replace(' ', '-')}.md")
    lines = [
        f"# Review of {title}", "", f"All in {REVIEW} holds on, but for the program: {', '.join(new.differences(old))}.", "",
        *_files(new), "## What differs", "", *_fenced(new.diff(old), "diff"),
    ]  # fmt: skip
    write_for_all(running.folder / name, "\n".join(lines))
    return name


def _text(words: str) -> str:
    """Somebody's words, which neither hide nor link anything where Markdown is shown."""
    plain = " ".join((text_of(words.encode()) or "").split())
    return "".join(f"\\{each}" if each in "\\`*_[]<>#|&" else each for each in plain)


def _fenced(text: str, language: str) -> list[str]:
    fence = "`" * 3
    while fence in text:
        fence += "`"
    return [f"{fence}{language}", (text_of(text.encode()) or "").rstrip("\n"), fence, ""]


def _founder(address: Address, place: int, names: Mapping[Address, str]) -> str:
    key = "has not shown its key yet" if address == stand_in(place) else f"0x{address.hex()}"
    return f"* {_text(names.get(address, 'unnamed'))}: {key}"


def _purpose(terms: Manifest) -> list[str]:
    if terms.purpose_cid is None:
        return [f"> {_text(terms.purpose)}"]
    return [f"It is the document {terms.purpose}, which lies in this folder as `purpose`, if the inviter had it."]


def _what_leaves(m: Manifest, statistics: bool) -> Iterator[str]:
    often = f"after each {m.sync_interval:,} batches, {m.max_rounds:,} times unless the members vote for more"
    readers = "members, as a sum only" if m.masked else "all members"
    public = {True: "anybody", False: "members", None: "members, and whom one of them gives it to"}[m.public]
    metric = (
        "whether the merged model has become better" if m.only_votes else f"the merged model's {_text(m.metric.name)}"
    )
    chain = "members, and all others who can reach the chain | on the chain, for ever"
    yield from (
        "## What leaves your organisation", "", "The data do not. These do:", "",
        "| what | how often | who can read it | where it stays |", "|---|---|---|---|",
        f"| the model's weights after training here, {m.update_size or m.size:,} bytes at most | {often} | {readers} |"
        " at members, as long as they like |",
        *[f"| each numeric column's mean, mean square and share of gaps | as often | {readers} | there too |"] * statistics,
        f"| the merged model, which has learnt from these data | as often | {public} | wherever it was given |",
        f"| the number of samples, rounded to two significant digits, and a digest of the weights | as often | {chain} |",
        f"| {metric} on this member's tests | as often | {chain} |",
        f"| this member's public key, and its node's IP address and port | once, and when it moves | {chain} |",
        "| metrics with exact counts of cases, and versions of packages | only with `--tell` | members and observers |"
        " at members |",
        "| a model that was trained here alone | only with `--lend` | members and observers | at members |",
        "| each test case's row number, truth and prediction | only by `swarmp2p cases give` | the readers that it shows |"
        " at these |", "",
        " ".join(filter(None, [who_reads_updates(m), what_examples_tell(m) or "There is no privacy budget."])), "",
        "**A program that means harm can hide records in its weights**, and nothing here can prevent"
        " that. So somebody has to read it. What it prints stays on this machine.", "",
    )  # fmt: skip


def _reach(running: Running, ways: Sequence[str]) -> Iterator[str]:
    yield from ("## What the program reaches", "")
    if running.confined:
        yield (
            f"It is confined. It reads `{PROGRAM}/`, `{DATA}/`, Python with its packages and the system's programs, may use"
            f" GPUs, and writes to `{RESULTS}/`. It has no network, and sees neither the key in `{HOME}/`, nor other files,"
            " nor other members' updates."
        )
    else:
        yield "**It is not confined** (`--unconfined`): it can read the key and all files of its user, and reach the network."
    dialled = f" It dials {', '.join(f'`{shown(way)}`' for way in ways)} and the other members." if ways else ""
    node = f"The node beside it is this machine's own swarmp2p, and has the key.{dialled} {who_has_the_chain(ways)}"
    yield from ("", node.strip(), "")


def _files(program: Program) -> Iterator[str]:
    yield from (
        "## The program",
        "",
        f"Its list of files is {program.cid}.",
        "",
        "| file | bytes | CID |",
        "|---|---|---|",
    )
    yield from (f"| `{each['path']}` | {each['size']:,} | {each['cid']} |" for each in program.listed)
    yield ""
    named = {name: packages_of(program, name) for name in (REQUIREMENTS, WITHOUT_GPU)}
    for name, packages in named.items():
        if packages:
            yield from (f"`{name}` has the hashes of what is installed for it, as wheels: {', '.join(packages)}.", "")
    if not any(named.values()):
        yield from ("It names no packages, and uses those that are installed beside swarmp2p here.", "")


def _leaving() -> Iterator[str]:
    yield from (
        "## What leaving takes back", "",
        "`swarmp2p leave swarm.toml` ends the membership at once, and nothing more is sent. What was sent stays with"
        " those who have it, merged models keep what they have learnt, and nothing is taken off the chain.", "",
        "Members may change the program by a vote. This member trains by another one only after `swarmp2p accept` has"
        " shown it here, and somebody has said yes.", "",
    )  # fmt: skip


def _code(program: Program) -> Iterator[str]:
    left_out = []
    for name, data in program.files.items():
        text = text_of(data) if name.endswith((".py", ".toml")) and len(data) <= SHOWN else None
        if text is None:
            left_out.append(f"`{name}`")
        else:
            yield from (f"## {PROGRAM}/{name}", "", *_fenced(text, "python" if name.endswith(".py") else "toml"))
    if left_out:
        yield from (
            "## Not shown here",
            "",
            f"These are in `{PROGRAM}/`, and may hold code too: {', '.join(left_out)}.",
            "",
        )
