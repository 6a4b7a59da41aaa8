"""The part of `REVIEW.md` that says what the training script can reach, generated from the plan of its sandbox."""

import os
from collections import Counter
from collections.abc import Iterable, Iterator

from swarmp2p.common.file_names import PEER_HOME_DIR
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.ml.tabular.site_schema import APPTAINER
from swarmp2p.programs.project_dir import DATA_DIR, RESULTS_DIR
from swarmp2p.project.reviews.markdown import code_span
from swarmp2p.sandbox import launch_plan, seccomp
from swarmp2p.sandbox.data_symlinks import is_within_directories
from swarmp2p.sandbox.dry_run import TrainingScriptRunner
from swarmp2p.sandbox.limits import RESOURCE_LIMIT_DEFINITIONS
from swarmp2p.sandbox.pretrained_models import read_model_list
from swarmp2p.sandbox.requirements import CPU_REQUIREMENTS_FILE, REQUIREMENTS_FILE, read_pinned_requirements

MAX_SYMLINK_TABLE_ROWS = 40
_PATH_TABLE_HEADER = ("| Path | Access | Description |", "|---|---|---|")


def sandbox_section(runner: TrainingScriptRunner, program: TrainingScriptBundle) -> list[str]:
    """Describe what the training script can reach, as lines of Markdown without a heading.

    Nothing is installed or run. The text depends only on the installation, the folder's path and `data/own.toml`. Every
    mount has a row, except for `/` (which is empty), the entries of `/dev` and `/proc`, the covers over hidden paths, and
    the targets of links in `data/` (see `data_symlink_section`).

    Raises:
        ConfigError: The sandbox settings in `data/own.toml` or the script's requirements are invalid.
    """
    if not runner.sandboxed:
        return [
            "**The training script runs without a sandbox** (`--no-sandbox`). It can read and change every file that this"
            f" user can, including the key in `{PEER_HOME_DIR}/`. It can reach the network, and no resource limit applies.",
            "",
            *_describe_launcher(runner),
        ]
    has_models = bool(read_model_list(program.files))
    sandbox = launch_plan.plan_sandbox(runner.folder, runner.home, has_models=has_models)
    has_packages = any(read_pinned_requirements(program, name) for name in (REQUIREMENTS_FILE, CPU_REQUIREMENTS_FILE))
    return [
        *_describe_launcher(runner),
        f"The training script runs in {'an Apptainer' if sandbox.site.engine == APPTAINER else 'a bubblewrap'} sandbox"
        " without privileges. It has a private loopback interface and no"
        " other network interface, and it sees no other process of this machine. It can read and write only these paths,"
        f" and can read the targets of links that this site puts in `{DATA_DIR}/`:",
        "",
        *_PATH_TABLE_HEADER,
        *(_path_access_table_row(mount.path, mount.reason, writable=mount.writable) for mount in sandbox.mounts),
        "",
        f"This member's key and the rest of `{PEER_HOME_DIR}/` are hidden even if one of these paths contains "
        f"them. Before each"
        f" start, `{DATA_DIR}/`, its link targets and the added paths are searched for other swarms' keys, "
        f"well-known password"
        " files, sockets and pipes, which are hidden too. A Unix socket that is created there later is blocked only if the"
        " kernel supports Landlock version 9.",
        "",
        f"Output files are copied to `{RESULTS_DIR}/` without links, devices or execute permissions. "
        f"{'After' if has_models else 'Before'} approval, the training script gets a test run on one batch in this "
        f"sandbox, and everything that it writes{' or installs' * has_packages} is then deleted.",
        "",
        *_describe_environment_variables(sandbox, has_models),
        *_describe_syscall_restrictions(sandbox),
        *_describe_resource_limits(sandbox),
        *_describe_apptainer(sandbox),
    ]


def _describe_launcher(runner: TrainingScriptRunner) -> Iterator[str]:
    if not runner.launcher_command:
        return
    yield (
        f"**The training script runs as a cluster job**, which this site submits with"
        f" {code_span(runner.launcher_command[0])}. The node and its network connections stay on this machine. The script's"
        " output and messages pass through the launcher, and models pass through the shared file system. The job runs as"
        " this user, and the scheduler receives the node's environment variables, except for `SWARMP2P_*`."
    )
    yield ""
    if runner.sandboxed:
        yield (
            "The sandbox is built on the compute node, so “this machine” means the compute node in the rest of this"
            " section. The table was generated on the node's machine, and the compute node's system and library"
            " directories may differ. The script also gets the compute node's GPU devices"
            f" ({_join_as_inline_code(launch_plan.GPU_DEVICE_PATTERNS)}) and, if there are any, can read `/sys`."
        )
        yield ""


def _describe_apptainer(sandbox: launch_plan.SandboxPlan) -> Iterator[str]:
    if sandbox.site.engine == APPTAINER:
        yield (
            "**Apptainer.** The container has no image with software of its own. Besides the paths above, Apptainer"
            " provides `/etc/hostname`, a private `/dev/mqueue` and a copy of `/etc/resolv.conf`, and its administrator's"
            " configuration can add more. `/tmp` is a private directory on the disk that holds"
            f" `{PEER_HOME_DIR}/`. It counts as output, and the limit on the size of /tmp does not apply."
        )
        yield ""


def data_symlink_section(runner: TrainingScriptRunner) -> list[str]:
    """Describe what the script can read through links in `data/`, in at most `MAX_SYMLINK_TABLE_ROWS` rows.

    Returns:
        Lines of Markdown, or an empty list if no link leads out of `data/` or there is no sandbox.

    Raises:
        ConfigError: The sandbox settings are invalid, or there are too many links to mount.
    """
    if not runner.sandboxed:
        return []
    view = launch_plan.plan_sandbox(runner.folder, runner.home).scan()
    rows = dict.fromkeys(view.targets, "The target of a symbolic link")
    for path in view.targets - view.link_counts.keys():
        count = sum(links for target, links in view.link_counts.items() if is_within_directories(target, {path}))
        rest = "**including files that are not linked**" if path in view.widened else "and nothing else"
        rows[path] = f"A directory with the targets of {count:,} links, {rest}"
    groups = Counter(rows.keys())
    while len(groups) > MAX_SYMLINK_TABLE_ROWS:
        depth, merged = max(path.count("/") for path in groups), Counter[str]()
        for path, count in groups.items():
            merged[os.path.dirname(path) if path.count("/") == depth else path] += count
        groups = merged
    for path, count in groups.items():
        if path not in rows:
            widened_count = sum(is_within_directories(directory, {path}) or path == "/" for directory in view.widened)
            rest = (
                f", of which {widened_count:,} are directories **including files that are not linked**"
                if widened_count
                else ""
            )
            rows[path] = f"Only {count:,} linked files or directories below this directory{rest}"
    lines = []
    if groups:
        lines += [
            f"Symbolic links in `{DATA_DIR}/` currently let the training script read these paths too:",
            "",
            *_PATH_TABLE_HEADER,
        ]
        lines += [*(_path_access_table_row(path, rows[path]) for path in sorted(groups)), ""]
    if view.unavailable:
        examples = _join_as_inline_code(sorted(view.unavailable)[:10])
        lines += [
            f"The script cannot read {len(view.unavailable):,} of the links or directories, such as {examples}.",
            "",
        ]
    return lines


def _join_as_inline_code(names: Iterable[str]) -> str:
    return ", ".join(map(code_span, names))


def _path_access_table_row(path: str, reason: str, *, writable: bool = False) -> str:
    return f"| {code_span(path)} | {'read-write' if writable else 'read-only'} | {reason} |"


def _describe_environment_variables(sandbox: launch_plan.SandboxPlan, has_models: bool) -> Iterator[str]:
    node_variables = sorted(
        [*launch_plan.FIXED_ENV_VARS, *launch_plan.SANDBOX_ONLY_ENV_VARS, *launch_plan.ENV_VAR_NAMES_SET_AT_LAUNCH]
        + ["HF_HUB_CACHE"] * has_models
    )
    yield (
        f"**Environment variables.** The node sets {_join_as_inline_code(node_variables)}. It passes on "
        f"{_join_as_inline_code(launch_plan.INHERITED_ENV_VAR_PATTERNS)} if they"
        f" are set, except for names that match {_join_as_inline_code(launch_plan.WITHHELD_ENV_VAR_PATTERNS)}. This site adds"
        f" {_join_as_inline_code(sandbox.site.variables) or 'none'}. No other variable reaches the script."
    )
    yield ""


def _describe_syscall_restrictions(sandbox: launch_plan.SandboxPlan) -> Iterator[str]:
    if sandbox.architecture is None:
        yield from ("**System calls are not filtered**, because swarmp2p has no filter for this type of processor.", "")
        return
    yield from ("**System calls.** A seccomp filter blocks these calls:", "")
    yield from (
        f"* For {purpose}: {_join_as_inline_code(calls)}." for purpose, calls in seccomp.BLOCKED_SYSCALLS.items()
    )
    yield from (f"* Partially blocked: {'; '.join(seccomp.SYSCALL_RESTRICTION_DESCRIPTIONS)}.", "")


def _describe_resource_limits(sandbox: launch_plan.SandboxPlan) -> Iterator[str]:
    trial, training = sandbox.limits(trial=True), sandbox.limits(trial=False)
    yield (
        "**Resource limits.** The node measures memory, processes and output periodically, so a script can exceed those"
        " limits briefly before it is stopped. Processor time and GPU memory are not limited."
    )
    yield from ("", "| Limit | Before approval | In training |", "|---|---|---|")
    for key, limit in RESOURCE_LIMIT_DEFINITIONS.items():
        yield f"| The {limit.subject} | {trial.describe(key)} | {training.describe(key)} |"
    yield ""
