"""Errors for missing files, files of the wrong type and unwritable paths."""

import pytest

from tests.mistakes.place import Place

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(
    ("line", "said"),
    [
        (
            "status nosuch.toml",
            "Could not find the swarm manifest nosuch.toml in {folder}. Change to your project folder, or pass",
        ),
        (
            "run nosuch/swarm.toml mistaken:Right --home nosuch",
            "Could not find the swarm manifest swarm.toml in {folder}/nosuch. Change to",
        ),
        ("vote stop nosuch.toml --home nosuch", "Could not find the swarm manifest nosuch.toml in {folder}. Change to"),
        (
            "run mistaken:Right solo.toml --home alice",
            "Could not find the swarm manifest mistaken:Right in {folder}. Change to",
        ),
        ("status alice", "alice is a directory. Pass the path of a file."),
        (
            "status swarm-draft.toml",
            "swarm-draft.toml is only a draft configuration: it has no contract address yet. Use the swarm.toml",
        ),
        ("status terms.pdf", "terms.pdf is a PDF, not a swarm.toml. Use the swarm.toml"),
        ("status alice/key", "alice/key is a secret key, not a swarm.toml."),
        ("join carol.json --invitation swarm.toml --home carol", "carol.json is an invitation, not a swarm.toml."),
        (
            "join swarm.toml --invitation genesis.safetensors --home carol",
            "is a model, not an invitation. Check that you passed the right",
        ),
        (
            "vote send swarm.toml carol.json --home bob",
            "carol.json is an invitation, so `swarmp2p vote send` cannot execute it. The invitee uses it with `swarmp2p join",
        ),
        (
            "found swarm-draft.toml --home alice --out new.toml --agreement carol.json",
            "not a founder's agreement. Check that you passed",
        ),
        (
            "key name swarm.toml carol.json --home bob",
            "carol.json is an invitation, not a node key's consent. Check that you passed",
        ),
        (
            "prove swarm.toml bob.json --home bob",
            "bob.json is an invitation, not evidence of misconduct. Check that you passed",
        ),
        (
            "found swarm.toml --home alice --out new.toml",
            "describes a swarm that has already been created. To create another swarm, write a new draft",
        ),
        (
            "found swarm-draft.toml --home alice",
            "swarm.toml already exists, and may belong to a running swarm. Choose another path",
        ),
        (
            "found solo-draft.toml --home alice --out new.toml --initial-model none",
            "Could not read the initial model none: No such file",
        ),
        (
            "found solo-draft.toml --home alice --out new.toml --initial-model model.pt",
            "a zip archive (as written by torch.save or numpy",
        ),
        (
            "found solo-draft.toml --home alice --out new.toml --initial-model old.pt",
            "a pickle (as written by older versions of torch.save",
        ),
        (
            "found solo-draft.toml --home alice --out nosuch/new.toml",
            "the directory nosuch does not exist. Create the directory, or choose another",
        ),
        ("found new.toml --template --home alice/key", "alice/key is a file. Pass the path of a directory."),
        (
            "found nosuch/new.toml --template --home new",
            "the directory nosuch does not exist. Create the directory, or choose another path.",
        ),
        ("rewards swarm.toml --csv alice", "Cannot write to alice: it is a directory. Specify a file path."),
        (
            "rewards swarm.toml --csv swarm.toml",
            "Refusing to overwrite swarm.toml, because it is a swarm.toml. Choose another file name",
        ),
        (
            f"invite swarm.toml 0x{'ab' * 20} --max-weight 5 --home alice --out alice/key",
            "Refusing to overwrite alice/key, because it is a secret key. Choose another file name",
        ),
    ],
)
def test_file_and_path_mistakes_are_explained(place: Place, line: str, said: str) -> None:
    place.refuses(line, said)
