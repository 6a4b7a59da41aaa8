"""What a review states, and what a partner refuses to take from a ticket's sender."""

import logging
from dataclasses import replace

import click
import pytest

from swarmp2p import ConfigError
from swarmp2p.cli.consortium import _split_ticket_and_approval_code
from swarmp2p.common.home import Home, key_of
from swarmp2p.common.identity import Key
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.control.terms.program_bundle import MAX_SERIALIZED_BUNDLE_BYTES, TrainingScriptBundle
from swarmp2p.control.terms.summary import describe_privacy_budget
from swarmp2p.core.errors import PeerUnreachable
from swarmp2p.dataplane.dialing.relay_access import RelayString
from swarmp2p.peer.hosting.founding_session import issue_founder_tickets
from swarmp2p.peer.hosting.invitation_ticket import current_unix_day
from swarmp2p.peer.hosting.node_settings import NodeSettings
from swarmp2p.peer.hosting.ticket_store import IssuedInvitationTicket, TicketStore
from swarmp2p.peer.options import resolve_evaluation_disclosure
from swarmp2p.peer.status.event_log import describe_recent_events
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.project.founding import accept
from swarmp2p.project.founding.partner_ticket_server import MAX_SWARM_PURPOSE_FILE_BYTES
from swarmp2p.project.reviews.approval import ReviewDocumentChangedError
from swarmp2p.project.reviews.document import warn_of_unapproved_ports_and_paths
from swarmp2p.project.reviews.model_choice import describe_model_choice
from swarmp2p.project.reviews.network import NetworkSettings, network_section
from swarmp2p.project.reviews.party_contacts import MAX_MEMBER_CONTACTS_FILE_BYTES, read_member_contacts
from swarmp2p.project.reviews.privacy import privacy_guarantees_section, summarize_training_disclosure
from swarmp2p.project.reviews.summary import summary_section
from swarmp2p.sandbox.dry_run import TrainingScriptRunner
from swarmp2p.testing.local_swarm import local_draft
from tests.cli.in_process import swarmp2p
from tests.control.terms.summary_support import DRAFT
from tests.project.inviter import Declined, declining

CODE = "24a3d-f9039-73efd-970cc-6d21d"
DIGEST = "0" * 64


@pytest.fixture
def review(inviter, tmp_path):
    """A function that returns the review of what the inviter offers."""

    def write(**options):
        inviter.reopen()
        with pytest.raises(Declined):
            inviter.accept(tmp_path / "sued", declining(), **options)
        return (tmp_path / "sued/REVIEW.md").read_text()

    return write


def offer_nodes(inviter, key, address):
    def alter(offer):
        assert f"{key} = []" in offer["terms"]
        offer["terms"] = offer["terms"].replace(f"{key} = []", f"{key} = ['{address}']")

    inviter.alter = alter


@pytest.mark.integration
def test_review_lists_the_parties_with_their_text_escaped(inviter, review):
    parties = 'sued = { institution = "South | <b>Hospital</b>", contact = "[dpo](https://elsewhere.example)" }'
    (inviter.folder / "parties.toml").write_text(parties)
    assert (
        r"| sued | founder, **this site** | South \| \<b\>Hospital\</b\> | \[dpo\](https://elsewhere.example) |"
        in review()
    )


@pytest.mark.integration
def test_review_opens_with_one_page_and_ends_with_the_technical_lists(review):
    body, appendix = review().split("\n# Appendix")
    first_page = body.partition("\n## Purpose")[0]
    assert len(first_page.split()) < 400
    assert all(text in first_page for text in ("sued", "unless a count is below ten", "secure aggregation is off"))
    assert all(text in appendix and text not in body for text in ("`ptrace`", "| `/usr` |", "Listening ports"))


@pytest.mark.integration
def test_review_says_that_members_learn_the_speed_of_the_site(review):
    (row,) = (line for line in review().splitlines() if "upload rate" in line)
    assert "validates and trains" in row
    assert "All members" in row


@pytest.mark.integration
def test_review_of_a_new_project_tells_two_sites_that_they_learn_each_others_change(review):
    first_page, _, details = review().partition("\n## Purpose")
    assert all("With only two sites, each learns the other's change" in text for text in (first_page, details))


def test_review_promises_a_sum_of_scores_only_where_the_members_compute_one():
    terms = replace(DRAFT, metric=replace(DRAFT.metric, report="sum"))
    assert "only a sum over at least three sites" in describe_model_choice(terms, 3)[0]["Best model"]
    for other in (DRAFT, replace(terms, epsilon=1.0), replace(terms, rule="coordinate_median/1")):
        assert describe_model_choice(other, 3) == ({}, [])


def test_summary_follows_the_settings_and_bounds_foreign_text():
    terms = replace(DRAFT, purpose="a\n# <b>" * 500, epsilon=2.0, public=True, rule="weighted_mean/1;wire=masked")
    sharing = resolve_evaluation_disclosure(terms, None, False)
    disclosure = summarize_training_disclosure(terms, sharing, has_statistics=False)
    text = "\n".join(summary_section(terms, ["<b>"] * 200, "", disclosure, sandboxed=False))
    assert all(part in text for part in ("190 more", "continued", "only sums", "is public", "epsilon 2", "no sandbox"))
    assert not any(part in text for part in ("<b>", "\n#", "sample counts"))
    assert len(text.split()) < 400


@pytest.mark.parametrize("text", ['sued = "South"', "sued = { phone = '1' }", "sued = { contact = 1 }", "#" * 70_000])
def test_an_invalid_list_of_parties_is_refused_with_an_example(tmp_path, text):
    (tmp_path / "parties.toml").write_text(text)
    with pytest.raises(ConfigError, match="institution = "):
        read_member_contacts(tmp_path / "parties.toml")


@pytest.mark.integration
def test_a_privacy_budget_is_stated_as_agreed_and_not_enforced(inviter, review):
    with (inviter.folder / "draft.toml").open("a") as draft:
        draft.write("privacy.epsilon = 1\n")
    statements = [line for line in review().splitlines() if "at most epsilon = 1" in line]
    assert len(statements) == 1
    assert "Agreed, not enforced" in statements[0]
    described = describe_privacy_budget(replace(DRAFT, epsilon=1.0))  # As the report and `terms` print it.
    assert described.startswith("Members agreed on a differential privacy budget")
    assert "The budget is not enforced" in described


@pytest.mark.integration
def test_ports_encryption_and_the_ledger_follow_the_settings(review, chain_url, tmp_path):
    text = review(listen=("127.0.0.1:4005",), sandboxed=False)
    assert "| `127.0.0.1:4005` | This machine only |" in text
    assert f"| `{chain_url.removeprefix('http://').rstrip('/')}` | A blockchain node | **None** (HTTP) |" in text
    assert "The sandbox is turned off at this site." in text
    assert "Ethereum-compatible blockchain" in text
    assert NodeSettings.load(tmp_path / "sued/me").listen_addresses("") == ["127.0.0.1:4005"]


@pytest.mark.integration
def test_the_node_listens_on_the_port_that_the_review_states(review, tmp_path):
    text, home = review(), tmp_path / "sued/me"
    (address,) = NodeSettings.load(home).listen_addresses("")
    assert f"| `{address}` | All network interfaces |" in text
    assert NodeSettings.load(home).with_addresses((), ["node.example:443"]).listen_addresses("") == ["0.0.0.0:443"]


@pytest.mark.integration
def test_settings_that_change_after_the_approval_are_pointed_out(inviter, tmp_path, caplog):
    site = ProjectDir(tmp_path / "sued")
    inviter.accept(site.path)
    running, program, own = (
        TrainingScriptRunner(site, site / "me"),
        TrainingScriptBundle.read(site / "program"),
        NodeSettings.load(site / "me"),
    )
    warn_of_unapproved_ports_and_paths(running, program, NetworkSettings(own, ""))
    warn_of_unapproved_ports_and_paths(
        running, program, NetworkSettings(own.with_addresses(["127.0.0.1:4002"], []), "")
    )
    assert "does not list" not in caplog.text
    (site / "data/more").symlink_to(inviter.folder / "program")
    warn_of_unapproved_ports_and_paths(running, program, NetworkSettings(own.with_addresses(["0.0.0.0:4002"], []), ""))
    assert (
        f"does not list: {inviter.folder / 'program'} (read-only), 0.0.0.0:4002 (all network interfaces)" in caplog.text
    )
    relays = [RelayString.of(Key.generate(), [("relay.example", 443)]).pass_for(bytes(20))]
    warn_of_unapproved_ports_and_paths(running, program, NetworkSettings(own, "", relays=relays, mdns=True))
    assert "relay.example:443 (a relay" in caplog.text
    assert "224.0.0.251:5353" in caplog.text


@pytest.mark.integration
def test_a_review_lists_the_relays_of_the_home(inviter, tmp_path):
    site = ProjectDir(tmp_path / "sued")
    inviter.accept(site.path)
    terms, own = load_manifest(site / "swarm.toml"), NodeSettings.load(site / "me")
    relays = [RelayString.of(Key.generate(), [("relay.example", 443)]).pass_for(bytes(20))]
    plain, relayed = (
        "\n".join(network_section(terms, NetworkSettings(own, "", relays=items), installs_packages=False))
        for items in ((), relays)
    )
    for fragment in ("`relay.example:443`", "standing outgoing connection", "hole punching"):
        assert fragment in relayed
        assert fragment not in plain


@pytest.mark.integration
def test_the_key_is_encrypted_if_there_is_a_password(review, tmp_path, monkeypatch):
    # The cost of the real key derivation would be paid for each request of this test.
    from eth_account import Account

    encrypt = Account.encrypt
    monkeypatch.setattr(Account, "encrypt", lambda secret, password: encrypt(secret, password, iterations=2))
    monkeypatch.setenv("SWARMP2P_PASSWORD", "a password")
    assert "is encrypted with the password" in review()
    Home.open(tmp_path / "founder").close()
    monkeypatch.delenv("SWARMP2P_PASSWORD")
    for home in (tmp_path / "sued/me", tmp_path / "founder"):
        with pytest.raises(ConfigError, match="is password-protected"):
            key_of(home)


@pytest.mark.integration
@pytest.mark.parametrize(
    "url",
    [
        "http://127.0.0.1:9/marker/@", "http://localhost.:9", "http://2130706433:9", "http://0x7f.1:9", "http://[::1]:9",
        "http://[::ffff:127.0.0.1]:9", "http://0:9", "http://node.example:9/a/@", "http://node.example\\@127.0.0.1:9",
        "http://169.254.1.1:9", "http://①②⑦.0.0.1:9",
    ],
)  # fmt: skip
def test_the_sender_cannot_name_a_local_or_hidden_host(inviter, review, tmp_path, url, caplog):
    offer_nodes(inviter, "rpc", url)
    with caplog.at_level(logging.WARNING):
        review()
    assert url.replace("\\", "\\\\") not in (tmp_path / "sued/draft.toml").read_text()
    assert "Ignoring the address " in caplog.text
    assert (
        "because the address points to this machine or may contain credentials or misleading characters" in caplog.text
    )


@pytest.mark.integration
def test_other_hosts_that_the_sender_names_are_listed(inviter, review):
    offer_nodes(inviter, "rpc", "https://node.example/rpc")
    text = review()
    assert "| `node.example:443` | A blockchain node | TLS |" in text
    assert "The inviter chose `https://node.example`" in text


@pytest.mark.integration
@pytest.mark.parametrize(
    ("field", "value", "refusal"),
    [
        ("files", {"purpose.pdf": [MAX_SWARM_PURPOSE_FILE_BYTES + 1, DIGEST]}, r"\(limit: 33,554,432 bytes\)"),
        ("files", {"purpose.pdf": [1, DIGEST], "purpose.txt": [1, DIGEST]}, "but only one is allowed"),
        ("files", {"parties.toml": [MAX_MEMBER_CONTACTS_FILE_BYTES + 1, DIGEST]}, r"\(limit: 65,536 bytes\)"),
        ("files", {"model": [2**60, DIGEST]}, "which is half of the free space"),
        ("files", {"program": [MAX_SERIALIZED_BUNDLE_BYTES + 1, DIGEST]}, r"\(limit: 68,157,440 bytes\)"),
        ("files", {"model": [-1, DIGEST]}, "invalid size or hash"),
        ("names", {f"0x{number:040x}": "a" for number in range(1025)}, "more than 1024 names"),
        ("days", float("nan"), "invalid membership duration"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
@pytest.mark.usefixtures("capped")
def test_an_offer_beyond_a_limit_is_refused_before_any_download(inviter, tmp_path, field, value, refusal):
    inviter.alter = lambda offer: offer.update({field: offer[field] | value if isinstance(value, dict) else value})
    with pytest.raises(ConfigError, match=refusal):
        inviter.accept(tmp_path / "sued")
    assert sorted(path.name for path in (tmp_path / "sued").iterdir()) == ["data", "me"]


@pytest.mark.integration
def test_a_script_that_cannot_be_reviewed_is_refused(inviter, tmp_path):
    (inviter.folder / "program/train.py").write_bytes(b"x = 1  # a comment\rsend()\n")
    inviter.reopen()
    with pytest.raises(ConfigError, match=r"invisible character \(U\+000D\) in line 1"):
        inviter.accept(tmp_path / "sued")
    assert not (tmp_path / "sued/program").exists()


@pytest.mark.integration
def test_the_sender_cannot_choose_an_existing_folder(inviter, tmp_path, monkeypatch):
    (tmp_path / "site/heart/data").mkdir(parents=True)
    (tmp_path / "site/heart/data/another_study.csv").write_text("patients")
    monkeypatch.chdir(tmp_path / "site")
    with pytest.raises(ConfigError, match="already exists and is not empty"):
        accept.prepare_project_dir(inviter.ticket, None)
    assert not (tmp_path / "site/heart/me").exists()
    assert accept.prepare_project_dir(inviter.ticket, tmp_path / "site/heart").own_data


def test_an_expired_ticket_gets_a_new_secret_unless_it_has_a_holder(tmp_path):
    tickets = TicketStore(tmp_path)
    holders = {"lost": "", "held": "11" * 20}
    old = {
        name: tickets.put(IssuedInvitationTicket(name, 1.0, 1, last_day=current_unix_day() - 1, holder=holders[name]))
        for name in holders
    }
    old["valid"] = tickets.put(IssuedInvitationTicket("valid", 1.0, 1, last_day=current_unix_day() + 1))
    issue_founder_tickets(tickets, [*old], lambda name: IssuedInvitationTicket(name, 1.0, 1))
    new = tickets.all()
    assert {name: new[name].secret == old[name].secret for name in old} == {"lost": False, "held": True, "valid": True}
    assert new["valid"].last_day == old["valid"].last_day
    assert new["held"].last_day > current_unix_day()


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ((CODE,), ("", CODE)),
        (CODE.upper().split("-"), ("", CODE)),
        (("t" * 90, f"`{CODE}`"), ("t" * 90, CODE)),
        ((), ("", None)),
    ],
)
def test_approval_code_is_distinguished_from_a_ticket(words, expected):
    assert _split_ticket_and_approval_code(tuple(words), True) == expected


@pytest.mark.parametrize(("word", "yes"), [(CODE[:-1], True), (CODE, False)])
def test_an_incomplete_approval_is_a_usage_error(word, yes):
    with pytest.raises(click.UsageError, match="code"):
        _split_ticket_and_approval_code((word,), yes)


@pytest.mark.integration
def test_a_usage_error_of_accept_has_no_traceback(inviter, tmp_path, capsys):
    code = swarmp2p(tmp_path, "accept", inviter.ticket, "--home", "other")
    assert (code, capsys.readouterr().err.count("\n")) == (2, 1)


@pytest.mark.integration
def test_disclosure_choices_are_reviewed_and_remembered(inviter, review, tmp_path):
    site = tmp_path / "sued"
    assert "if the script asks for that), unless a count is below ten, and its package" in review()
    assert "and its package versions | During and after training." in review()
    for choice, stored in [
        ({"share_local_model": True}, ("table", True)),
        ({}, ("table", True)),
        ({"share_results": "exact"}, ("exact", True)),
        ({"share_results": "nothing"}, (None, False)),
    ]:
        with pytest.raises((ReviewDocumentChangedError, Declined)):
            inviter.accept(site, declining(), **choice)
        assert (NodeSettings.load(site / "me").tell, NodeSettings.load(site / "me").lend) == stored
    with pytest.raises(
        ConfigError,
        match=r"`share_local_model`.*shares its test results",
    ):
        inviter.accept(site, share_local_model=True)
    inviter.accept(site)
    assert (NodeSettings.load(site / "me").tell, NodeSettings.load(site / "me").lend) == (None, False)
    assert "Only if this site passes `--share-results`" in (site / "REVIEW.md").read_text()


@pytest.mark.integration
def test_the_folder_of_an_interrupted_accept_is_used_again(inviter, tmp_path, monkeypatch):
    (tmp_path / "site/heart/me").mkdir(parents=True)
    (tmp_path / "site/heart/me/accepted.json.tmp").write_text("{")
    monkeypatch.chdir(tmp_path / "site")
    assert accept.prepare_project_dir(inviter.ticket, None).path == tmp_path / "site/heart"


@pytest.mark.parametrize(("group", "smallest"), [("", 4), (";group=3", 3), (";group=8", 4)])
def test_secure_aggregation_is_described_by_its_smallest_possible_sum(group, smallest):
    terms = replace(local_draft((bytes(20),), 16, 1, ()), f=1, min_updates=4, rule=f"weighted_mean{group};wire=masked")
    table = "\n".join(privacy_guarantees_section(terms, sandboxed=True, max_weight=1))
    assert f"sums of at least {smallest} updates" in table


@pytest.mark.integration
def test_event_log_says_why_a_partner_could_not_join(inviter, tmp_path, monkeypatch):
    failures = iter([PeerUnreachable("Could not reach the inviter."), Declined("No.")])

    async def ask(*_, **__):
        raise next(failures)

    monkeypatch.setattr(accept.TicketClient, "ask", ask)
    monkeypatch.setattr(accept, "MAX_POLL_INTERVAL", 0.0)
    with pytest.raises(Declined):
        inviter.accept(tmp_path / "sued")
    _, waiting, failed = describe_recent_events(tmp_path / "sued/me")
    assert waiting.endswith("waiting to join; Could not reach the inviter")
    assert "the command failed" in failed
