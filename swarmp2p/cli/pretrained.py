"""The `swarmp2p pretrained` commands, which list pretrained models for a training script and fetch them."""

from pathlib import Path

import click

from swarmp2p.cli import options
from swarmp2p.cli.console import echo
from swarmp2p.common.file_names import MANIFEST_FILE, PEER_HOME_DIR, TRAINING_SCRIPT_DIR
from swarmp2p.programs.project_dir import ProjectDir

_home_option = click.option(
    "--home",
    type=options.DIRECTORY_PATH_TYPE,
    help="Directory that holds your peer's key and state.  [default: me/ in the project folder]",
)


def _find_project(home: Path | None) -> tuple[ProjectDir, Path]:
    folder = ProjectDir.require(Path())
    return folder, (home or folder / PEER_HOME_DIR).expanduser().resolve()


@click.group("pretrained")
def pretrained_command() -> None:
    """Give the training script pretrained models from Hugging Face.

    The training script has no network access. It can load only the models that program/pretrained-models.toml lists.
    Run these commands in the directory of a project or study.
    """


@pretrained_command.command("add")
@click.argument("name")
@click.option("--revision", default="main", help="Branch, tag or commit. The list records the commit.")
@click.option(
    "--include",
    metavar="PATTERN",
    multiple=True,
    help="Also list the files that match, such as pytorch_model.bin or '*.py'. Repeatable.",
)
@click.option("--exclude", metavar="PATTERN", multiple=True, help="Leave out the files that match. Repeatable.")
@_home_option
def add_command(
    name: str, revision: str, include: tuple[str, ...], exclude: tuple[str, ...], home: Path | None
) -> None:
    """List a model for the training script, and download it.

    NAME is the model's name on the Hugging Face Hub, such as microsoft/resnet-50 or timm/resnet18.a1_in1k. The command
    lists its safetensors weights, settings and vocabularies with their digests, and replaces any earlier entry.
    """
    from swarmp2p.common.files import write_text
    from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
    from swarmp2p.sandbox import pretrained_download, pretrained_models

    folder, home = _find_project(home)
    listed = pretrained_models.read_model_list(TrainingScriptBundle.read(folder / TRAINING_SCRIPT_DIR).files)
    _confirm_unless_approved(folder, home, [model.name for model in listed])
    added = pretrained_download.pin_model(name, revision, include, exclude)
    text = pretrained_models.render_model_list([*(old for old in listed if old.name.lower() != name.lower()), added])
    models = pretrained_models.read_model_list({pretrained_models.MODEL_LIST_FILE: text.encode()})
    pretrained_download.fetch_models(models, folder, home, echo)
    write_text(folder / pretrained_models.MODEL_LIST_PATH, text)
    echo(
        f"Listed {name} at revision {added.revision} in {pretrained_models.MODEL_LIST_PATH}, with the files "
        f"{', '.join(file.path for file in added.files)}."
    )
    if risky := added.files_that_may_hold_code:
        echo(f"Warning: Your partners' reviews will say that these files can contain code: {', '.join(risky)}.")
    if (folder / MANIFEST_FILE).exists():
        echo("The swarm already exists. To propose this change to its members, run `swarmp2p vote program`.")


@pretrained_command.command("fetch")
@_home_option
def fetch_command(home: Path | None) -> None:
    """Download and verify the models that the training script lists.

    Approving a script does this too. Use this command to verify your copies, to restore deleted ones, or to try a
    script that you have copied or not approved yet.
    """
    from swarmp2p.control.terms.manifest_file import load_manifest
    from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
    from swarmp2p.project.program_versions import TrainingScriptStore
    from swarmp2p.sandbox import pretrained_download, pretrained_models

    folder, home = _find_project(home)
    programs = [TrainingScriptBundle.read(folder / TRAINING_SCRIPT_DIR)]
    if (folder / MANIFEST_FILE).exists():
        # While a change of the script is pending, the node needs the models of both versions.
        store = TrainingScriptStore(home)
        state, active = store.read_state(), store.active_digest(load_manifest(folder / MANIFEST_FILE))
        accepted = [change.body.files for id_, change in state.changes.items() if id_ in state.accepted]
        programs += filter(None, map(store.get, [active, *accepted]))
    lists = dict.fromkeys(tuple(pretrained_models.read_model_list(program.files)) for program in programs)
    names = sorted({model.name for models in lists for model in models})
    _confirm_unless_approved(folder, home, names)
    for models in lists:
        pretrained_download.fetch_models(models, folder, home, echo)
    echo(f"Verified the pretrained models: {', '.join(names)}." if names else "The script lists no pretrained models.")


def _confirm_unless_approved(folder: ProjectDir, home: Path, names: list[str]) -> None:
    from swarmp2p.sandbox.dry_run import TrainingScriptRunner
    from swarmp2p.sandbox.pretrained_download import hub_url

    if names and not TrainingScriptRunner(folder, home).has_approved:
        click.confirm(
            f"This site has not approved the training script. Fetch {', '.join(names)} from {hub_url(public=True)} anyway?",
            abort=True,
        )
