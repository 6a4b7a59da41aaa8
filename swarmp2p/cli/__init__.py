"""The `swarmp2p` command line. Related commands share a module, which is imported only when needed."""

import logging
import sys
from collections.abc import Mapping
from importlib import import_module
from typing import Any, NoReturn

import click

from swarmp2p.cli.console import configure_logging, echo
from swarmp2p.cli.gc_tuning import reduce_gc_frequency
from swarmp2p.cli.lazy_imports import install_lazy_modules
from swarmp2p.common.platform_support import WINDOWS_ERROR, describe_missing_c_extensions
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.common.user_code import print_user_traceback
from swarmp2p.core.errors import SwarmError, hide_secrets
from swarmp2p.core.version import VERSION

_HELP_ALL_KEY = "swarmp2p.help_all"


class _LazyCommandGroup(click.Group):
    """A click group that imports a command's module only when the command is used.

    Imports are slow and differ by command: `chain` needs py-evm, a peer needs libp2p, and `key` needs neither.
    """

    COMMANDS_BY_MODULE: Mapping[str, str] = {
        "inspection": "abi audit cid rounds",
        "status": "status",
        "check": "check",
        "dashboard": "dashboard",
        "membership": "agree end found invite join key leave terms",
        "money": "balance claim fund meter prove refund rewards stake token transfer withdraw",
        "health": "health",
        "delegate": "delegate",
        "consortium": "accept open",
        "fleet": "fleet",
        "results": "cases report sites",
        "observe": "observe",
        "predict": "predict",
        "export": "export",
        "pretrained": "pretrained",
        "inference": "answer ask",
        "run": "run",
        "relay": "relay",
        "local": "bench demo new simulate",
        "chain": "chain",
        "vote": "vote",
        "serve": "serve",
        "study": "study",
    }
    """The space-separated command names that each module defines. The command `fund` is the attribute `fund_command`."""
    HELP_SECTIONS: Mapping[str, str] = {
        "Getting started": "demo new simulate open accept run pretrained",
        "Operating a swarm": "check status health dashboard rounds invite vote leave end relay",
        "Many studies": "serve study",
        "Edge devices": "fleet",
        "Results": "predict export sites report cases observe",
        "Private inference": "answer ask",
        "Manual setup": "chain key found terms agree join delegate",
        "Rewards and stakes": "balance stake claim withdraw refund fund rewards token transfer",
        "Auditing": "audit meter prove",
        "Developer tools": "abi cid bench",
    }
    """The space-separated command names under each heading of `--help-all`, with the most commonly needed first."""
    EVERYDAY_HELP_SECTIONS: Mapping[str, str] = {
        "Getting started": "demo new simulate open accept run",
        "Results": "predict export report dashboard",
        "Operating a swarm": "check status invite leave relay",
        "Many studies": "serve study",
        "Edge devices": "fleet",
    }
    """The same for `--help`."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return sorted(" ".join(self.COMMANDS_BY_MODULE.values()).split())

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        for module, commands in self.COMMANDS_BY_MODULE.items():
            if cmd_name in commands.split():
                command: click.Command = getattr(import_module(f"swarmp2p.cli.{module}"), f"{cmd_name}_command")
                return command
        return None

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        help_width, shows_all = formatter.width - 14, ctx.meta.get(_HELP_ALL_KEY)
        for title, names in (self.HELP_SECTIONS if shows_all else self.EVERYDAY_HELP_SECTIONS).items():
            commands = [(name, self.get_command(ctx, name)) for name in names.split()]
            with formatter.section(title):
                formatter.write_dl(
                    [(name, command.get_short_help_str(help_width)) for name, command in commands if command]
                )
        if not shows_all:
            formatter.write_paragraph()
            formatter.write_text("`swarmp2p --help-all` lists all commands.")

    def resolve_command(self, ctx: click.Context, args: list[str]) -> Any:
        try:
            return super().resolve_command(ctx, args)
        except click.NoSuchCommand as error:  # Click has no commands to suggest, because none are registered eagerly.
            raise click.NoSuchCommand(error.command_name, possibilities=self.list_commands(ctx), ctx=ctx) from None


_CLICK_CONTEXT_SETTINGS = {"help_option_names": ["-h", "--help"], "max_content_width": 100, "show_default": True}


def _show_version(context: click.Context, _: click.Parameter, is_given: bool) -> None:
    if is_given:
        echo(f"{context.find_root().info_name}, version {VERSION}")
        if note := describe_missing_c_extensions():
            echo(note, err=True)
        context.exit()


def _show_all_commands(context: click.Context, _: click.Parameter, is_given: bool) -> None:
    if is_given:
        context.meta[_HELP_ALL_KEY] = True
        echo(context.get_help())
        context.exit()


@click.group(cls=_LazyCommandGroup, context_settings=_CLICK_CONTEXT_SETTINGS)
@click.option(
    "--version",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_show_version,
    help="Show the version and exit.",
)
@click.option(
    "-v",
    "--verbose",
    count=True,
    show_default=False,
    help="Print more log messages to standard error: -v for info, -vv for debug.",
)
@click.option(
    "--help-all",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_show_all_commands,
    help="List all commands and exit.",
)
def cli(verbose: int) -> None:
    """Train one model together without an aggregation server and without sharing data.

    swarmp2p runs decentralized federated learning. A swarm is a group of members that train one model.

    \b
    To start a swarm:
      swarmp2p new heart --data FILE       Create a project from your table
      swarmp2p simulate                    Simulate a swarm on this machine
      swarmp2p open south north            Invite two partners, then start training

    \b
    To join a swarm:
      swarmp2p accept TICKET --data FILE   Review and accept an invitation ticket
      swarmp2p run                         Start training

    Some commands take a MANIFEST, the swarm's configuration file. It defaults to swarm.toml in the current directory, or
    to that of the home that --home names.
    """
    level = {0: logging.WARNING, 1: logging.INFO}.get(verbose, logging.DEBUG)
    configure_logging(level)


def main() -> None:
    """Run the `swarmp2p` command line with `sys.argv` and exit the process.

    A user error is reported in one line on standard error. Its traceback is printed only if the error came from the
    user's own code.

    Raises:
        SystemExit: When the command ends. The code is 0 on success, 1 for most errors, 2 for a usage error and 130
            after an interrupt or a declined confirmation. Some commands define further codes.
    """
    if sys.platform == "win32":
        _exit_with_error(WINDOWS_ERROR)
    reduce_gc_frequency()
    install_lazy_modules()
    try:
        with unwrapped():
            code = cli.main(prog_name="swarmp2p", standalone_mode=False)
    except click.exceptions.NoArgsIsHelpError as error:
        error.show()
        sys.exit(error.exit_code)
    except click.ClickException as error:
        _exit_with_error(_format_click_error(error), error.exit_code)
    except (click.Abort, KeyboardInterrupt) as error:
        # Click also raises `Abort` for Ctrl-C and Ctrl-D, but then while it handles the original exception.
        is_declined = isinstance(error, click.Abort) and not isinstance(error.__context__, KeyboardInterrupt | EOFError)
        echo("Aborted." if is_declined else "Interrupted.", err=True)
        sys.exit(130)
    except SwarmError as error:
        print_user_traceback(error)
        _exit_with_error(str(error))
    except BrokenPipeError:
        sys.exit(1)
    except OSError as error:
        if error.filename is None:
            raise
        logging.getLogger(__name__).debug("%s", error, exc_info=True)
        _exit_with_error(
            f"Could not access {error.filename}: {error.strerror}. Check that the path exists and that you have "
            f"permission to use it."
        )
    sys.exit(code if isinstance(code, int) else 0)


def _exit_with_error(message: str, code: int = 1) -> NoReturn:
    echo(f"Error: {hide_secrets(message)}", err=True)
    sys.exit(code)


def _format_click_error(error: click.ClickException) -> str:
    """Format a click error as one line, and point to `--help` if the message has no hint of its own."""
    message, context = " ".join(error.format_message().split()), getattr(error, "ctx", None)
    if ". " in message:
        return message
    return f"{message.removesuffix('.')}. See `{context.command_path if context else 'swarmp2p'} --help`."
