"""The `swarmp2p export` command, which writes a home's best or latest model to a file or a directory."""

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

import click
from click.core import ParameterSource

from swarmp2p.cli import options
from swarmp2p.cli.console import echo
from swarmp2p.cli.light_device import is_light, refuse_peer_options
from swarmp2p.cli.signing import print_result
from swarmp2p.cli.swarm_selection import is_project, require_existing_home
from swarmp2p.common.default_outputs import (
    foreign_file_error,
    install_output,
    is_foreign_file,
    record_written_file,
    staging_path,
)
from swarmp2p.common.experiment_names import list_earlier_model_sources
from swarmp2p.common.file_names import INITIAL_MODEL_FILE, TRAINING_SCRIPT_DIR
from swarmp2p.common.files import expand_user, require_safe_output_path
from swarmp2p.common.home import SAVED_MODELS_FOLDER
from swarmp2p.core.errors import ConfigError
from swarmp2p.programs.program_kinds import kind_of_model
from swarmp2p.programs.project_dir import DATA_DIR

if TYPE_CHECKING:
    from swarmp2p.control.terms.manifest import Manifest
    from swarmp2p.core.training_summary import ModelSummary
    from swarmp2p.reporting.model_export import ExportedModel

_MODEL_FILES_OF_PEER = (INITIAL_MODEL_FILE, "residual.safetensors")
_COMPLETE_MODEL_HINT = "To get the complete model, call `load_weights(HOME)` with this member's home directory."


@click.command("export")
@options.possibly_missing_manifest_argument
@options.peer_home_option
@click.option(
    "--ticket",
    type=options.INPUT_FILE_TYPE,
    help="File with a reader's ticket, with which the model is downloaded from the swarm. Later runs with the same --home "
    "do not need it.",
)
@click.option(
    "--out",
    type=options.OUTPUT_FILE_TYPE,
    default="model.safetensors",
    help="File to write the model to. It is replaced atomically, but without this option only if an export wrote it.",
)
@click.option(
    "--out-dir",
    type=click.Path(file_okay=False, path_type=Path),
    help="Directory to write instead of a file, for `from_pretrained` of Transformers or PEFT.",
)
@click.option("--latest", is_flag=True, help="Export the latest model, which is the default in a swarm without an end.")
@click.option("--best", is_flag=True, help="Export the best model, which is the default in any other swarm.")
@click.option(
    "--release",
    is_flag=False,
    flag_value="release",
    metavar="[NAME]",
    help="Export the release with this name, or the newest one. It may be from an earlier experiment.",
)
@click.option("--exact", is_flag=True, help="Export the exact totals of a statistical analysis. Do not publish them.")
@options.json_output_option
def export_command(
    manifest: Path,
    home: Path,
    out: Path,
    out_dir: Path | None,
    latest: bool,
    best: bool,
    exact: bool,
    as_json: bool,
    release: str | None = None,
    ticket: Path | None = None,
) -> int:
    """Write a merged model or a release to a safetensors file.

    The command reads only your home directory, so it needs no network and no running peer. It is also safe while your
    peer is running. The file has no state of the aggregation rule, and has tied tensors under all their names. It lacks
    any personal layers, and lists them in its header, so that `load_weights` does not take it for a complete model.

    A reader or a light device has no peer, so it downloads the model. The exit code is 75 if no member answers.

    With --out-dir, a Transformers model or a PEFT adapter is written together with its configuration.

    The output names the model's round and CID. A warning says if it is not the swarm's final model, because training
    has not ended or your home lacks a later model. With --json, the key `final` is false then.

    It also lists each member's part in the model, and warns if a site is mostly missing from it. If too few members
    validate, there is no best model, so the command writes the latest one and says so.
    """
    from swarmp2p.common.member_names import names_file, read_names
    from swarmp2p.core.contributions import Contribution, describe_shortfall
    from swarmp2p.core.training_summary import describe_uncounted_merges
    from swarmp2p.ml.boosting.model import Stage
    from swarmp2p.ml.merge.tensors import read_schema, validate_model_output_path
    from swarmp2p.ml.personal_layers import describe_missing_layers
    from swarmp2p.peer.files.role_file import KnownRoles
    from swarmp2p.peer.files.roster_file import read_roster_names
    from swarmp2p.peer.files.saved_models import names_release, read_default_model
    from swarmp2p.peer.hosting.invitees import read_invitees
    from swarmp2p.reporting.fit_stage import read_file_stage
    from swarmp2p.reporting.fitted_model import read_model_warnings
    from swarmp2p.reporting.model_export import export_model

    is_named = click.get_current_context().get_parameter_source("out") is ParameterSource.COMMANDLINE
    if out_dir and is_named:
        raise click.UsageError("Pass either --out or --out-dir.")
    if latest and best:
        raise click.UsageError("Pass either --latest or --best.")
    if release is not None and (latest or best or not names_release(release)):
        raise click.UsageError("Pass --release with the name of a release, and without --latest or --best.")
    if ticket is not None or is_light(None, expand_user(home), manifest):
        from swarmp2p.device.command import export_model as download_model

        refuse_peer_options(["out", "latest", "best", "release", "as_json"])
        which = release or ("latest" if latest else "best" if best else None)
        return download_model(ticket, expand_user(home), out if is_named else None, which, as_json=as_json)
    terms = _load_terms(manifest, home) if release is None else None
    require_existing_home(home)
    default = read_default_model(home) if terms is None else terms.default_model
    kind = release or ("latest" if latest else "best" if best else default)
    if out_dir is None:
        _refuse_to_overwrite_swarm_files(f"--out {out}", out, home, manifest.parent)
        path = validate_model_output_path(out)
        with staging_path(path) as staged:
            model = export_model(home, terms, kind, staged)
            if kind_of_model(read_schema(staged).by_name()).has_exact_counts and not exact:
                raise ConfigError(
                    "The model holds the exact totals of a statistical analysis, which must not be published.",
                    "For a private copy, pass --exact. `swarmp2p report` has the results of built-in analyses, and "
                    "`read_cox` or `read_kaplan_meier` reads those of a survival learner from the copy.",
                )
            install_output(staged, path, home, "replace" if is_named else "refuse")
        model_warnings = read_model_warnings(expand_user(out))
    else:
        out = expand_user(out_dir)
        _refuse_to_overwrite_swarm_files(f"--out-dir {out}", out / "config.json", home, manifest.parent)
        model, model_warnings = _export_directory(home, terms, kind, out)
    terms = model.terms
    names = read_roster_names(home, terms) if terms else {}
    with suppress(ConfigError, OSError):  # The model is already written, and the names are only for display.
        names |= read_names(names_file(manifest))
    contributions: tuple[Contribution, ...] = ()
    if terms is not None and not (model.tally and model.tally.is_wholly_uncounted):
        roles = KnownRoles.read(home, terms.contract)
        contributions = roles.list_contributions(model.summary, model.tally, terms, names, read_invitees(home, terms))
    model_warnings = [*model_warnings, *filter(None, [model.warning])]
    program = kind_of_model(() if out_dir else read_schema(expand_user(out)).by_name())
    body = {
        "file": str(out),
        "which": kind,
        "round": model.merged and model.merged.contract_round,
        "training_round": model.merged and model.merged.round,
        "cid": model.cid,
        "final": model.is_final,
        "missing": model.missing_cid
        and {"round": model.missing and model.missing.contract_round, "cid": model.missing_cid},
        "is_best_judged": model.is_best_judged,
        "missing_layers": [*model.missing_layers],
        "contributions": [asdict(each) for each in contributions],
        "warnings": model_warnings,
    }
    if model.release is not None:
        body["release"] = model.release
    label = kind if model.is_best_judged else "latest"
    subject = f"an earlier {label} model" if model.missing_cid else f"the {label} model"
    if kind == "best" and model.is_best_judged is None:
        subject = "an earlier model" if model.missing_cid else "the swarm's model"
    if model.release is not None:
        subject = f"the release {model.release}"
    if out_dir is None and read_file_stage(expand_user(out)) not in (None, Stage.FINISHED):
        subject = "the model of an unfinished fit"
    missing_layers = describe_missing_layers(out, model.missing_layers)
    print_result(
        as_json,
        body,
        f"Wrote {subject} to {out}: {_describe_model(model.merged, model.cid)}.",
        *([model.best_note] if model.best_note and program.has_best_model and kind == "best" else []),
        *([f"{missing_layers} {_COMPLETE_MODEL_HINT}"] if missing_layers else []),
        *(f"  {each}" for each in contributions),
        *filter(None, [describe_uncounted_merges(model.tally)]),
    )
    shortfalls = map(describe_shortfall, contributions)
    for warning in filter(None, [*_explain_why_not_final(model, kind, home), *shortfalls, *model_warnings]):
        echo(f"Warning: {warning}", err=True)
    return 0


def _load_terms(manifest: Path, home: Path) -> "Manifest | None":
    """Return the manifest, or None if it is missing and the home's saved models are enough."""
    from swarmp2p.control.terms.manifest_file import load_manifest
    from swarmp2p.peer.hosting.home_description import is_usual_manifest

    if manifest.exists():
        try:
            return load_manifest(manifest)
        except ConfigError:
            if manifest.exists():  # Otherwise, a handover has just moved it.
                raise
    source_of = click.get_current_context().get_parameter_source
    is_default = source_of("manifest") is ParameterSource.DEFAULT
    names_only_home = is_default and source_of("home") is ParameterSource.COMMANDLINE
    if names_only_home and (home / SAVED_MODELS_FOLDER).is_dir():
        return None
    if (names_only_home or is_usual_manifest(home, manifest)) and list_earlier_model_sources(home):
        return None  # A home has no manifest in the middle of a handover.
    return load_manifest(options.require_manifest(manifest))


def _export_directory(
    home: Path, terms: "Manifest | None", kind: str, directory: Path
) -> tuple["ExportedModel", list[str]]:
    """Write the directory, and return the model and any warnings about it."""
    from swarmp2p.ml.pretrained_directory import ADAPTER_FILE, MODEL_FILE, write_pretrained_directory
    from swarmp2p.reporting.model_export import export_model

    writable = require_safe_output_path(directory / MODEL_FILE if os.path.isdir(directory) else directory).parent
    weights_files = [directory / name for name in (MODEL_FILE, ADAPTER_FILE)]
    for path in weights_files:  # The directory may be that of the base model's checkpoint.
        if is_foreign_file(path, home):
            raise foreign_file_error(path, "Choose a new directory with --out-dir, or delete that file.")
    with tempfile.TemporaryDirectory(prefix=".swarmp2p-export-", dir=writable) as scratch:
        model = export_model(home, terms, kind, Path(scratch) / MODEL_FILE)
        with _without_hub():
            warning = write_pretrained_directory(Path(scratch) / MODEL_FILE, directory)
    for path in filter(Path.exists, weights_files):
        record_written_file(path, home)
    return model, [warning] if warning else []


@contextmanager
def _without_hub() -> Iterator[None]:
    """Keep Transformers offline when it is imported, because another site's configuration may name a backbone on the Hub."""
    earlier = os.environ.get("HF_HUB_OFFLINE")
    os.environ["HF_HUB_OFFLINE"] = "1"
    try:
        yield
    finally:
        if earlier is None:
            del os.environ["HF_HUB_OFFLINE"]
        else:
            os.environ["HF_HUB_OFFLINE"] = earlier


def _refuse_to_overwrite_swarm_files(option: str, out: Path, home: Path, folder: Path) -> None:
    path = out.parent.resolve() / out.name
    is_in_home = path.is_relative_to(home.resolve())
    is_exported_model = path.parent == home.resolve() and path.suffix == ".safetensors"
    if is_in_home and (not is_exported_model or path.name in _MODEL_FILES_OF_PEER):
        raise ConfigError(f"{option} is among the peer's files in {home}.", "Choose a path outside the home directory.")
    protected = (folder / name for name in (DATA_DIR, TRAINING_SCRIPT_DIR, INITIAL_MODEL_FILE))
    if is_project(folder) and any(path.is_relative_to(each.resolve()) for each in protected):
        raise ConfigError(
            f"{option} would change the project's data, training script or initial model.", "Choose another path."
        )


def _describe_model(model: "ModelSummary | None", cid: str) -> str:
    """Name a model's CID, and its round if the home has a record of it. That of an in-memory swarm has none."""
    return f"CID {cid}" if model is None or model.round is None else f"round {model.round}, CID {cid}"


def _explain_why_not_final(model: "ExportedModel", kind: str, home: Path) -> Iterator[str]:
    if model.missing_cid:
        yield (
            f"{home} lacks the swarm's {kind} model ({_describe_model(model.missing, model.missing_cid)}). To "
            "fetch it, run the peer while another member is running."
        )
    if not model.has_stopped:
        yield f"This may not be the final model, because the peer in {home} has not seen the end of training."
