"""Errors for misspelled, swapped, missing or malformed values on the command line and in a draft."""

import pytest

from tests.mistakes.place import Place

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(
    ("line", "said"),
    [
        (
            "fund swarm.toml 1.5 --home alice",
            "'1.5' is not a valid token amount. Pass a positive integer in the token's smallest unit",
        ),
        ("fund swarm.toml 1,000 --home alice", "'1,000' is not a valid token amount. Pass a positive integer"),
        (
            "fund 1000 swarm.toml --home alice",
            "Could not find the swarm manifest 1000 in {folder}. Change to your project folder",
        ),
        (
            "transfer swarm.toml 5 {bob} --home alice",
            "'5' is not a valid Ethereum address. An address is 0x followed by 40 hexadecimal digits, not all zero.",
        ),
        (
            "transfer swarm.toml bob 5 --home alice",
            "'bob' is not a valid Ethereum address. An address is 0x followed by 40 hexadecimal digits, not all zero.",
        ),
        (
            "invite 16Uiu2HAmRiFKzk7g2K --max-weight 5 --home alice",
            "is a peer ID, not an account address. Pass the 0x… address that `swarmp2p key",
        ),
        (
            "transfer swarm.toml 0xAB{nobody} 5 --home alice",
            "is not a valid Ethereum address. An address is 0x followed by 40 hexadecimal digits, not all zero.",
        ),
        ("transfer swarm.toml {mistyped} 5 --home alice", "{mistyped}' has an invalid checksum, so"),
        ("invite swarm.toml {carol} --max-weight 1e6 --home alice", "'1e6' is not an integer. Use digits only"),
        (
            "invite swarm.toml {carol} --max-weight 9 --days nan --home alice",
            "'nan' is not a number. Use a plain decimal number",
        ),
        (
            "invite swarm.toml {carol} --home alice",
            "requires an ADDRESS and --max-weight. See `swarmp2p invite --help`.",
        ),
        ("status swarm.toml --wait-member 2", "No such option '--wait-member'. (Did you mean one of: '--wait-members'"),
        ("leave --home bob", "Missing argument 'MANIFEST'. See `swarmp2p leave --help`."),
        ("fund --home alice", "Missing argument 'AMOUNT'. See `swarmp2p fund --help`."),
        ("fund swarm.toml --home alice", "Missing argument 'AMOUNT'. See `swarmp2p fund --help`."),
        ("fund 1.5 --home alice", "'1.5' is not a valid token amount. Pass a positive integer"),
        ("transfer {bob} 1.5 --home alice", "'1.5' is not a valid token amount. Pass a positive integer"),
        (
            "balance bobby",
            "'bobby' is not a valid Ethereum address. An address is 0x followed by 40 hexadecimal digits, not all zero.",
        ),
        ("statsu swarm.toml", "No such command 'statsu'. Did you mean 'status'?"),
        (
            "join swarm.toml --home carol --invitation carol.json --address 192.0.2.7:4001",
            "Use a multiaddr with a TCP port, such as /ip4/192.0.2.7",
        ),
        (
            "token Money {empty} 5 --rpc {url} --home alice",
            "The token's NAME and SYMBOL must not be empty. See `swarmp2p token",
        ),
    ],
)
def test_invalid_command_line_values_are_explained(place: Place, line: str, said: str) -> None:
    place.refuses(line, said)


@pytest.mark.parametrize(
    ("right", "wrong", "said"),
    [
        ("max_rounds", "max_round", "unknown key [rounds] max_round. Did you mean max_rounds?"),
        ("interval = 1 }", 'interval = "60s" }', "[timing] interval = '60s' must be a number from 0"),
        ("max_rounds = 5", "max_rounds = 1,000", "is not valid TOML: Expected '=' after a key in a key/value pair (at"),
        (
            '["0x',
            '["alice 0x',
            "has an invalid entry, which must be an address (0x followed by 40 hexadecimal digits). Correct the value.",
        ),
        (
            "interval = 1 }",
            "interval = 1000, collect_timeout = 600 }",
            "slow members would miss rounds. Raise [timing] collect_timeout",
        ),
        (
            "genesis.safetensors",
            "genisis.safetensors",
            "Could not read the initial model genisis.safetensors: No such file or directory.",
        ),
        (
            "timing =",
            'privacy.epsilon = "8"\ntiming =',
            "[privacy] epsilon = '8' must be a number from 0.01 to 1000.",
        ),
        ("timing =", "privacy.epsilom = 8\ntiming =", "unknown key [privacy] epsilom. Did you mean epsilon?"),
        (
            "timing =",
            'merge.rule = "average"\ntiming =',
            "Unknown merge rule 'average'. Available rules: coordinate",
        ),
        (
            "timing =",
            'merge.rule = "nesterov"\ntiming =',
            'controls how members adopt the aggregated model. Set apply = "nesterov" next to `rule` in swarm.toml instead.',
        ),
        (
            "timing =",
            'merge.rule = "weighted_mean;wire=int4;wire=int8"\ntiming =',
            "The merge rule 'weighted_mean;wire=int4;wire=int8' sets the parameter `wire` more than once. "
            "Remove the duplicate.",
        ),
        (
            "timing =",
            'merge.wire = "int4"\ntiming =',
            'Valid keys: rule, apply, max_abs; drafts take codec = "int4"',
        ),
    ],
)
def test_invalid_draft_values_are_explained(place: Place, right: str, wrong: str, said: str) -> None:
    text = (place.folder / "solo-draft.toml").read_text()
    assert right in text
    draft = place.folder / "wrong-draft.toml"
    draft.write_text(text.replace(right, wrong))
    place.refuses("found wrong-draft.toml --home alice --out new.toml", said)
    draft.unlink()
