"""The files of a project that runs an existing Flower app or NVIDIA FLARE job."""

import ast
import json
import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from importlib import resources
from pathlib import Path
from typing import Any

from swarmp2p.adapters.migration.settings import AppDescription
from swarmp2p.adapters.migration.site_files import NODE_CONFIG_FILE
from swarmp2p.common.child_environment import environment_without_node_secrets
from swarmp2p.common.extras import require_package_extra_installed
from swarmp2p.common.file_names import DRAFT_MANIFEST_FILE, TRAINING_SCRIPT_DIR, TRAINING_SCRIPT_FILE
from swarmp2p.common.toml_output import toml_string
from swarmp2p.control.terms.metric_direction import known_direction
from swarmp2p.control.terms.summary import SWARM_PURPOSE_PLACEHOLDER_PREFIX
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.untrusted_toml import parse_untrusted_toml
from swarmp2p.ml.merge.registry import rule_from_draft
from swarmp2p.programs.project_dir import DATA_DIR

APP_DIR = f"{TRAINING_SCRIPT_DIR}/app"
COPIED_SUFFIXES = (".py", ".toml", ".yaml", ".yml", ".md")
"""The kinds of files that are copied. Partners receive all of them, so files that may hold data are left out."""
ROUND_SECONDS = 60
HINT_BY_STARTUP_ERROR = {
    r"(named|from|module) 'flwr[.']": "The installed Flower no longer has that name. Import its replacement instead.",
    r"ModuleNotFoundError": "Install that package in the same environment as swarmp2p.",
    r"ImportError": "Install the version of that package that the app was written for.",
    r"(?s)node_config\[.*KeyError": "Set that key in data/node_config.toml, both in the app's directory and at each site.",
    r"FileNotFoundError|Connect\w*Error|URLError|OfflineMode": (
        "The app loads data before it trains. Provide that data on this machine, and later in data/ at every site."
    ),
    "": "Check that the app runs on this machine, in the same environment as swarmp2p.",
}

_DESCRIBE_PROGRAM = """
import json, pathlib, sys
from swarmp2p.adapters.migration.settings import write_description
from {module} import {function}
file, arguments = pathlib.Path(sys.argv[1]), json.loads(sys.argv[2])
write_description(lambda: {function}(*arguments), file)
"""


@dataclass(frozen=True, slots=True)
class MigratedProject:
    """The contents of a new project's files by path, and notes for the user."""

    files: dict[str, str | bytes]
    notes: tuple[str, ...]


def migrate_flower_app(folder: Path, app: Path, run_config: str, *, ignore_sampling: bool = False) -> MigratedProject:
    """Return the project `folder` for the Flower app in `app`. `run_config` has pairs such as `rounds=5 mode="fast"`.

    `ignore_sampling` has no effect, because sampling only causes a notice.

    Raises:
        ConfigError: If Flower is missing, or a swarm cannot run the app.
    """
    require_package_extra_installed("flower", "flwr")
    app, overrides = app.resolve(), parse_run_config(run_config)
    description = _describe("flower.app", "describe_flower_app", app, [str(app), overrides])
    options = {"run_config": overrides, "compare_instructions": True}
    script = _training_script("flower", "run_flower_app", "Flower app", ["app"], options)
    return _build_project(folder, app, description, script, "flower")


def migrate_nvflare_job(folder: Path, script: Path, arguments: str, *, ignore_sampling: bool) -> MigratedProject:
    """Return the project `folder` for an NVIDIA FLARE job. `script` is the job script, or its client script.

    Raises:
        ConfigError: If NVIDIA FLARE is missing, or a swarm cannot run the job.
    """
    require_package_extra_installed("nvflare", "nvflare")
    script = script.resolve()
    job = script if re.search(rb"Recipe\b|FedJob\b", script.read_bytes()) else script.with_name("job.py")
    if not job.is_file():
        raise ConfigError(
            f"{script.name} has no job.py beside it, so the initial model and the aggregation are unknown.",
            "Pass the script that creates the job's recipe. docs/guides/training/migrate-from-nvflare.md has an example.",
        )
    description = _describe("nvflare.job", "describe_nvflare_job", job.parent, [str(job), arguments, ignore_sampling])
    if script != job and Path(str(description.script)).resolve() != script:
        raise ConfigError(
            f"job.py runs the client script {Path(str(description.script)).name}, not {script.name}.",
            "Pass the job script that runs it, or select it with --job-args.",
        )
    options = {"arguments": arguments, "ignore_sampling": ignore_sampling}
    text = _training_script("nvflare", "run_nvflare_job", "NVIDIA FLARE job", ["app", job.name], options)
    return _build_project(folder, job.parent, description, text, "nvflare")


def parse_run_config(text: str) -> dict[str, Any]:
    """Parse the pairs of `--run-config`, whose values are written as in TOML.

    Raises:
        ConfigError: If the text is not a list of such pairs.
    """
    pair = r"""[^\s=]+=(?:"[^"]*"|'[^']*'|\S+)"""
    try:
        if not re.sub(pair, "", text).strip():
            return dict(
                json.loads(json.dumps(parse_untrusted_toml("\n".join(re.findall(pair, text))), allow_nan=False))
            )
    except (TypeError, ValueError):
        pass
    raise ConfigError(
        f"Invalid value for --run-config: {text!r}.",
        """Write KEY=VALUE pairs with quotes around strings, for example: --run-config 'local-epochs=2 penalty="l1"'""",
    )


def _describe(module: str, function: str, app: Path, arguments: Sequence[Any]) -> AppDescription:
    """Call an adapter's function that inspects an app. The app runs in another process and a temporary directory."""
    program = _DESCRIBE_PROGRAM.format(module=f"swarmp2p.adapters.{module}", function=function)
    with tempfile.TemporaryDirectory() as temporary:
        file, directory = Path(temporary, "description.json"), Path(temporary, "app")
        directory.mkdir()
        for path in app.iterdir():
            (directory / path.name).symlink_to(path)
        done = subprocess.run(
            [sys.executable, "-P", "-c", program, str(file), json.dumps(arguments)],
            cwd=directory, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False,
            env=environment_without_node_secrets(),
        )  # fmt: skip
        if not file.exists():
            output = "\n".join(done.stdout.decode(errors="replace").splitlines()[-15:])
            raise ConfigError(
                f"The app in {app} failed before it started to train:\n{output}\n",
                suggest_startup_fix(output),
            )
        document = json.loads(file.read_text(encoding="utf-8"))
    if "problem" in document:
        raise ConfigError(document["problem"], document["hint"])
    return AppDescription(**document)


def suggest_startup_fix(output: str) -> str:
    """Return the hint for the last lines that an app printed before it failed."""
    return next(hint for pattern, hint in HINT_BY_STARTUP_ERROR.items() if re.search(pattern, output))


def _training_script(package: str, function: str, kind: str, path: Sequence[str], options: Mapping[str, Any]) -> str:
    arguments = [" / ".join(["Path(__file__).parent", *map(toml_string, path)])]
    arguments += [f"{name}={value!r}" for name, value in options.items() if value]
    comment = "# Each update includes a hash of the strategy's training instructions, which the members compare.\n"
    return (
        f'"""Runs the {kind} in app/. It reads data/, writes to results/, and has no network access."""\n\n'
        f"from pathlib import Path\n\nfrom swarmp2p.adapters.{package} import {function}\n\n"
        f"{comment if options.get('compare_instructions') else ''}{function}({', '.join(arguments)})\n"
    )


def _build_project(folder: Path, app: Path, description: AppDescription, script: str, extra: str) -> MigratedProject:
    paths = [path.relative_to(app) for path in list_app_files(app)]
    copied = {path: (app / path).read_bytes() for path in paths if _is_copied(path)}
    metric = guess_metric([code for path, code in copied.items() if path.suffix == ".py"], description.metric)
    maximize = description.maximize if metric == description.metric else known_direction(metric)
    name, templates = folder.absolute().name, resources.files("swarmp2p.project.templates")
    draft, readme, requirements = (
        templates.joinpath(file).read_text(encoding="utf-8")
        for file in ("draft_migrated.toml", "README_migrated.md", "requirements.txt")
    )
    min_updates = rule_from_draft(description.rule).min_updates
    draft = draft.format(
        name=toml_string(name),
        purpose=f"{SWARM_PURPOSE_PLACEHOLDER_PREFIX}, on what data, and what for.",
        rounds=description.rounds,
        seconds=ROUND_SECONDS,
        source=description.source,
        rule=description.rule,
        metric=toml_string(metric),
        direction="" if maximize is None else f", direction = {toml_string('maximize' if maximize else 'minimize')}",
    )
    files: dict[str, str | bytes] = {
        **{f"{APP_DIR}/{path.as_posix()}": content for path, content in copied.items()},
        f"{TRAINING_SCRIPT_DIR}/{TRAINING_SCRIPT_FILE}": script,
        f"{TRAINING_SCRIPT_DIR}/requirements.txt": requirements,
        DRAFT_MANIFEST_FILE: draft,
        "README.md": readme.format(name=name, extra=extra),
    }
    notes = [
        f"{description.source} becomes the aggregation rule {description.rule}, for {description.rounds} rounds.",
        _describe_metric(metric, maximize),
        *description.notes,
    ]
    if min_updates > 2:
        notes.append(
            f"This rule needs {min_updates} members in each round. Before you open a swarm, set rounds.min_updates in "
            f"{DRAFT_MANIFEST_FILE} to at least {min_updates}."
        )
    if left_out := [path.as_posix() for path in paths if path not in copied]:
        notes.append(
            f"Not copied: {', '.join(left_out[:5])}{f' and {len(left_out) - 5} more' * (len(left_out) > 5)}. Put data "
            f"in {DATA_DIR}/, and files that all members need in {APP_DIR}/."
        )
    return MigratedProject(files, tuple(notes))


def list_app_files(app: Path) -> Iterator[Path]:
    """Yield an app's files, without hidden files, bytecode, virtual environments and swarmp2p projects."""
    for directory, subdirectories, names in os.walk(app):
        subdirectories[:] = sorted(
            name
            for name in subdirectories
            if not name.startswith((".", "__pycache__"))
            and not any(Path(directory, name, marker).exists() for marker in ("pyvenv.cfg", DRAFT_MANIFEST_FILE))
        )
        yield from (Path(directory, name) for name in sorted(names) if not name.startswith("."))


def _is_copied(path: Path) -> bool:
    if path == Path(DATA_DIR, NODE_CONFIG_FILE):
        return False
    return path.suffix in COPIED_SUFFIXES or path.name in ("LICENSE", "NOTICE")


def _describe_metric(metric: str, maximize: bool | None) -> str:
    if maximize is None:
        return f'The metric is {metric}. Add direction = "maximize" or "minimize" to it in {DRAFT_MANIFEST_FILE}.'
    return (
        f"The best model is the one with the {'highest' if maximize else 'lowest'} {metric}. To use another metric, "
        f"edit {DRAFT_MANIFEST_FILE}."
    )


def guess_metric(sources: Sequence[bytes], declared: str | None = None) -> str:
    """Guess the main metric from an app's source code, because `new` cannot run the client without a site's data.

    The candidates are the dictionary keys in the evaluation functions. A wrong guess is reported in the first round.
    """
    strings, in_handlers, in_functions = set[object](), list[str](), list[str]()
    for source in sources:
        try:
            nodes = [*ast.walk(ast.parse(source))]
        except (SyntaxError, ValueError):
            continue
        strings |= {node.value for node in nodes if isinstance(node, ast.Constant)}
        for function in (node for node in nodes if isinstance(node, ast.FunctionDef)):
            if any(".evaluate(" in ast.unparse(decorator) for decorator in function.decorator_list):
                in_handlers += _dictionary_keys(function)
            elif "evaluate" in function.name:
                in_functions += _dictionary_keys(function)
    if declared is not None and declared in strings:
        return declared
    keys = [key for key in in_handlers or in_functions if key not in ("num-examples", "metrics")]
    preferred = [key for pattern in ("acc|auc", "loss") for key in keys if re.search(pattern, key, re.IGNORECASE)]
    others = keys if in_handlers or declared else []  # A NumPyClient always reports a loss.
    return next(iter(preferred or others), declared or "loss")


def _dictionary_keys(function: ast.FunctionDef) -> list[str]:
    keys = [key for node in ast.walk(function) if isinstance(node, ast.Dict) for key in node.keys]
    return [key.value for key in keys if isinstance(key, ast.Constant) and isinstance(key.value, str)]
