"""Clients of the real frameworks keep their privacy despite a seed in the server code, or a restart."""

import json
import shutil

import pytest

from interop.acceptance.migration.support import APPS, train_with_a_killed_member
from interop.support.cli_runner import edit

SEED = "import random, numpy, torch; random.seed(42); numpy.random.seed(42); torch.manual_seed(42)"
DRAW = (
    "import pathlib, random, numpy, torch; "
    "pathlib.Path('noise.json').write_text(str([random.random(), numpy.random.rand(), torch.rand(4).tolist()]))"
)


def assert_members_draw_different_noise(site):
    site.cd("project")
    site("simulate", "--members", 2, "--rounds", 1)
    noise = [json.loads((site.folder / f"simulated/{member}/noise.json").read_text()) for member in (0, 1)]
    assert all(first != second for first, second in zip(*noise, strict=True))


@pytest.mark.parametrize("api", ["message_api", "numpy_client"])
def test_a_server_apps_seed_does_not_determine_the_clients_noise(terminal, tmp_path, api):
    other = "numpy_client.py" if api == "message_api" else "message_api.py"
    app = shutil.copytree(APPS / "flower", tmp_path / "app", ignore=shutil.ignore_patterns(other))
    edit(app / "pyproject.toml", "message_api", api)
    edit(app / "task.py", "    np.savez(", f"    {SEED}\n    np.savez(")
    edit(app / "task.py", "    state = context.state", f"    {DRAW}\n    state = context.state")
    site = terminal(tmp_path)
    site("new", "project", "--from-flower", app)
    assert_members_draw_different_noise(site)


def test_a_job_scripts_seed_does_not_determine_the_clients_noise(terminal, tmp_path):
    site, app = terminal(tmp_path), shutil.copytree(APPS / "nvflare", tmp_path / "app")
    edit(app / "job.py", "recipe.execute(", f"{SEED}\nrecipe.execute(")
    edit(app / "numpy_client.py", "flare.init()", f"flare.init()\n{DRAW}")
    site("new", "project", "--from-nvflare", app / "job.py", "--job-args", "numpy")
    assert_members_draw_different_noise(site)


@pytest.mark.parametrize("kind", ["numpy", "lightning"])
def test_a_restarted_client_script_repeats_its_setup_of_round_0(terminal, tmp_path, kind):
    app, loop = shutil.copytree(APPS / "nvflare", tmp_path / "app"), "while flare.is_running():"
    checked_loop = f"""is_private = False
{loop}
    is_private |= flare.receive().current_round == 0
    assert is_private
    sites.pause_if_asked(flare.receive().current_round)"""
    edit(app / f"{kind}_client.py", loop, checked_loop)
    founder, partner = (terminal(tmp_path / name) for name in "ab")
    founder("new", "project", "--from-nvflare", app / "job.py", "--job-args", kind)
    founder.cd("project")
    train_with_a_killed_member(founder, [partner], ["", ""])
