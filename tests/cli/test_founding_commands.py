"""CLI commands of founders and invitees: terms, agreements, invitations and wait conditions."""

import hashlib
import json
import re
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from safetensors.numpy import load_file, save_file

from swarmp2p.cli import cli
from swarmp2p.common.home import CONTENT_STORE_FOLDER, KEY_FILE
from swarmp2p.common.identity import Key, load_key, save_key
from swarmp2p.control.terms.document_store import BallotAndInvitationStore
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.errors import AgreementMissing, BallotRefused, ConfigError, NotAMember, SwarmWaiting
from swarmp2p.dataplane.content.unixfs import cid, hash_file
from tests.control.chain import signer
from tests.control.terms.manifest_support import MINIMAL

pytestmark = pytest.mark.integration

TERMS = "Data never leaves a hospital.\n"
NAMES = ("alice", "bob")


@dataclass(frozen=True)
class Founders:
    """Two founders, of whom bob has agreed and alice has deployed."""

    folder: Path
    agreed: Result

    @property
    def manifest(self) -> str:
        return str(self.folder / "swarm.toml")

    @property
    def terms(self) -> Path:
        return self.folder / "terms.md"

    def home(self, name: str) -> str:
        return str(self.folder / name)


def run(*arguments: str, fails: bool = False) -> Result:
    result = CliRunner().invoke(cli, list(arguments))
    assert (result.exit_code != 0) == fails, (result.output, result.exception)
    return result


@pytest.fixture(scope="module")
def founders(tmp_path_factory: pytest.TempPathFactory, chain_url: str) -> Founders:
    import numpy as np

    folder = tmp_path_factory.mktemp("founders")
    (folder / "terms.md").write_text(TERMS)
    save_file({"w": np.zeros(8, np.float32)}, folder / "genesis.safetensors")
    for name in NAMES:
        save_key(Key.from_seed(name), folder / name / KEY_FILE)
    addresses = ", ".join(f'"0x{load_key(folder / name / KEY_FILE).address.hex()}"' for name in NAMES)
    draft = MINIMAL.replace('purpose = "learn to read digits"', 'purpose_file = "terms.md"')
    draft = draft.replace("http://127.0.0.1:8545", chain_url).replace('["0xabab', '["0xcdcd')
    lines = [f"founders = [{addresses}]" if line.startswith("founders") else line for line in draft.splitlines()]
    (folder / "draft.toml").write_text("\n".join(lines))
    agreement = str(folder / "bob.json")
    agreed = run("agree", str(folder / "draft.toml"), "--home", str(folder / "bob"), "--out", agreement, "--yes")
    run("found", str(folder / "draft.toml"), "--home", str(folder / "alice"), "--agreement", agreement)
    return Founders(folder, agreed)


def test_retry_after_a_failed_manifest_write_does_not_deploy_again(founders: Founders, tmp_path: Path) -> None:
    def found(out: Path, *, fails: bool = False) -> Result:
        draft, agreement = str(founders.folder / "draft.toml"), str(founders.folder / "bob.json")
        home = founders.home("alice")
        return run("found", draft, "--home", home, "--agreement", agreement, "--out", str(out), fails=fails)

    first = load_manifest(Path(founders.manifest))
    (tmp_path / "lost.toml").symlink_to(tmp_path / "none" / "swarm.toml")
    error = found(tmp_path / "lost.toml", fails=True).exception
    assert isinstance(error, ConfigError)
    assert "(deploy) was mined. Run the same command again" in str(error)
    contracts = []
    for name in ("second.toml", "third.toml"):
        assert "Other machines cannot reach the RPC URL http://127.0.0.1" in found(tmp_path / name).output
        contracts.append(load_manifest(tmp_path / name).contract)
    assert f"0x{load_manifest(tmp_path / 'second.toml').transaction.hex()}" in str(error)
    assert len({first.contract, *contracts}) == 3


def test_invalid_paths_are_rejected_before_anything_is_paid_or_written(founders: Founders, tmp_path: Path) -> None:
    draft, home, nowhere = str(founders.folder / "draft.toml"), founders.home("alice"), str(tmp_path / "none" / "file")

    def refused(*arguments: str) -> str:
        result = run(*arguments, fails=True)
        assert sorted(tmp_path.iterdir()) == []
        return result.output + str(result.exception)

    no_folder = f"the directory {tmp_path / 'none'} does not exist"
    assert no_folder in refused("found", draft, "--home", home, "--out", nowhere)
    member = "0x" + "01" * 20
    for command in (
        ("invite", founders.manifest, member, "--max-weight", "1"),
        ("agree", draft, "--yes"),
        ("key", "consent", founders.manifest, member),
        ("vote", "stop", founders.manifest),
    ):
        assert no_folder in refused(*command, "--home", home, "--out", nowhere)
    export = ("run", founders.manifest, "none:None", "--home", home, "--export", nowhere)
    assert no_folder in refused(*export)
    misspelt = tmp_path / "alcie"
    assert f"The key file {misspelt / KEY_FILE} does not exist" in refused(
        "found", draft, "--home", str(misspelt), "--out", "new.toml"
    )


def test_non_member_cannot_vote(founders: Founders, tmp_path: Path) -> None:
    save_key(Key.from_seed("stranger"), tmp_path / KEY_FILE)
    error = run("vote", "stop", founders.manifest, "--home", str(tmp_path), fails=True).exception
    assert isinstance(error, NotAMember)
    assert f"0x{Key.from_seed('stranger').address.hex()} is not a member" in str(error)
    assert [path.name for path in tmp_path.glob("[!.]*")] == [KEY_FILE], "there is no ballot to pass on"


def test_external_signer_produces_the_same_agreement_as_a_local_key(founders: Founders, tmp_path: Path) -> None:
    out = tmp_path / "bob.json"
    draft = (str(founders.folder / "draft.toml"), "--home", str(tmp_path / "new"), "--out", str(out), "--yes")
    program = f"{sys.executable} {Path(signer.__file__)}"
    run("agree", *draft, "--signer", f"{program} bob")
    assert out.read_text() == (founders.folder / "bob.json").read_text()
    assert "not among the founders" in str(run("agree", *draft, "--signer", f"{program} eve", fails=True).exception)
    wrong = run("agree", *draft, "--signer", f"{program} bob other", fails=True).exception
    assert "is not a valid signature of this swarm manifest by the founder" in str(wrong)
    wallet = run("agree", *draft, "--owner", "0x" + "01" * 20, fails=True).exception
    assert "Omit --owner to sign with the key in your home directory, or pass --signer." in str(wallet)


def test_terms_document_hash_becomes_the_purpose(founders: Founders) -> None:
    hashed = hash_file(founders.terms)
    manifest = load_manifest(Path(founders.manifest))
    assert manifest.purpose == str(cid(hashed.digest, hashed.size))
    assert manifest.config().purpose == hashed.digest == hashlib.sha256(TERMS.encode()).digest()
    assert f"purpose     {manifest.purpose}" in founders.agreed.output
    assert f"purpose and terms are stated in {founders.terms}. Read that document" in founders.agreed.output
    for name in NAMES:
        kept = founders.folder / name / CONTENT_STORE_FOLDER / "objects" / hashed.digest.hex()
        assert kept.read_text() == TERMS


@pytest.mark.parametrize(
    ("more", "terms", "problem"),
    [
        (
            "",
            TERMS.replace("\n", "\r\n"),
            r"signed a different copy .*terms.md\)\. The copies differ only in their line endings",
        ),
        ("", "Other terms", r"differ in purpose \(signed: 'bafk.*', local: 'bafk.*'\)\. Have all founders sign"),
        (
            "\ngrace = 7",
            TERMS,
            r"differ in grace \(signed: 50, local: 7\), wait_limit \(signed: 86400, local: 0\)\.",
        ),
    ],
)
def test_mismatched_agreement_error_names_the_difference(
    founders: Founders, more: str, terms: str, problem: str, tmp_path: Path
) -> None:
    draft = (founders.folder / "draft.toml").read_text() + more
    (tmp_path / "draft.toml").write_text(draft)
    (tmp_path / "terms.md").write_bytes(terms.encode())
    agreement, model = str(founders.folder / "bob.json"), str(founders.folder / "genesis.safetensors")
    arguments = ("--home", founders.home("alice"), "--agreement", agreement, "--initial-model", model)
    error = run("found", str(tmp_path / "draft.toml"), *arguments, fails=True).exception
    assert isinstance(error, AgreementMissing)
    assert re.search(problem, str(error))


def test_terms_command_compares_a_document_with_the_signed_one(founders: Founders, tmp_path: Path) -> None:
    shown = run("terms", founders.manifest, "--file", str(founders.terms)).output
    assert "All 2 founders have signed these terms.\n" in shown
    assert "matches the swarm manifest.\n" in shown
    assert shown.endswith("terms.md matches the terms document that the founders signed.\n")
    bent = tmp_path / "bent.md"
    bent.write_text(TERMS + "But for research.\n")
    result = run("terms", founders.manifest, "--file", str(bent), fails=True)
    assert result.exit_code == 3
    assert "bent.md does NOT match the terms document" in result.output
    assert "differ only in their line endings" not in result.output
    bent.write_text(TERMS, newline="\r\n")
    assert (
        "differ only in their line endings" in run("terms", founders.manifest, "--file", str(bent), fails=True).output
    )
    missing = run("terms", founders.manifest, "--file", str(tmp_path / "none"), fails=True)
    assert isinstance(missing.exception, ConfigError)


def test_the_home_may_be_named_in_the_environment(founders: Founders, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SWARMP2P_HOME", founders.home("bob"))
    assert run("key", "show", "--address").output == f"0x{Key.from_seed('bob').address.hex()}\n"
    assert run("key", "show", "--address", "--home", founders.home("alice")).output != run("key", "show").output


def test_status_returns_immediately_if_wait_conditions_hold(founders: Founders) -> None:
    options = ["--wait-merged", "+0", "--wait-members", "0", "--timeout", "0", "--json"]
    assert json.loads(run("status", founders.manifest, *options).output)["merged_rounds"] == 0


def test_manifest_defaults_to_the_one_in_the_current_folder(
    founders: Founders, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(founders.folder)
    assert run("status").output == run("status", founders.manifest).output
    alice = f"0x{Key.from_seed('alice').address.hex()}"
    error = run("vote", "expel", alice, "--home", "bob", fails=True).exception
    assert isinstance(error, NotAMember)


@pytest.mark.parametrize("wanted", [("--wait-merged", "1"), ("--wait-members", "3"), ("--wait-stopped",)])
def test_status_wait_timeout_reports_progress(founders: Founders, wanted: tuple[str, ...]) -> None:
    error = run("status", founders.manifest, *wanted, "--timeout", "0.2", fails=True).exception
    assert isinstance(error, SwarmWaiting)
    assert str(error).startswith(
        "Timed out after 0.2 s waiting for the swarm to meet the --wait-* conditions: 0 rounds merged, 0 active "
        "members, phase collecting."
    )


@pytest.mark.parametrize("rounds", ["", "+", "-1", "two", "+4294967296"])
def test_wait_merged_rejects_an_invalid_round_count(founders: Founders, rounds: str) -> None:
    result = run("status", founders.manifest, f"--wait-merged={rounds}", fails=True)
    assert result.exit_code == 2
    assert "Pass a total such as 7, or +2 for two more rounds" in " ".join(result.output.split())


def test_running_swarm_cannot_be_reopened(founders: Founders) -> None:
    error = run("vote", "reopen", founders.manifest, "+2", "--home", founders.home("bob"), fails=True).exception
    assert isinstance(error, BallotRefused)
    assert run("vote", "reopen", founders.manifest, "+0", fails=True).exit_code == 2


def test_vote_list_waits_for_a_proposal_to_sign(founders: Founders, tmp_path: Path) -> None:
    home = ["--home", founders.home("bob")]
    error = run("vote", "list", founders.manifest, "--wait", "0.3", *home, fails=True).exception
    assert isinstance(error, SwarmWaiting)
    paper = tmp_path / "carol.json"
    carol = f"0x{Key.from_seed('carol').address.hex()}"
    options = ["--max-weight", "5", "--out", str(paper), "--home", founders.home("alice")]
    said = run("invite", founders.manifest, carol, *options).output
    assert f"{paper}, invite-" in said
    papers = founders.folder / "bob" / "papers"
    papers.mkdir(exist_ok=True)
    (papers / f"{said.split(', ')[1].partition(':')[0]}.json").write_text(paper.read_text())
    waiting = run("vote", "list", founders.manifest, "--wait", "5", *home).output
    assert f": invite {carol} with an aggregation weight of at most 5, with membership until 20" in waiting
    assert f"; signed by 0x{Key.from_seed('alice').address.hex()}\n" in waiting
    told = waiting.partition(": ")[2].partition("; signed by")[0]
    assert " UTC and a required stake of 0; valid until 20" in told
    said = run("vote", "sign", founders.manifest, waiting.partition(":")[0], *home).output
    assert said == f"Signed: {told}; it now has 2 signature(s).\n"
    assert run("vote", "list", founders.manifest, "--wait", "0", *home, fails=True).exit_code == 1


def test_invite_waits_for_enough_signatures(founders: Founders, tmp_path: Path) -> None:
    """The invitation file gains the signatures that a running peer has collected in the meantime."""
    paper, alice = tmp_path / "dave.json", founders.home("alice")
    options = ["--max-weight", "5", "--home", alice, "--wait", "0"]
    error = run("invite", founders.manifest, "0x" + "0d" * 20, *options, "--out", str(paper), fails=True).exception
    assert isinstance(error, SwarmWaiting)
    assert (
        "Timed out after 0 s while waiting for signatures. The invitation does not have enough signatures: it "
        "has 1 from founders" in str(error)
    )
    bobs = tmp_path / "bobs.json"
    run("vote", "sign", founders.manifest, str(paper), "--home", founders.home("bob"), "--out", str(bobs))
    BallotAndInvitationStore(Path(alice) / "papers").add(Invitation.load(bobs))
    assert len(Invitation.load(paper).signatures) == 1
    said = run("invite", founders.manifest, "--sign", str(paper), "--wait", "0", "--home", alice).output
    assert "signed 2 time(s), 2 founder signature(s) required" in said
    assert f"Send this invitation file and swarm.toml to 0x{'0d' * 20}, who needs both to join" in said
    assert len(Invitation.load(paper).signatures) == 2


def test_rpc_url_with_credentials_is_not_saved_or_printed(
    founders: Founders, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, chain_url: str
) -> None:
    secret, port = chain_url.replace("http://", "http://me:hunter2@"), chain_url.rpartition(":")[2]
    monkeypatch.setenv("SWARMP2P_RPC", secret)
    out = tmp_path / "swarm.toml"
    draft, agreement = founders.folder / "draft.toml", str(founders.folder / "bob.json")
    said = run(
        "found", str(draft), "--home", founders.home("alice"), "--agreement", agreement, "--out", str(out)
    ).output
    assert f"The RPC URL for http://127.0.0.1:{port} contains a secret, so it was not saved in {out}." in said
    assert "\nrpc = []\n" in out.read_text()
    assert "hunter2" not in said + out.read_text()
    assert json.loads(run("status", str(out), "--json").output)["round"] == 1
    monkeypatch.delenv("SWARMP2P_RPC")
    error = run("status", str(out), fails=True).exception
    assert isinstance(error, ConfigError)
    assert "SWARMP2P_RPC" in error.hint


def test_secure_aggregation_with_a_single_founder_warns(founders: Founders, tmp_path: Path) -> None:
    alice = f"0x{Key.from_seed('alice').address.hex()}"
    draft = re.sub("founders = .*", f'founders = ["{alice}"]', (founders.folder / "draft.toml").read_text())
    draft += '\n[merge]\nrule = "weighted_mean;wire=masked"\n'
    for name in ("terms.md", "genesis.safetensors"):
        (tmp_path / name).write_bytes((founders.folder / name).read_bytes())
    (tmp_path / "draft.toml").write_text(draft)

    def found(out: str, *options: str) -> str:
        home = founders.home("alice")
        return run("found", str(tmp_path / "draft.toml"), "--home", home, "--out", str(tmp_path / out), *options).output

    warning = "The swarm's only founder can admit accounts that it controls, use them to defeat secure aggregation"
    assert warning in found("a.toml")
    assert warning in run("terms", str(tmp_path / "a.toml")).output
    assert warning not in found("b.toml", "--one-founder")


def test_founding_expands_and_validates_the_merge_rule(founders: Founders, tmp_path: Path) -> None:
    """Both founders derive the same initial model, including the rule's state, from their own file."""
    merge = '[merge]\nrule = "fedadam;wire=int8;rate=0.1"\napply = "elastic;alpha=0.25"\n'
    draft = (founders.folder / "draft.toml").read_text()
    (tmp_path / "terms.md").write_text(TERMS)
    (tmp_path / "genesis.safetensors").write_bytes((founders.folder / "genesis.safetensors").read_bytes())
    (tmp_path / "draft.toml").write_text(f"{draft}\n{merge}")
    agreement = str(tmp_path / "bob.json")
    shown = run(
        "agree", str(tmp_path / "draft.toml"), "--home", founders.home("bob"), "--out", agreement, "--yes"
    ).output
    run("found", str(tmp_path / "draft.toml"), "--home", founders.home("alice"), "--agreement", agreement)
    manifest = load_manifest(tmp_path / "swarm.toml")
    rule = "fedadam/2;beta1=0.9;beta2=0.99;down=int8.2;rate=0.1;tau=0.001;wire=int8.4"
    assert (manifest.rule, manifest.apply) == (rule, "elastic/1;alpha=0.25")
    assert f"aggregated with {rule}\n" in shown
    assert f"updates     at most {manifest.update_size:,} bytes each" in shown
    assert "apply       members load each aggregated model with the method elastic/1;alpha=0.25" in shown
    for name in NAMES:
        kept = load_file(founders.folder / name / CONTENT_STORE_FOLDER / "objects" / manifest.genesis.hex())
        assert set(kept) == {"w", "w:m", "w:v"}
    other = ["--home", founders.home("alice"), "--out", str(tmp_path / "other.toml")]
    for rule, problem in (
        ("fedadam;rate=11", "Invalid parameter value for the rule fedadam: rate=11."),
        ("krum;f=3", "needs at least 9 updates"),
    ):
        (tmp_path / "bad.toml").write_text(f'{draft}\n[merge]\nrule = "{rule}"\n')
        error = run("found", str(tmp_path / "bad.toml"), *other, fails=True).exception
        assert isinstance(error, ConfigError)
        assert problem in str(error)
