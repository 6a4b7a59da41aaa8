"""Archive the objects that the code of a commit pickles, and the projects that its `swarmp2p new` writes.

python -m interop.released.make_objects COMMIT
"""

import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from interop.released.make_studies import write_archive
from interop.released.make_table_project import simulate_nonlinear_patients
from interop.support.cli_runner import Site, use_code
from tools.revisions import checkout

RELEASED = Path(__file__).parent
FRAMEWORKS = ("numpy", "sklearn", "torch", "transformers", "lightning", "keras", "monai")
TABLE = ("--data", "patients.csv")
OPTIONS_BY_TEMPLATE = {
    **{name: ("--for", name) for name in FRAMEWORKS},
    **{f"table_{name}": ("--for", name, *TABLE) for name in ("numpy", "sklearn", "torch", "statistics")},
    "table_default": TABLE,
}


def main(commit: str) -> None:
    with tempfile.TemporaryDirectory() as temporary, checkout(commit) as code, ExitStack() as stack:
        disks = Path(temporary)
        site = Site(stack, disks)
        use_code(site, code)
        site("python", "-P", RELEASED / "pickled_objects.py")
        write_archive(RELEASED / "pickles" / f"{commit}.tar.xz", disks, ["pickles"], code)

        simulate_nonlinear_patients(0, 300).to_csv(disks / "patients.csv", index=False)
        for name, options in OPTIONS_BY_TEMPLATE.items():
            site("new", name, *options)
        names = [*OPTIONS_BY_TEMPLATE, "patients.csv"]
        write_archive(RELEASED / "new_projects" / f"{commit}.tar.xz", disks, names, code)


if __name__ == "__main__":
    main(sys.argv[1])
