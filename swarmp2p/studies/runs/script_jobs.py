"""Short uses of a study's training script outside a swarm: creating a first model, and evaluating a final one."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from swarmp2p.common.files import fsync_file
from swarmp2p.ml.merge.tensors import read_schema, require_weights_match_schema
from swarmp2p.ml.tied_tensors import write_initial_model
from swarmp2p.sandbox.file_trees import remove_tree
from swarmp2p.sandbox.proxy_learner import TrainingScriptProxyLearner
from swarmp2p.sandbox.untrusted_output import mark_model_error_text_as_untrusted
from swarmp2p.studies.results.run_folder import create_project
from swarmp2p.studies.state import RunState


def staged_first_model(run: RunState) -> Path:
    """Return the path at which this site keeps the first model that it has created for a run."""
    return run.study.store.site.study_state_dir(run.study.id) / f"first-{run.index}.safetensors"


def create_first_model(run: RunState) -> None:
    """Start the script with a run's parameters, and stage its initial weights. This call blocks."""
    model = staged_first_model(run)
    with _start_script(run, "first") as learner, mark_model_error_text_as_untrusted():
        write_initial_model(learner.get_weights(), partial := model.with_suffix(".part"))
    fsync_file(partial)
    partial.replace(model)


def evaluate_model(run: RunState, model: Path) -> Mapping[str, float] | None:
    """Return what the script's `evaluate` returns for a model. This call blocks."""
    with _start_script(run, "evaluation") as learner, mark_model_error_text_as_untrusted():
        require_weights_match_schema(read_schema(model), learner.get_weights())
        learner.set_weights(model)
        return learner.evaluate()


@contextmanager
def _start_script(run: RunState, purpose: str) -> Iterator[TrainingScriptProxyLearner]:
    study, folder = run.study, run.directory.with_name(f".{run.plan.label}.{purpose}")
    try:
        runner = create_project(run, folder)
        program = study.store.site.load_program(study.id, study.plan.program)
        with runner.trial(program, study.terms.full, approved=True) as make_learner:
            yield make_learner(keeps_output=False)
    finally:
        remove_tree(folder)
