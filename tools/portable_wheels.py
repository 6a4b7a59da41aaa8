"""Wheels that install on other machines without a compiler, including those of dependencies that publish none."""

import email
import os
import platform
import subprocess
import sys
import tarfile
import tempfile
import zipfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from revisions import ROOT

UV = sys.executable, ROOT / "tools/uv"
PACKAGES_WITHOUT_WHEELS = ("fastecdsa", "python-baseconv", "varint")
"""The dependencies of py-libp2p that pip would have to build. `require_wheels` notices if one is missing here."""
NOTICES_FILE = "NOTICES.txt"


@dataclass(frozen=True)
class BundledLibrary:
    """A system library that is copied into a wheel. `source` says how to get the source of this very build."""

    version: str
    source: str
    license_files: Sequence[Path]


def run(*command: str | Path, directory: Path = ROOT) -> str:
    return subprocess.check_output(command, cwd=directory, text=True).strip()


def configure_compiler() -> None:
    if sys.platform != "darwin":
        # auditwheel refuses an extension that names no C library, even if it calls none.
        os.environ["LDFLAGS"] = os.environ.get("LDFLAGS", "") + " -Wl,--no-as-needed"
        return
    # Homebrew's GMP supports only this processor and this release of macOS.
    gmp = run("brew", "--prefix", "gmp")
    release = platform.mac_ver()[0].split(".")[0] + ".0"
    os.environ.update(
        ARCHFLAGS=f"-arch {platform.machine()}",
        CPATH=f"{gmp}/include",
        LIBRARY_PATH=f"{gmp}/lib",
        MACOSX_DEPLOYMENT_TARGET=release,
        _PYTHON_HOST_PLATFORM=f"macosx-{release}-{platform.machine()}",
    )


def find_gmp() -> BundledLibrary:
    if sys.platform == "darwin":
        directory = Path(run("brew", "--prefix", "gmp")).resolve()
        return BundledLibrary(directory.name, "brew fetch --build-from-source gmp", sorted(directory.glob("COPYING*")))
    names = "doc/libgmp10/copyright", "common-licenses/LGPL-3", "common-licenses/GPL-3"
    files = [Path("/usr/share", name) for name in names]
    if not all(path.exists() for path in files):
        sys.exit("error: GMP's license files were not found. Build the release on Debian, Ubuntu or macOS.")
    version = run("dpkg-query", "--show", "--showformat=${source:Version} ", "libgmp-dev").split()[0]
    system = platform.freedesktop_os_release()["PRETTY_NAME"]
    return BundledLibrary(version, f"apt-get source gmp={version} (on {system})", files)


def make_portable(wheel: Path) -> Path:
    """Replace a compiled wheel by one that contains its libraries, and whose tag names the oldest system it runs on."""
    if sys.platform == "darwin":
        tool = "--from=delocate==0.13.0", "delocate-wheel"
    else:
        tool = "--with=patchelf==0.19.3.0", "auditwheel==6.8.2", "repair"
    with tempfile.TemporaryDirectory(dir=wheel.parent) as directory:
        run(*UV, "tool", "run", "--quiet", "--python", sys.executable, *tool, "--wheel-dir", directory, wheel)
        (repaired,) = Path(directory).iterdir()
        wheel.unlink()
        return repaired.rename(wheel.with_name(repaired.name))


def build_dependency(name: str, version: str, pythons: Sequence[str], output: Path) -> str:
    """Build a package's unmodified source distribution for each interpreter, and return its license notice."""
    with tempfile.TemporaryDirectory(dir=output) as temporary:
        directory = Path(temporary)
        options = "--quiet", "--disable-pip-version-check", "--no-deps", "--use-pep517", f"--no-binary={name}"
        run(sys.executable, "-m", "pip", "download", *options, f"{name}=={version}", directory=directory)
        (archive,) = directory.iterdir()
        for python in pythons:
            run(*UV, "build", "--quiet", "--no-config", "--wheel", "--python", python, "--out-dir", directory, archive)
            (wheel,) = directory.glob("*.whl")
            wheel = wheel.rename(output / wheel.name)
            if wheel.name.endswith("-none-any.whl"):
                break
            make_portable(wheel)
        return read_license_notice(archive)


def read_license_notice(source_distribution: Path) -> str:
    with tarfile.open(source_distribution) as archive:
        texts = {
            name: archive.extractfile(member).read().decode()
            for member in archive
            if (name := member.name.partition("/")[2]) in ("PKG-INFO", "LICENSE")
        }
    metadata = email.message_from_string(texts["PKG-INFO"])
    text = texts.get("LICENSE") or (
        f"By {metadata['Author']}, {metadata['Home-page']}\n"
        f"The package declares the license {metadata['License']}, and contains no license file."
    )
    return f"===== {metadata['Name']} {metadata['Version']} =====\n\n{text}"


def write_notices(package_notices: Sequence[str], gmp: BundledLibrary, output: Path) -> None:
    sections = [
        "The wheels of these packages were built from their unmodified source distributions. Keep this file with them.",
        *package_notices,
        f"===== GMP {gmp.version} =====",
        "The wheels of fastecdsa contain the GNU MP Library (https://gmplib.org), under the LGPL, version 3 or later.\n"
        f"It is a separate shared library, which you can replace. To get its source, run: {gmp.source}",
        *(path.read_text() for path in gmp.license_files),
    ]
    (output / NOTICES_FILE).write_text("\n\n".join(sections))


def contains_gmp(wheel: Path) -> bool:
    with zipfile.ZipFile(wheel) as archive:
        return any("libgmp" in name for name in archive.namelist())


def require_wheels(source: Path, python: str, output: Path) -> None:
    """Fail unless `output` and the package index together have a wheel of everything that `swarmp2p[demo]` installs."""
    options = "--quiet", "--no-config", "--extra=demo", "--only-binary=:all:", "--find-links", output
    run(*UV, "pip", "compile", "pyproject.toml", *options, "--python", python, directory=source)
