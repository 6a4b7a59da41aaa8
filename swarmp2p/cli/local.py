"""Commands that run on a single machine: `new`, `demo`, `simulate` and `bench`."""

import runpy
import shutil
import signal
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from swarmp2p.apps.demo.options import AGGREGATOR_CRASH_POINTS, SIMULATED_CRASH_ROUND, DemoOptions
from swarmp2p.cli import options
from swarmp2p.cli.console import echo
from swarmp2p.cli.migration import NewProjectOptions, migration_options
from swarmp2p.cli.program_kinds import kind_in, kind_to_draft
from swarmp2p.cli.simulation import SimulationOptions, simulate_learner
from swarmp2p.cli.statistics import exact_option, refuse_exact_option
from swarmp2p.cli.table_codes import ask_about_codes
from swarmp2p.common.extras import require_package_extra_installed
from swarmp2p.common.file_names import PEER_HOME_DIR, TRAINING_SCRIPT_DIR
from swarmp2p.common.files import write_text
from swarmp2p.common.home import KEY_FILE
from swarmp2p.common.identity import Key, save_key
from swarmp2p.common.interrupts import run_with_safe_interrupts
from swarmp2p.core.errors import ConfigError
from swarmp2p.programs.project_dir import DATA_DIR, RESULTS_DIR, SIMULATED_RESULTS_DIR, ProjectDir
from swarmp2p.project.script_drafts import BOOSTING_TEMPLATE, REQUIRED_MODULE_BY_FRAMEWORK, TABULAR_DATA_FRAMEWORKS


@click.command("new")
@click.argument("folder", type=options.DIRECTORY_PATH_TYPE)
@click.option(
    "--for",
    "framework",
    type=click.Choice([*REQUIRED_MODULE_BY_FRAMEWORK, "statistics"]),
    help="Machine learning framework to generate the training script for, or statistics for built-in analyses of the "
    "--data table, which need no script.  [default with --data: a linear model with boosted trees]",
)
@click.option(
    "--data",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help=f"Tabular data file to train on. The command writes a description of its columns to data.toml. Supported "
    f"frameworks: {', '.join(TABULAR_DATA_FRAMEWORKS)}, statistics.",
)
@click.option("--label", metavar="COLUMN", help="Column of the --data table to predict.  [default: the last column]")
@migration_options
def new_command(
    folder: Path, framework: str | None, data: Path | None, label: str | None = None, **migration: Any
) -> None:
    """Create a project folder with a ready-to-run training script.

    The script trains on your table (--data) or on synthetic data. Add your own data loading and model to
    program/train.py in FOLDER, and set the swarm's configuration in draft.toml. The generated README.md describes the
    next steps. With --from-flower or --from-nvflare, the project runs your existing app instead.
    """
    if data is None and label is not None:
        raise click.UsageError("--label requires --data. Pass the table that contains the label column with --data.")
    if folder.is_dir() and any(folder.iterdir()):
        raise ConfigError(f"The directory {folder} is not empty.", "Choose a new or empty directory for the project.")
    if data is not None and not (framework or migration["from_flower"] or migration["from_nvflare"]):
        framework = BOOSTING_TEMPLATE
    request = NewProjectOptions(folder, framework, data, label, **migration)
    texts, notes = kind_to_draft(request).draft(request)
    _create_project(folder, texts, data, notes)


def _create_project(folder: Path, texts: Mapping[str, str | bytes], data: Path | None, notes: tuple[str, ...]) -> None:
    """Create a project directory with a new key and the given files, and print `notes` and the next step.

    This is atomic unless the directory already exists.
    """
    ignored = f"{PEER_HOME_DIR}/\n{DATA_DIR}/\n{RESULTS_DIR}/\n{SIMULATED_RESULTS_DIR}/\n"
    texts = {**texts, ".gitignore": ignored + str(texts.get(".gitignore", ""))}
    staging = folder if folder.exists() else folder.with_name(f".{folder.name}.part")
    if staging != folder:
        shutil.rmtree(staging, ignore_errors=True)
    save_key(Key.generate(), staging / PEER_HOME_DIR / KEY_FILE)
    for subdirectory in (TRAINING_SCRIPT_DIR, DATA_DIR):
        (staging / subdirectory).mkdir()
    for file, text in texts.items():
        if isinstance(text, bytes):
            (staging / file).parent.mkdir(parents=True, exist_ok=True)
            (staging / file).write_bytes(text)
        else:
            write_text(staging / file, text)
    if data is not None:
        ProjectDir(staging).link_data(data)
    if staging != folder:
        staging.rename(folder)
    for note in notes:
        echo(note)
    ask_about_codes(ProjectDir(folder.resolve()))
    echo(f"Created the project {folder}. To try it, run: cd {folder} && swarmp2p simulate")


def _parse_chain_name_or_url(text: str) -> str:
    if text not in ("embedded", "anvil") and not text.startswith(("http://", "https://")):
        raise ValueError(
            f"{text} is not a supported blockchain. Use embedded, anvil, or a URL that begins with http:// or https://"
        )
    return text


@click.command("demo")
@click.option("--peers", type=options.IntegerRange(2, 16), default=4, metavar="N", help="Number of peers to run.")
@click.option(
    "--rounds", type=options.IntegerRange(1, 10_000), default=40, metavar="N", help="Number of training rounds."
)
@click.option(
    "--leaders",
    type=options.IntegerRange(1, 16),
    default=16,
    metavar="N",
    help="Maximum number of aggregators (leaders) per round. Each aggregates one slice of the model.",
)
@click.option(
    "--hidden",
    type=options.IntegerRange(1, 1 << 20),
    default=64,
    metavar="N",
    help="Number of units in the hidden layer. 65536 units make a 19 MB model.",
)
@click.option(
    "--kill",
    type=click.Choice(("leader", "peer")),
    help="Kill an aggregator (leader) or an ordinary peer with SIGKILL, and restart it two rounds later. Requires --at.",
)
@click.option(
    "--at",
    type=click.Choice((*AGGREGATOR_CRASH_POINTS, "train")),
    help=f"Step at which --kill crashes a peer. The crash happens in training round {SIMULATED_CRASH_ROUND}.",
)
@click.option(
    "--seed",
    type=options.IntegerRange(0, 2**31),
    default=0,
    metavar="N",
    help="Random seed for the data, initial weights, batches and keys.",
)
@click.option(
    "--chain",
    type=options.ParserBackedClickType("chain", _parse_chain_name_or_url),
    default="embedded",
    help="Blockchain to use: embedded, anvil, or the RPC URL of a node.",
)
@click.option("--torch", is_flag=True, help="Train in PyTorch instead of NumPy.")
@click.option(
    "--secure-aggregation",
    "masked",
    is_flag=True,
    help="Use secure aggregation, so that members see only the sum of the updates.",
)
@click.option("--swarm-only", is_flag=True, help="Skip the local-only and centralized training baselines.")
@click.option(
    "--json", type=options.OUTPUT_FILE_TYPE, metavar="FILE", help="Write the demo's measurements to FILE as JSON."
)
@click.option(
    "--folder",
    type=options.DIRECTORY_PATH_TYPE,
    help="Directory in which to keep the peers' home directories, logs and swarm.toml.  [default: a temporary directory]",
)
def demo_command(**kwargs: Any) -> int:
    """Run a demo swarm that learns to classify handwritten digits.

    The demo starts a local blockchain and four peers, each a separate process with its own key, directory and port.
    Each peer has data for at most three of the ten digits, but after 40 rounds the aggregated model recognizes all ten.
    If you kill a peer's process during the run, it is restarted two rounds later. In a source checkout, `make demo
    ARGS="..."` runs the same demo.

    \b
    Examples:
      swarmp2p demo --rounds 10
      swarmp2p demo --hidden 65536 --leaders 4 --rounds 10 --kill leader --at claim
      swarmp2p demo --folder demo    # keeps demo/peer0.log and demo/swarm.toml
    """
    demo_options = DemoOptions(**kwargs)
    validate_demo_options(demo_options)
    # Both signals shut the demo down without leaving a process behind, even if SIGINT was ignored, as it is for a shell
    # script's background job.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
    require_package_extra_installed("demo", "eth", "eth_bloom", "sklearn", "rich")
    if demo_options.torch:
        require_package_extra_installed("torch", "torch")

    from swarmp2p.apps.demo.run import run_demo

    if (code := run_with_safe_interrupts(run_demo, demo_options)) == 0:
        echo("To use your own data and model, run `swarmp2p new FOLDER --for sklearn` (or torch, keras, …).")
    return code


def validate_demo_options(demo_options: DemoOptions) -> None:
    """Raise `click.UsageError` if the options of `swarmp2p demo` conflict or its folder holds an earlier run."""
    if (demo_options.kill is None) != (demo_options.at is None):
        raise click.UsageError("--kill and --at must be used together.")
    if demo_options.kill == "leader" and demo_options.at == "train":
        raise click.UsageError(
            "--kill leader cannot be used with --at train, because a round has no aggregators (leaders) until "
            "training ends. Use --kill peer --at train."
        )
    if demo_options.kill == "peer" and demo_options.at != "train":
        raise click.UsageError(
            "--kill peer supports only --at train. To simulate a crash at another step of the round, use --kill leader."
        )
    if demo_options.kill and demo_options.rounds < SIMULATED_CRASH_ROUND + 3:
        raise click.UsageError(
            f"--kill requires --rounds {SIMULATED_CRASH_ROUND + 3} or more, because the killed process is "
            f"restarted two rounds later."
        )
    if demo_options.masked and demo_options.peers < 3:
        raise click.UsageError(
            "--secure-aggregation requires at least 3 peers. With two, each could derive the other's update from the sum."
        )
    if demo_options.folder is not None and (demo_options.folder / "peer0").exists():
        raise click.UsageError(
            f"--folder {demo_options.folder} contains an earlier demo run. Remove it, or choose another directory."
        )


@click.command("simulate")
@click.argument("learner", metavar="[MODULE:LEARNER]", required=False)
@click.option(
    "--data",
    metavar="MODULE:DATA",
    help="Dataset to partition among the simulated members, or a function that returns it.",
)
@click.option(
    "--members",
    type=options.IntegerRange(1),
    help="Number of simulated members.  [default: 10, 3 for statistics and the default table model, or the number that "
    "--partition defines]",
)
@click.option("--rounds", type=options.IntegerRange(1), default=50, help="Number of training rounds.")
@click.option(
    "--sync-interval",
    type=options.IntegerRange(1),
    default=20,
    help="Number of local training batches between two aggregations.",
)
@click.option(
    "--partition",
    metavar="TEXT",
    help='How to partition the data among members, such as "by_label;alpha=0.1".  [default: equal]',
)
@click.option(
    "--rule",
    default="weighted_mean",
    help="Aggregation rule. Accepts the same values as the setting `rule` in the [merge] section of swarm.toml.",
)
@click.option(
    "--apply",
    default="replace",
    help="How members apply the aggregated model to their local model. Accepts the same values as the setting "
    "`apply` in the [merge] section of swarm.toml.",
)
@click.option(
    "--codec", metavar="NAME", help="Encoding of updates, such as plain.  [default: int8 for neural networks]"
)
@click.option(
    "--draft",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Draft of the swarm to preview. The other options take precedence over it. Requires MODULE:LEARNER.",
)
@click.option(
    "--method", metavar="TEXT", help="Local training method: fedavg, auto, fedprox, scaffold, ditto or fedbn."
)
@click.option(
    "--overlap",
    is_flag=True,
    help="Let members keep training while a round is being aggregated, as they would on slow networks.",
)
@click.option(
    "--swarm-size",
    type=options.IntegerRange(1),
    help="Simulate nested swarms: group the members into inner swarms of this size, whose models are then aggregated.",
)
@click.option(
    "--inner-rounds",
    type=options.IntegerRange(1),
    default=1,
    help="With --swarm-size, the number of rounds that each group of members trains before the groups' models "
    "are aggregated.",
)
@click.option(
    "--inner-rule",
    default="weighted_mean",
    help="Aggregation rule used within each group of members (inner swarm) that --swarm-size creates.",
)
@click.option(
    "--compare",
    is_flag=True,
    help="Also train two baselines: each member on its own data, and one model on the pooled data.",
)
@click.option(
    "--leave-one-out",
    is_flag=True,
    help="Also train without each member in turn, and test that model on the test data of the member that was left out.",
)
@click.option(
    "--processes",
    type=options.IntegerRange(1),
    default=1,
    help="Number of processes that train in parallel. In a project folder, the default is the number of CPU cores.",
)
@click.option(
    "--gpus",
    metavar="all|N,N,…",
    help="GPUs over which to spread the members. In a project folder, the default is all GPUs.",
)
@click.option(
    "--ray", metavar="ADDRESS", help="Run the learners on the Ray cluster at ADDRESS. Requires MODULE:LEARNER."
)
@click.option("--seed", type=options.IntegerRange(0), default=0, help="Random seed for the simulation.")
@click.option(
    "--plot",
    "figure",
    type=options.OUTPUT_FILE_TYPE,
    metavar="FILE",
    help="Plot the learning curves to FILE (.pdf, .svg or .png).",
)
@click.option(
    "--export",
    type=options.OUTPUT_FILE_TYPE,
    metavar="FILE",
    help="Write the model that a real swarm would export to FILE.",
)
@click.option(
    "--export-best",
    type=options.OUTPUT_FILE_TYPE,
    metavar="FILE",
    help="Write the model that the members choose as the best to FILE.",
)
@click.option(
    "--metric",
    metavar="NAME",
    help="Metric by which the members choose the best model. Requires MODULE:LEARNER.  [default: the first one]",
)
@click.option(
    "--maximize/--minimize",
    default=None,
    help="Whether higher or lower values of the metric are better.  [default: judged by the metric's name]",
)
@click.option("--target", type=float, metavar="VALUE", help="Stop when the metric reaches this value.")
@click.option(
    "--early-stopping",
    type=options.IntegerRange(0),
    metavar="PATIENCE",
    help="Stop after this many models without improvement.  [default: never, or the project's `patience`]",
)
@options.sandbox_options
@options.csv_output_option
@options.json_output_option
@exact_option
def simulate_command(
    learner: str | None, data: str | None, figure: Path | None, export: Path | None, csv_file: Path | None, as_json: bool,
    unconfined: bool, patience: float, exact: bool, export_best: Path | None, metric: str | None, maximize: bool | None,
    early_stopping: int | None, **settings: Any,
) -> None:  # fmt: skip
    """Simulate a swarm on this machine, without any networking.

    No blockchain is needed, and the models are aggregated by the same code as in a real swarm.

    In a project folder, each member runs the training script in its own process, on one partition of the data. The
    number of rounds, the sync interval, the metric and the aggregation settings come from the project's configuration,
    unless you override them.

    In a project with built-in analyses (analysis.toml), the command splits your table among three simulated sites,
    prints the results, and writes the report to simulated/report/.

    Outside a project folder, pass MODULE:LEARNER, a class or function that is called once per member with that member's
    partition of --data. LEARNER must return an object with the methods train(interval), evaluate(), get_weights() and
    set_weights(weights). MODULE is searched for in the current directory first.

    Press Ctrl-C to stop early and see the results so far.
    """
    if figure is not None:
        require_package_extra_installed("plot", "matplotlib")
    if learner is None and data is not None:
        raise click.UsageError(
            "--data requires MODULE:LEARNER. A project's training script loads its own data, so omit --data to "
            "simulate that script."
        )
    if learner is None and settings["ray"] is not None:
        raise click.UsageError(
            "--ray requires MODULE:LEARNER, because a project's data and sandbox exist only on this machine. See "
            "docs/guides/advanced/simulate-at-scale.md."
        )
    if learner is None and metric is not None:
        raise click.UsageError("--metric requires MODULE:LEARNER. In a project folder, set the metric in draft.toml.")
    if learner is None and settings["draft"] is not None:
        raise click.UsageError("--draft requires MODULE:LEARNER. A project folder has its own draft.toml.")
    source = click.get_current_context().get_parameter_source
    if learner is not None and source("patience") is ParameterSource.COMMANDLINE:
        echo(
            "Warning: --timeout applies only to a project's training script. To stop "
            "when the model no longer improves, pass --early-stopping.",
            err=True,
        )
    for name in ("rounds", "sync_interval", "rule", "apply", "overlap", "processes"):
        if source(name) is ParameterSource.DEFAULT:  # A default must not override the draft.
            del settings[name]
    settings |= {"metric": metric, "maximize": maximize, "patience": early_stopping}
    request = SimulationOptions(settings, figure, export, csv_file, as_json, unconfined, patience, exact, export_best)
    if learner is None:
        kind_in(Path()).simulate(request)
    else:
        refuse_exact_option(exact)
        simulate_learner(learner, data, request)


SUBPACKAGE_BY_BENCHMARK = {
    "round": "speed",
    "compare": "speed",
    "transfer": "speed",
    "merge": "speed",
    "privacy": "learning",
}
"""The subpackage of `benchmarks` that contains each benchmark."""


@click.command("bench", context_settings={"ignore_unknown_options": True, "allow_interspersed_args": False})
@click.argument("kind", type=click.Choice(tuple(SUBPACKAGE_BY_BENCHMARK)))
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
def bench_command(kind: str, arguments: tuple[str, ...]) -> None:
    """Run benchmarks of rounds, transfers and aggregation rules.

    `round` times a training round among real peers, and `compare` compares it with hivemind, Flower or NVIDIA FLARE.
    `transfer` compares file transfers with plain TLS, and `merge` times the aggregation rules. `privacy` measures what
    updates reveal about members' data.

    Each benchmark has its own options. For example, see `swarmp2p bench round --help`.

    This command requires a source checkout, because the benchmarks are in its benchmarks/ directory.
    """
    for folder in (Path.cwd(), Path(__file__).parents[2]):
        benchmark_path = folder / "benchmarks" / SUBPACKAGE_BY_BENCHMARK[kind] / kind
        if benchmark_path.with_suffix(".py").exists() or (benchmark_path / "__main__.py").exists():
            sys.path.insert(0, str(folder))
            sys.argv = [f"swarmp2p bench {kind}", *arguments]
            runpy.run_module(f"benchmarks.{SUBPACKAGE_BY_BENCHMARK[kind]}.{kind}", run_name="__main__", alter_sys=True)
            return
    raise ConfigError(
        "The benchmarks are not included in the installed package.",
        f"Run `swarmp2p bench {kind}` in a source checkout of swarmp2p.",
    )
