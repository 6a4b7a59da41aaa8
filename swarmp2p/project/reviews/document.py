"""The reviews that a site's IT department and data protection officer read before the site joins or changes its script.

A review must be the same text whenever the same thing is offered to the same site, because its code is a hash of the text.
It therefore contains no date, and nothing that depends on the progress of the other founders.
"""

import logging
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from pathlib import Path

from swarmp2p.common.file_names import MANIFEST_FILE
from swarmp2p.common.home import KEY_FILE
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import render
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle, TrainingScriptChangeProposal
from swarmp2p.control.terms.script_source_display import (
    WRAPPED_LINE_MARKER,
    decode_utf8_or_none,
    reject_deceptive_source_files,
    render_source_lines_for_review,
)
from swarmp2p.control.terms.summary import founder_takeover_warning
from swarmp2p.core.config import PeerSettings
from swarmp2p.core.types import Address
from swarmp2p.ml.boosting.linear import COEFFICIENTS_TENSOR
from swarmp2p.ml.merge.method_tensors import uses_auto
from swarmp2p.ml.merge.tensors import read_schema
from swarmp2p.peer.hosting.home_description import describe_home
from swarmp2p.programs.project_dir import COMPLIANCE_REVIEW_FILE
from swarmp2p.programs.table_program import uses_default_model
from swarmp2p.project.reviews.approval import APPROVAL_CODE_HEX_DIGITS, ReviewDocument, ReviewDocumentHistory
from swarmp2p.project.reviews.markdown import code_block, code_span, escape_plain_text, format_table, join_paragraphs
from swarmp2p.project.reviews.model_choice import describe_model_choice
from swarmp2p.project.reviews.network import (
    CHAIN_PORT_PURPOSE,
    LOOPBACK_ONLY,
    NODE_PORT_PURPOSE,
    NetworkSettings,
    blockchain_section,
    encryption_section,
    listening_port_rows,
    network_section,
    relay_rows,
)
from swarmp2p.project.reviews.party_contacts import MEMBER_CONTACTS_FILE, MemberContactDetails, read_member_contacts
from swarmp2p.project.reviews.privacy import (
    data_disclosure_section,
    describe_boosting_disclosure,
    describe_plain_updates,
    privacy_guarantees_section,
)
from swarmp2p.project.reviews.program_kinds import kind_of
from swarmp2p.project.reviews.sandbox import data_symlink_section, sandbox_section
from swarmp2p.project.reviews.script import (
    contacted_model_hub,
    model_download_notice,
    script_file_list_section,
    script_files_by_review_path,
    script_requires_packages,
    source_code_section,
)
from swarmp2p.project.reviews.summary import summary_section
from swarmp2p.project.reviews.training_data import small_training_groups_section
from swarmp2p.sandbox.dry_run import (
    TrainingScriptRunner,
    placeholder_founder_address,
    strip_derived_manifest_fields,
)

_log = logging.getLogger(__name__)

MAX_QUOTED_SWARM_PURPOSE_BYTES = 100_000
MEMBERSHIP_REVIEW_KIND, SCRIPT_CHANGE_REVIEW_KIND = "membership", "program change"
"""The two subjects of a `ReviewDocumentHistory`: joining a swarm, and changing its training script."""
_QUOTED_FILES_HEADING = re.compile(r"\n## (?:Appendix A: t|T)he swarm settings\n")
"""The heading, in any release's review, below which the founder's files are quoted."""


@dataclass(frozen=True, slots=True)
class MembershipConditions:
    """Everything that a site agrees to when it joins a swarm.

    Attributes:
        terms: The swarm's agreed configuration. Founders whose keys are not known yet have placeholder addresses.
        program: The training script.
        model: The file of the initial model.
        names: The members' names, by their addresses in `terms`.
        address: This site's address.
        days: The duration of the membership in days.
        max_weight: The largest sample count with which this site may weight its updates.
        inviter: The address of the member who invited this site, or None if this site is the one that creates the
            swarm.
        purpose_file: The document that states the swarm's purpose, if the site has it.
        parties_file: The founder's `parties.toml`, which lists institutions and contacts, if there is one.
        received: The SHA-256 hash of each file as the inviter transmitted it.
    """

    terms: Manifest
    program: TrainingScriptBundle
    model: Path
    names: Mapping[Address, str]
    address: Address
    days: float
    max_weight: int
    inviter: Address | None = None
    purpose_file: Path | None = None
    parties_file: Path | None = None
    received: Mapping[str, str] = field(default_factory=dict)


def build_membership_review(
    runner: TrainingScriptRunner, membership: MembershipConditions, network: NetworkSettings
) -> ReviewDocument:
    """Build the `REVIEW.md` that a site reads before it joins a swarm.

    Raises:
        ConfigError: If the script cannot be reviewed, or the site's settings are invalid.
    """
    terms, program = membership.terms, membership.program
    reject_deceptive_source_files(program.files)
    is_encrypted = (runner.home / KEY_FILE).read_bytes().lstrip().startswith(b"{")
    data_links = join_lines(data_symlink_section(runner))
    sections = {
        "Summary": _summary_section(runner, membership, network),
        "Purpose": _swarm_purpose_section(membership),
        "Parties": _member_institutions_section(membership),
        "Data that leaves this site": data_disclosure_section(
            terms,
            network.settings.sharing(terms),
            has_statistics=model_contains_feature_scaler(membership.model),
            is_founder=membership.inviter is None,
            uses_auto=uses_auto(read_schema(membership.model)),
        )
        + _describe_model_choice(membership)[1]
        + describe_boosting_disclosure(membership.program, terms)[1],
        **small_training_groups_section(runner.folder, program, terms),
        "Enforced and unenforced guarantees": privacy_guarantees_section(
            terms, sandboxed=runner.sandboxed, max_weight=membership.max_weight
        ),
        "The blockchain": blockchain_section(terms, network, membership.names),
        "Leaving the swarm": _HOW_TO_LEAVE_SECTION,
        "Approval": approval_section("swarmp2p accept"),
    }
    appendix = {
        "Network access": network_section(
            terms, network, installs_packages=script_requires_packages(program), model_hub=contacted_model_hub(program)
        ),
        "Encryption": encryption_section(key_is_encrypted=is_encrypted),
        "What the training script can access": [
            join_lines(sandbox_section(runner, program)) + data_links.removesuffix("\n")
        ],
        "The training script": script_file_list_section(program),
        "The swarm settings": _swarm_configuration_section(membership),
        "The source code": source_code_appendix(program),
    }
    documents = {path.name: path.read_bytes() for path in filter(None, [membership.purpose_file])}
    summary = _introduction(membership)
    summary, sections = kind_of(program).adapt_review(summary, sections, runner.folder, program, terms)
    body = render_document(f"Review of the swarm “{escape_plain_text(terms.name)}”", summary, sections, appendix)
    return ReviewDocument(body, script_files_by_review_path(program) | documents, data_links)


def write_founder_review(
    runner: TrainingScriptRunner, membership: MembershipConditions, network: NetworkSettings
) -> None:
    """Write the founder's own `REVIEW.md`. It needs no approval, because the founder is the author of what it describes."""
    review = build_membership_review(runner, membership, network)
    ReviewDocumentHistory(runner.folder, runner.home, MEMBERSHIP_REVIEW_KIND).approve(review, COMPLIANCE_REVIEW_FILE)


def build_script_change_review(
    runner: TrainingScriptRunner,
    terms: Manifest,
    change: TrainingScriptChangeProposal,
    new: TrainingScriptBundle,
    old: TrainingScriptBundle,
) -> ReviewDocument:
    """Build the document that a member reads before approving a change from the training script `old` to `new`.

    Raises:
        ConfigError: If `new` cannot be reviewed.
    """
    reject_deceptive_source_files(new.files)
    deadline = datetime.fromtimestamp(min(change.body.deadline, _MAX_DISPLAYABLE_TIMESTAMP), UTC)
    data_links = join_lines(data_symlink_section(runner))
    summary = join_paragraphs(
        f"A member proposes a new training script for the swarm “{escape_plain_text(terms.name)}”: "
        f"{escape_plain_text(', '.join(new.differences(old)))}. The proposal is open until {deadline:%Y-%m-%d %H:%M:%S} UTC.",
        f"It replaces the training script {old.cid}. The swarm settings ({terms.cid}) and the smart contract "
        f"(`0x{terms.contract.hex()}`) do not change. This site keeps running its current script until it has "
        f"approved the new one and enough members have signed it.",
        "Installing the new script's packages contacts the package index that pip or uv uses on this machine."
        * script_requires_packages(new),
        model_download_notice(new),
        kind_of(old).replacement_warning(new),
    )
    sections = {
        "Differences": [
            *join_paragraphs("The member who proposes the change wrote the added lines, including the comments."),
            *code_block(new.diff(old).split("\n"), "diff"),
        ],
        **small_training_groups_section(runner.folder, new, terms),
        "The new training script": script_file_list_section(new),
        "What the training script can access": [
            join_lines(sandbox_section(runner, new)) + data_links.removesuffix("\n")
        ],
        "Approval": approval_section("swarmp2p accept"),
    }
    sections = kind_of(new).adapt_change_review(sections, runner.folder, new, terms)
    body = render_document(f"Review of change {change.body.number} of the training script", summary, sections)
    return ReviewDocument(body, script_files_by_review_path(new), data_links)


def model_contains_feature_scaler(model: Path) -> bool:
    """Return whether a model contains the statistics of a table's columns, as a shared scaler stores them.

    The default model starts without any, and has its own paragraph in the review.
    """
    names = read_schema(model).by_name().keys()
    return any("scaler." in name for name in names) and COEFFICIENTS_TENSOR not in names


def warn_of_unapproved_ports_and_paths(
    runner: TrainingScriptRunner, program: TrainingScriptBundle, network: NetworkSettings
) -> None:
    """Log a warning if the site's settings now open network ports or file paths that are not in the documents its
    operator approved.
    """
    histories = (
        ReviewDocumentHistory(runner.folder, runner.home, subject)
        for subject in (MEMBERSHIP_REVIEW_KIND, SCRIPT_CHANGE_REVIEW_KIND)
    )
    membership, change = (history.approved_text() for history in histories)
    if membership is None:
        return
    # Every review lists a port for the node. Moving it to the loopback interface, as `serve` does, allows nothing new.
    ports = [row for row in listening_port_rows(network) if row[1:] != (LOOPBACK_ONLY, NODE_PORT_PURPOSE)]
    if describe_home(runner.home, runner.folder / MANIFEST_FILE).holds_listed_seat:  # The site has approved a move.
        ports = [row for row in ports if row[2] != CHAIN_PORT_PURPOSE]
    current = [
        *format_table(["", "", ""], [*ports, *relay_rows(network)]),
        *sandbox_section(runner, program),
        *data_symlink_section(runner),
    ]
    approved = _parse_path_and_network_address_rows(
        [*_QUOTED_FILES_HEADING.split(membership)[0].split("\n"), *(change or "").split("\n")]
    )
    if added := [
        f"{name} ({access.lower()})"
        for name, access in sorted(_parse_path_and_network_address_rows(current) - approved)
    ]:
        _log.warning(
            "This site's settings now allow access to ports or paths that the approved review document does not list: %s. "
            "Notify the people who approved the review.",
            ", ".join(added),
        )


def _parse_path_and_network_address_rows(lines: list[str]) -> set[tuple[str, str]]:
    """Return the first two cells of each Markdown table row in `lines` that begins with a file path or a network
    address.
    """
    rows = (line.split(" | ") for line in lines if line.startswith("| `"))
    return {(cells[0].strip("| `"), cells[1]) for cells in rows if cells[1:]}


def join_lines(lines: list[str]) -> str:
    """Join lines so that they end in exactly one blank line. No lines give an empty string."""
    return "\n".join(lines).strip("\n") + "\n\n" if lines else ""


def render_document(
    title: str, summary: list[str], sections: Mapping[str, list[str]], appendix: Mapping[str, list[str]] | None = None
) -> str:
    """Render a review as Markdown, given the lines below its title and those of each section."""
    parts = [[f"# {title}", "", *summary], *([f"## {heading}", "", *lines] for heading, lines in sections.items())]
    if appendix:
        parts.append(["# Appendix for IT and code review"])
        parts += ([f"## {heading}", "", *lines] for heading, lines in appendix.items())
    return "".join(map(join_lines, parts)).removesuffix("\n")


def _describe_model_choice(membership: MembershipConditions) -> tuple[dict[str, str], list[str]]:
    if uses_default_model(membership.program.files):  # The default model for tables selects itself.
        return {}, []
    return describe_model_choice(membership.terms, membership.terms.initial_members)


def _summary_section(
    runner: TrainingScriptRunner, membership: MembershipConditions, network: NetworkSettings
) -> list[str]:
    terms = membership.terms
    disclosure = kind_of(membership.program).summarize_disclosure(
        terms, network.settings.sharing(terms), has_statistics=model_contains_feature_scaler(membership.model)
    )
    disclosure |= describe_plain_updates(membership.program, terms)
    disclosure |= _describe_model_choice(membership)[0]
    disclosure |= describe_boosting_disclosure(membership.program, terms)[0]
    parties = sorted(membership.names.get(address, "unnamed") for address in {*terms.founders, *membership.names})
    scope = f"Membership for {membership.days:g} days, with the data in `data/`. More members can be invited later."
    return summary_section(
        terms, parties, scope, disclosure, sandboxed=runner.sandboxed, runs_validator=bool(network.settings.genesis)
    )


def _introduction(membership: MembershipConditions) -> list[str]:
    name = escape_plain_text(membership.names[membership.address])
    return join_paragraphs(
        f"This site, “{name}”, would take part in federated learning for {membership.days:g} days. The members of a *swarm*"
        " train one machine learning model together, without an aggregation server and without sharing their data. Each"
        " member runs the same *training script* on its own data. A second process, the member's *node*, sends the resulting"
        " model parameters (*weights*) to the other members, and merges them into a common model.",
        "The swarmp2p installation at this site generated this document from the proposed swarm settings and "
        "from the local settings with which the node will run. Names, quotations and code come from the swarm's "
        "founder, and are not verified.",
    )


def _swarm_purpose_section(membership: MembershipConditions) -> list[str]:
    terms, document = membership.terms, membership.purpose_file
    if terms.purpose_cid is None:
        quoted = [f"> {escape_plain_text(line)}".rstrip() for line in terms.purpose.splitlines()]
        return [*join_paragraphs("The founder states this purpose, which cannot change later:"), *quoted]
    introduction = (
        f"The founder states the purpose in a document with the content hash (CID) {code_span(terms.purpose)}."
    )
    if document is None:
        return join_paragraphs(
            introduction,
            "**The inviter has not provided the document that states the swarm's purpose.** Ask for it before you approve.",
        )
    location = f"That document is {code_span(document.name)}, next to this review, and its hash has been checked."
    text = (
        decode_utf8_or_none(document.read_bytes())
        if document.stat().st_size <= MAX_QUOTED_SWARM_PURPOSE_BYTES
        else None
    )
    if text is None or text.startswith("%PDF"):
        return join_paragraphs(
            introduction,
            f"{location} **It cannot be displayed here. Read it separately, and read it again if its hash changes.**",
        )
    return [
        *join_paragraphs(introduction, f"{location} The founder wrote:"),
        *code_block(render_source_lines_for_review(text)),
    ]


def _member_institutions_section(membership: MembershipConditions) -> list[str]:
    terms, parties = membership.terms, read_member_contacts(membership.parties_file)
    placeholders = {*map(placeholder_founder_address, range(len(terms.founders)))}

    def row(address: Address) -> tuple[str, ...]:
        name = membership.names.get(address, "unnamed")
        roles = {
            "founder": address in terms.founders,
            "inviter": address == membership.inviter,
            "**this site**": address == membership.address,
        }
        role = ", ".join(text for text, applies in roles.items() if applies) or "member or invitee"
        party = parties.get(name, MemberContactDetails())
        stated = (escape_plain_text(text) or "not stated" for text in (party.institution, party.contact))
        return (
            escape_plain_text(name),
            role,
            *stated,
            "not known yet" if address in placeholders else f"`0x{address.hex()}`",
        )

    addresses = dict.fromkeys([*terms.founders, *sorted(membership.names)])
    return [
        *format_table(["Name", "Role", "Institution", "Contact", "Key (Ethereum address)"], map(row, addresses)),
        *join_paragraphs(
            f"The founder chose the names and listed the institutions and contacts in `{MEMBER_CONTACTS_FILE}`. "
            f"To verify who holds a key, phone that party and compare the 20-digit key fingerprint that "
            f"`swarmp2p open` and `swarmp2p accept` print.",
            "**The inviter supplies each key that is not known yet, and this site signs for it without another review.** "
            "To check those keys, compare the fingerprint of all founders with each party before `swarmp2p run`."
            * bool(placeholders & {*terms.founders}),
            "The inviter wrote this list, and only the founders' keys in it are verified. `swarmp2p status` shows the "
            "actual members once this site has joined." * (terms.founded and membership.inviter is not None),
            f"More members can join later. An invitation needs the signatures of {terms.k_invite} of the"
            f" {len(terms.founders)} founders, or of more than half of the members.",
            "**With this threshold, colluding founders could admit their own accounts and control the swarm.** Take part"
            " only if you trust all founders." * bool(founder_takeover_warning(terms)),
        ),
    ]


def _swarm_configuration_section(membership: MembershipConditions) -> list[str]:
    terms = replace(membership.terms, rpc=(), bootstrap=(), settings=PeerSettings())
    received = [(code_span(name), f"`{digest}`") for name, digest in membership.received.items()]
    return [
        *format_table(["Setting", "Value"], _configuration_summary_rows(terms)),
        *join_paragraphs(
            "The complete swarm settings follow."
            + " A founder's address that consists almost entirely of zeros is a placeholder for a key that is not known yet."
            * any(founder == placeholder_founder_address(position) for position, founder in enumerate(terms.founders))
        ),
        *code_block(render_source_lines_for_review("\n".join(_swarm_wide_config_toml_lines(terms))), "toml"),
        *(format_table(["File received from the inviter", "Hash"], received) if received else []),
    ]


def _configuration_summary_rows(terms: Manifest) -> Iterator[tuple[str, str]]:
    metric, rewards = terms.metric, terms.rewards
    yield "Initial model", f"{terms.genesis_cid}, {terms.size:,} bytes"
    yield "Aggregation rule", f"{code_span(terms.rule)}, applied with {code_span(terms.apply)}"
    yield "Metric", f"{escape_plain_text(metric.name)} ({'higher' if metric.maximize else 'lower'} is better)"
    yield "Start", f"When {terms.initial_members} members have joined"
    end_conditions = {
        f"After {terms.max_rounds:,} rounds": True,
        f"after {terms.patience:,} rounds without improvement": terms.patience > 0,
        f"when most members reach a metric of {metric.target or 0:g}": metric.target is not None,
        "when the members vote to stop": True,
    }
    yield "End", ", or ".join(text for text, applies in end_conditions.items() if applies)
    if rewards is None:
        yield "Payments", "No rewards are paid, and no deposit (stake) is required"
    else:
        yield (
            "Payments",
            f"The members share {rewards.per_round:,} units of the token `0x{rewards.token.hex()}` per round",
        )
        yield (
            "Stake",
            f"Each member deposits {rewards.min_stake:,} units, which it can lose if the others vote to expel it",
        )


def source_code_appendix(program: TrainingScriptBundle) -> list[str]:
    """Return the Markdown lines of the appendix that lists the training script's source code."""
    introduction = join_paragraphs(
        "The script's author wrote everything in the following code blocks, including the comments. A line that begins with"
        f" {WRAPPED_LINE_MARKER} continues the line above it."
    )
    return [*introduction, *source_code_section(program)]


def _swarm_wide_config_toml_lines(terms: Manifest) -> Iterator[str]:
    """Yield the lines of the swarm's TOML configuration without its comments, its empty values and the site's local
    settings.
    """
    text = render(terms if terms.founded else strip_derived_manifest_fields(terms)).partition("\n[local]\n")[0]
    sections = ([line for line in block.split("\n") if _toml_line_has_value(line)] for block in text.split("\n\n"))
    return (line for lines in sections if len(lines) > 1 for line in lines)


def _toml_line_has_value(line: str) -> bool:
    return bool(line) and not line.startswith("#") and not line.endswith(" = []")


_MAX_DISPLAYABLE_TIMESTAMP = int(datetime(9999, 1, 1, tzinfo=UTC).timestamp())
_HOW_TO_LEAVE_SECTION = join_paragraphs(
    "`swarmp2p leave swarm.toml` ends the membership immediately, and the node sends nothing after that. "
    "Leaving does not delete data that was already shared: recipients keep the model updates that they "
    "received, aggregated models keep what they have learned, and blockchain entries cannot be erased."
)


def approval_section(command: str) -> list[str]:
    """Explain how to approve a review with `command`, and leave room for the reviewers' signatures."""
    return [
        *join_paragraphs(
            f"The review code in the first line is a hash of this document. To approve exactly this document, run "
            f"`{command} --yes CODE`. The command signs nothing if the swarm settings, the training script or "
            f"this site's settings have changed. To verify the code, compare it with the first "
            f"{APPROVAL_CODE_HEX_DIGITS} digits of `tail -n +3 FILE | sha256sum`."
        ),
        *format_table(
            ["Role", "Name", "Date", "Signature"],
            [(role, "", "", "") for role in ("IT", "Data protection", "Code review")],
        ),
    ]
