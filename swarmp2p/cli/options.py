"""Click parameter types, options and arguments that several commands share."""

import math
import os
import re
from collections.abc import Callable
from functools import partial, wraps
from pathlib import Path
from typing import Any, Protocol, cast

import click
from click.core import ParameterSource

from swarmp2p.cli.swarm_selection import (
    choose_manifest,
    explain_missing_manifest,
    find_project,
    is_project,
    resolve_project_home,
)
from swarmp2p.common.file_names import (
    ACCEPTED_MEMBERSHIP_OFFER_FILE,
    DEFAULT_PEER_HOME_DIR,
    HOME_ENV_VAR,
    MANIFEST_FILE,
    PEER_HOME_DIR,
    TRAINING_SCRIPT_DIR,
    TRAINING_SCRIPT_FILE,
)
from swarmp2p.common.files import expand_user, require_safe_output_path
from swarmp2p.common.home import use_peer_home_dir
from swarmp2p.common.identity import parse_address
from swarmp2p.control.terms.rpc_override import RPC_ENV_VAR, split_endpoints
from swarmp2p.core.errors import ConfigError, contains_secret
from swarmp2p.core.types import Address


class OptionDecorator(Protocol):
    """A decorator that adds a click option or argument to a command."""

    def __call__[CommandT: Callable[..., Any]](self, command: CommandT, /) -> CommandT:
        """Return the command with the parameter added."""


def combine_options(*decorators: OptionDecorator) -> OptionDecorator:
    """Combine several option decorators into one. The command's help lists the options in the given order."""

    def decorate[CommandT: Callable[..., Any]](command: CommandT, /) -> CommandT:
        for option in reversed(decorators):
            command = option(command)
        return command

    return decorate


# Parameter types


class ParserBackedClickType[ParsedValueT](click.ParamType[ParsedValueT]):
    """A click parameter type that converts its text with a parser function.

    A `ValueError` or `ConfigError` from the parser is shown to the user as a usage error.
    """

    def __init__(self, name: str, parse: Callable[[str], ParsedValueT]) -> None:
        self.name = name
        self._parse = parse

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> ParsedValueT:
        try:
            return self._parse(str(value))
        except (ValueError, ConfigError) as error:
            self.fail(str(error), param, ctx)


def _parse_file_path(text: str) -> Path:
    path = expand_user(text)
    if os.path.isdir(path):
        raise ValueError(f"{text} is a directory. Pass the path of a file.")
    return path


def _parse_directory_path(text: str) -> Path:
    path = Path(os.path.expanduser(text))
    if os.path.isfile(path):
        raise ValueError(f"{text} is a file. Pass the path of a directory.")
    return path


def _parse_address(text: str) -> Address:
    if text.startswith("16Uiu2"):
        raise ValueError(
            f"{text} is a peer ID, not an account address. Pass the 0x… address that `swarmp2p key show` prints."
        )
    return parse_address(text)


def _parse_token_amount(text: str) -> int:
    if not (text.isascii() and text.isdigit()) or not 0 < int(text) < 2**128:
        raise ValueError(
            f"{text!r} is not a valid token amount. Pass a positive integer in the token's smallest unit (for "
            "example, 1500000 means 1.5 for a token with 6 decimals)."
        )
    return int(text)


def _parse_hostname(text: str) -> str:
    if not re.fullmatch(r"[\w.-]+", text):
        raise ValueError(
            f"{text!r} is not a valid host name. Pass a name without a port, such as node.hospital.example."
        )
    return text


def _parse_signature(text: str) -> bytes:
    try:
        return bytes.fromhex(text.removeprefix("0x"))
    except ValueError:
        raise ValueError(f"{text[:20]!r} is not a valid signature. Pass 0x followed by hexadecimal digits.") from None


def make_round_count_click_type(minimum: int = 0) -> ParserBackedClickType[tuple[int, bool]]:
    """Return a parameter type for a number of merged rounds, such as `7` in total or `+2` more.

    The parsed value is the number and whether it is relative to the current round count.
    """

    def parse(text: str) -> tuple[int, bool]:
        digits = text.removeprefix("+")
        if not (digits.isascii() and digits.isdigit()) or not minimum <= int(digits) < 2**32:
            raise ValueError(
                f"{text!r} is not a valid number of rounds. Pass a total such as 7, or +2 for two more rounds."
            )
        return int(digits), text.startswith("+")

    return ParserBackedClickType("rounds", parse)


INPUT_FILE_TYPE = ParserBackedClickType("file", _parse_file_path)
"""The parameter type of a file to read. The code that reads the file reports if it is missing.

A leading `~` is expanded here, because shells do not expand it in `--file=~/x`.
"""
OUTPUT_FILE_TYPE = ParserBackedClickType("file", lambda text: require_safe_output_path(Path(text)))
"""The parameter type of a file that a command writes at its end. An unusable path is rejected before any work is done."""
OUTPUT_FILE_OR_STDOUT_TYPE = ParserBackedClickType(
    "file", lambda text: Path(text) if text == "-" else require_safe_output_path(Path(text))
)
"""The parameter type of an output file, where `-` means standard output. An unusable path is rejected up front."""
DIRECTORY_PATH_TYPE = ParserBackedClickType("folder", _parse_directory_path)
"""The parameter type of a directory, which need not exist.

A `~` that cannot be expanded is left as it is, because not every command uses the directory.
"""
ETHEREUM_ADDRESS_TYPE = ParserBackedClickType("address", _parse_address)
HEX_SIGNATURE_TYPE = ParserBackedClickType("signature", _parse_signature)
TOKEN_AMOUNT_TYPE = ParserBackedClickType("amount", _parse_token_amount)
"""The parameter type of an amount in the token's smallest unit. Decimals are rejected, because a misplaced point is
costly.
"""


class RpcEndpointType(click.types.StringParamType):
    """The click parameter type of a blockchain endpoint, which is an RPC URL or the network address of a member that
    proxies RPC requests.
    """

    name = "URL"

    def split_envvar_value(self, rv: str) -> list[str]:
        """Split the environment variable into endpoints in the same way as `control.terms.rpc_override` does."""
        return split_endpoints(rv)


class IntegerRange(click.IntRange):
    """A click parameter type for an integer in a range, whose parse error includes a hint."""

    name = "number"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> int:
        """Convert the value to an integer. Unlike click's own parse error, this one includes a hint."""
        try:
            return super().convert(int(str(value)), param, ctx)
        except ValueError:
            self.fail(f"{value!r} is not an integer. Use digits only, such as 5000.", param, ctx)


def parse_float_or_nan(value: object) -> float:
    """Parse a value as a float, and return NaN if it is not a number."""
    try:
        return float(str(value))
    except ValueError:
        return math.nan


class NumberRange(click.FloatRange):
    """A click parameter type for a float in a range, which rejects NaN."""

    name = "number"

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """Convert the value to a float. Unlike click's own parse error, this one includes a hint."""
        number = parse_float_or_nan(value)
        if math.isnan(number):
            self.fail(f"{value!r} is not a number. Use a plain decimal number, such as 2.5.", param, ctx)
        return super().convert(number, param, ctx)


# Options


def _store_in_click_context(ctx: click.Context, parameter: click.Parameter, value: Any) -> None:
    ctx.meta[f"swarmp2p.{parameter.name}"] = value


def _choose_peer_home_dir(home: Path) -> Path:
    """Choose the directory with the peer's key and state: the project's own if the manifest is in a project directory,
    and `home` otherwise.

    An explicit `--home` always wins. The environment variable wins only if the project has no such directory yet.
    """
    ctx = click.get_current_context()
    directory = Path(ctx.params.get("manifest") or MANIFEST_FILE).parent
    source = ctx.get_parameter_source("home")
    # The environment variable applies to the whole machine and may be left over from another swarm.
    is_overridable = source is ParameterSource.DEFAULT or (
        source is ParameterSource.ENVIRONMENT and (directory / PEER_HOME_DIR).is_dir()
    )
    return directory / PEER_HOME_DIR if is_overridable and is_project(directory) else home


def _accept_project_as_home(ctx: click.Context, parameter: click.Parameter, home: Path) -> Path:
    """Let --home name a project folder, in the commands that use the home of an existing swarm."""
    has_manifest = any(isinstance(other, _ManifestArgument) for other in ctx.command.params)
    return resolve_project_home(home) if has_manifest else home


def _make_home_option(help_text: str, *, pass_home: bool = True) -> OptionDecorator:
    """Build the `--home` option, which selects the directory whose key identifies the command.

    Args:
        help_text: The option's help text.
        pass_home: Whether the command also receives the directory as its `peer_home_option` parameter.
    """
    option = click.option(
        "--home",
        type=DIRECTORY_PATH_TYPE,
        default=DEFAULT_PEER_HOME_DIR,
        envvar=HOME_ENV_VAR,
        show_envvar=True,
        is_eager=True,  # MANIFEST depends on it.
        callback=_accept_project_as_home,
        help=help_text,
    )

    def decorate[CommandT: Callable[..., Any]](command: CommandT, /) -> CommandT:
        @wraps(command)
        def wrapper(*args: Any, home: Path, **kwargs: Any) -> Any:
            home = _choose_peer_home_dir(home)
            with use_peer_home_dir(home):
                return command(*args, **kwargs, **({"home": home} if pass_home else {}))

        return option(cast("CommandT", wrapper))

    return decorate


peer_home_option = _make_home_option(
    "Home directory with your key and your peer's state and model files. In a project folder, the default is me/."
)
read_only_command_home_option = _make_home_option(
    "Home directory with your key, which authenticates you if you access the blockchain through another member.",
    pass_home=False,
)
"""The `--home` option for read-only commands, whose key only identifies the caller to a member's RPC proxy."""
swarm_selecting_home_option = _make_home_option(
    "Home directory or project folder whose swarm to use if MANIFEST is omitted.", pass_home=False
)
json_output_option = click.option("--json", "as_json", is_flag=True, help="Print machine-readable JSON.")
allowed_hosts_option = click.option(
    "--allow-host",
    "allowed_hosts",
    type=ParserBackedClickType("name", _parse_hostname),
    multiple=True,
    help="Additional host name under which clients may access this server, such as a container name. May be repeated.",
)
"""The `--allow-host` option, which lists further host names that a local server answers to.

Other names are rejected, because a web page could otherwise point a name of its own at the server (DNS rebinding).
"""
csv_output_option = click.option(
    "--csv",
    "csv_file",
    type=OUTPUT_FILE_OR_STDOUT_TYPE,
    metavar="FILE",
    help="Write the results to FILE as CSV instead of printing them. Use - for standard output.",
)
ipfs_api_option = click.option(
    "--ipfs",
    metavar="MULTIADDR",
    help="API address of an IPFS node (Kubo) that stores public models, such as /ip4/127.0.0.1/tcp/5001.",
)
relay_option = click.option(
    "--relay",
    multiple=True,
    metavar="STRING",
    help="The line that `swarmp2p relay` has printed, or a file that holds it. No member then needs an open port. May be "
    "repeated, for failover.  [default: the relays of the last run]",
)
mdns_option = click.option(
    "--mdns",
    is_flag=True,
    help="Find the other members on the local network by multicast DNS, after their addresses have changed. They need "
    "this option too.",
)
make_rpc_url_option = partial(
    click.option, "--rpc", type=RpcEndpointType(), multiple=True, envvar=RPC_ENV_VAR, show_envvar=True
)
"""A factory for the `--rpc` option, which can also be set through an environment variable.

The variable separates several URLs with spaces. It keeps their passwords and API keys hidden from other users.
"""


def _requires_explicit_manifest(ctx: click.Context) -> bool:
    """Return whether MANIFEST must be passed. Only `leave` requires it, because rejoining takes a new invitation."""
    return ctx.command.name == "leave"


class _ManifestArgument(click.Argument):
    """The optional first command-line argument, the path of the swarm's manifest. If the first word is not a
    manifest, `choose_manifest` decides.
    """

    def make_metavar(self, ctx: click.Context) -> str:
        """Return the argument's name for the usage line, without brackets if the command requires it."""
        return "MANIFEST" if _requires_explicit_manifest(ctx) else super().make_metavar(ctx)

    def handle_parse_result(self, ctx: click.Context, opts: Any, args: list[str]) -> Any:
        """Shift the positional values to the right if the first one is not a manifest. Click assigns them from the left."""
        arguments = [param for param in ctx.command.params if isinstance(param, click.Argument) and param.nargs == 1]
        names = [param.name for param in arguments]
        first, *words = map(opts.get, names)
        is_last_argument_unset = words and not isinstance(words[-1], str)
        # An existing file may be a manifest under another name, unless a required argument would then be missing.
        is_not_manifest = (
            isinstance(first, str)
            and not first.endswith(".toml")
            and (arguments[-1].required or not os.path.exists(first))
        )
        if is_last_argument_unset and is_not_manifest:
            opts.update(zip(names, [words[-1], first, *words], strict=False))
        return super().handle_parse_result(ctx, opts, args)


def _resolve_manifest_argument(ctx: click.Context, parameter: click.Parameter, manifest: Path) -> Path:
    return choose_manifest(ctx) if ctx.get_parameter_source("manifest") is ParameterSource.DEFAULT else manifest


def _check_manifest_argument(ctx: click.Context, parameter: click.Parameter, manifest: Path) -> Path:
    """Check that the manifest file exists before any other file argument is opened.

    If the command runs in the wrong directory, all files are missing, and the manifest is the one to report.
    """
    if _requires_explicit_manifest(ctx) and ctx.get_parameter_source("manifest") is ParameterSource.DEFAULT:
        raise click.MissingParameter(ctx=ctx, param_type="argument", param_hint="'MANIFEST'")
    return require_manifest(_resolve_manifest_argument(ctx, parameter, manifest))


def describe_next_setup_step(project: Path) -> str:
    """Return instructions for a project folder whose swarm has not been created yet."""
    command = "accept" if (project / PEER_HOME_DIR / ACCEPTED_MEMBERSHIP_OFFER_FILE).exists() else "open"
    return (
        f"Run `swarmp2p {command}` to continue the setup. If it is already running, its output shows what it waits for."
    )


def require_manifest(manifest: Path) -> Path:
    """Return the manifest's path after checking that the file exists.

    Raises:
        ConfigError: If the file is missing. The message names its directory, or says that the swarm is not founded yet.
    """
    if contains_secret(manifest.name) and not os.path.exists(manifest):
        raise ConfigError(
            "This command takes the path of a swarm.toml, not a ticket or a relay's string.",
            "A partner joins with `swarmp2p accept TICKET`, and a device with `swarmp2p run LEARNER --ticket FILE`.",
        )
    if not manifest.exists():
        path = manifest.absolute()
        if find_project(path.parent) is not None and path.name == MANIFEST_FILE:
            from swarmp2p.peer.hosting.experiments import is_switch_unfinished
            from swarmp2p.programs.earlier_fits import describe_earlier_fit

            if is_switch_unfinished(path.parent / PEER_HOME_DIR, path):
                raise ConfigError(
                    "This project's swarm is moving to another contract, which all founders have to approve.",
                    "Keep `swarmp2p open` running, or run it again. It says whose approval is missing.",
                )
            hint = f"{describe_next_setup_step(path.parent)} {describe_earlier_fit(path.parent / PEER_HOME_DIR)}"
            raise ConfigError("This project's swarm has not been created yet.", hint.rstrip())
        ctx = click.get_current_context(silent=True)
        if ctx is not None and manifest == Path(MANIFEST_FILE) and (error := explain_missing_manifest(ctx)):
            raise error
        subprojects = [
            script.parents[1].name
            for script in sorted(path.parent.glob(f"*/{TRAINING_SCRIPT_DIR}/{TRAINING_SCRIPT_FILE}"))[:1]
        ]
        raise ConfigError(
            f"Could not find the swarm manifest {path.name} in {path.parent}.",
            f"Change to your project folder{''.join(f' (cd {name})' for name in subprojects)}, or pass the path "
            f"of its swarm.toml.",
        )
    return manifest


manifest_argument = click.argument(
    "manifest", cls=_ManifestArgument, type=INPUT_FILE_TYPE, default=MANIFEST_FILE, callback=_check_manifest_argument
)
possibly_missing_manifest_argument = click.argument(
    "manifest", cls=_ManifestArgument, type=INPUT_FILE_TYPE, default=MANIFEST_FILE, callback=_resolve_manifest_argument
)
"""The MANIFEST argument without the check that the file exists.

It is for commands that also work before the swarm is founded. They call `require_manifest` when they need the file.
"""
sandbox_options = combine_options(
    click.option(
        "--no-sandbox",
        "unconfined",
        is_flag=True,
        help="Run the training script without a sandbox. The script can then read your key and files, and "
        "access the network.",
    ),
    click.option(
        "--timeout",
        "patience",
        type=NumberRange(0.1),
        default=3600.0,
        metavar="SECONDS",
        help="Timeout in seconds for an unresponsive training script.",
    ),
)
ranks_option = click.option(
    "--ranks",
    type=IntegerRange(1, 1024),
    metavar="N",
    help="Number of processes that run the training script together, usually one per GPU.  [default: `ranks` in "
    "data/own.toml, otherwise 1]",
)
launcher_option = click.option(
    "--launcher",
    metavar="COMMAND",
    help='Run the training script as a cluster job with this command, such as "srun --gres=gpu:1 --time=4:00:00". '
    "An empty COMMAND runs it on this machine.  [default: `launcher` in data/own.toml, otherwise none]",
)
network_options = combine_options(
    click.option(
        "--listen",
        multiple=True,
        metavar="ADDRESS",
        help="Host and port to listen on, such as 0.0.0.0:4001.  [default: a free port]",
    ),
    click.option(
        "--announce",
        multiple=True,
        metavar="ADDRESS",
        help="Public host and port that other members connect to, if different from --listen (for example, "
        "behind NAT or a DNS name).",
    ),
)
result_sharing_options = combine_options(
    click.option(
        "--share-results",
        type=click.Choice(["nothing", "votes", "numbers", "table", "exact"]),
        help="Which evaluation results to share with other members, in addition to those on the blockchain. `nothing` "
        "shares none, `votes` shares only whether a model improved, `numbers` shares all metrics, and `table` "
        "adds confidence intervals and class counts. Both withhold classes and groups below ten, which `exact` "
        "shares too. The choice is saved in the project folder.  [default: "
        "`table` for new projects set up by `swarmp2p open` or `swarmp2p accept`, otherwise `nothing`]",
    ),
    click.option(
        "--share-local-model/--no-share-local-model",
        default=None,
        help="When training ends, let other sites evaluate this site's local model on their data. The model is "
        "sent only to sites that share their own evaluation results. The choice is saved in the project folder.",
    ),
)
external_signature_option = click.option(
    "--signature",
    type=HEX_SIGNATURE_TYPE,
    help="Use this signature instead of signing locally. Create it with the --owner account in an external wallet.",
)
max_gas_price_option = click.option(
    "--max-gas-price",
    type=NumberRange(0.0, 1e9),
    metavar="GWEI",
    help="Maximum gas price in gwei. Overrides max_gas_price in swarm.toml.",
)
allow_duplicate_transaction_option = click.option(
    "--again",
    is_flag=True,
    help="Send the transaction even if an earlier, interrupted run of this command already sent it.",
)


account_options = combine_options(
    click.option(
        "--signer",
        metavar="PROGRAM",
        envvar="SWARMP2P_SIGNER",
        show_envvar=True,
        expose_value=False,
        callback=_store_in_click_context,
        help="External program to sign with, such as a hardware wallet client. It is used instead of the key in "
        "the home directory.",
    ),
    click.option(
        "--owner",
        type=ETHEREUM_ADDRESS_TYPE,
        expose_value=False,
        callback=_store_in_click_context,
        help="Act on behalf of this account. Without --signer, the transactions or data to sign are printed for "
        "use in an external wallet, such as a multisig.",
    ),
)
"""The `--signer` and `--owner` options, from which `resolve_account` selects the account."""


def pass_loaded_manifest[CommandT: Callable[..., Any]](command: CommandT, /) -> CommandT:
    """Add the MANIFEST argument to a command, and pass it the parsed `Manifest` (configuration) of a swarm whose
    contract is deployed.

    The file is read only after the rest of the command line has been validated.
    """

    @wraps(command)
    def wrapper(*args: Any, manifest: Path, **kwargs: Any) -> Any:
        from swarmp2p.control.terms.manifest_file import load_manifest  # Slow to import.

        return command(*args, manifest=load_manifest(manifest), **kwargs)

    return manifest_argument(cast("CommandT", wrapper))
