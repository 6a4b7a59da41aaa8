"""Wheels that install on other machines without a compiler, including those of dependencies that publish none."""

import email
import hashlib
import os
import platform
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import tomllib
import zipfile
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from urllib.request import urlretrieve

from revisions import ROOT

UV = sys.executable, ROOT / "tools/uv"
RUN_TOOL = *UV, "tool", "run", "--quiet", "--python", sys.executable
PATCHELF = "patchelf==0.19.3.0"
NOTICES_FILE = "NOTICES.txt"
DEBIAN_PACKAGE_BY_LIBRARY = {"gmp": "libgmp-dev", "secp256k1": "libsecp256k1-dev", "ffi": "libffi-dev"}
"""The system libraries that may be copied into a wheel. Homebrew's formulas for the first two have the same names."""


@dataclass(frozen=True)
class SourceDistribution:
    name: str
    version: str
    url: str
    sha256: str


@dataclass(frozen=True)
class BundledLibrary:
    """A system library that is copied into a wheel. `source` says how to get the source of this very build."""

    name: str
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
    # Homebrew's libraries support only this processor and this release of macOS.
    gmp = run("brew", "--prefix", "gmp")
    release = platform.mac_ver()[0].split(".")[0] + ".0"
    os.environ.update(
        ARCHFLAGS=f"-arch {platform.machine()}",
        CPATH=f"{gmp}/include",
        LIBRARY_PATH=f"{gmp}/lib",
        MACOSX_DEPLOYMENT_TARGET=release,
        _PYTHON_HOST_PLATFORM=f"macosx-{release}-{platform.machine()}",
    )


def find_library(name: str) -> BundledLibrary:
    if sys.platform == "darwin":
        directory = Path(run("brew", "--prefix", name)).resolve()
        licenses = sorted([*directory.glob("COPYING*"), *directory.glob("LICENSE*")])
        return BundledLibrary(name, directory.name, f"brew fetch --build-from-source {name}", licenses)
    package = DEBIAN_PACKAGE_BY_LIBRARY.get(name)
    if package is None:
        sys.exit(f"error: A wheel contains lib{name}, whose license is unknown. Add it to DEBIAN_PACKAGE_BY_LIBRARY.")
    files = [Path("/usr/share/doc", package, "copyright")]
    if name == "gmp":
        files += [Path("/usr/share/common-licenses", license_name) for license_name in ("LGPL-3", "GPL-3")]
    if not all(path.exists() for path in files):
        sys.exit(f"error: The license files of {package} were not found. Build the release on Debian, Ubuntu or macOS.")
    source = run("dpkg-query", "--show", "--showformat=${source:Package}=${source:Version} ", package).split()[0]
    system = platform.freedesktop_os_release()["PRETTY_NAME"]
    return BundledLibrary(name, source.partition("=")[2], f"apt-get source {source} (on {system})", files)


def list_bundled_libraries(wheel: Path) -> list[BundledLibrary]:
    """Return the libraries that `make_portable` has copied into a wheel."""
    with zipfile.ZipFile(wheel) as archive:
        names = re.findall(r"\.(?:dy)?libs/lib(\w+)", "\n".join(archive.namelist()))
    return [find_library(name) for name in sorted(set(names))]


def remove_search_paths(wheel: Path) -> None:
    """Stop a wheel's extensions from loading libraries from the directories of the Python and compiler that built them.

    auditwheel does that only for an extension whose libraries it copies. It renews the hashes in the wheel's RECORD.
    """
    with tempfile.TemporaryDirectory() as directory:
        shutil.unpack_archive(wheel, directory, "zip")
        run(*RUN_TOOL, PATCHELF, "--remove-rpath", *Path(directory).rglob("*.so"))
        os.replace(shutil.make_archive(str(wheel), "zip", directory), wheel)


def make_portable(wheel: Path) -> Path:
    """Replace a compiled wheel by one that contains its libraries, and whose tag names the oldest system it runs on."""
    if sys.platform == "darwin":
        tool = "--from=delocate==0.13.0", "delocate-wheel"
    else:
        remove_search_paths(wheel)
        tool = f"--with={PATCHELF}", "auditwheel==6.8.2", "repair"
    with tempfile.TemporaryDirectory(dir=wheel.parent) as directory:
        run(*RUN_TOOL, *tool, "--wheel-dir", directory, wheel)
        (repaired,) = Path(directory).iterdir()
        wheel.unlink()
        return repaired.rename(wheel.with_name(repaired.name))


def find_missing_wheels(source: Path, python: str) -> list[SourceDistribution]:
    """Return the packages that pip would have to build when it installs `swarmp2p[demo]` for an interpreter."""
    options = "--quiet", "--no-config", "--extra=demo", "--format=pylock.toml", "--python", python
    lock = tomllib.loads(run(*UV, "pip", "compile", "pyproject.toml", *options, directory=source))
    return [
        SourceDistribution(each["name"], each["version"], each["sdist"]["url"], each["sdist"]["hashes"]["sha256"])
        for each in lock["packages"]
        if not each.get("wheels")
    ]


def build_dependency(package: SourceDistribution, pythons: Sequence[str], source: Path, output: Path) -> str:
    """Build a package's unmodified source distribution for each interpreter, and return its license notice.

    The settings are those of `[tool.uv]` in the pyproject.toml of `source`.
    """
    settings = tomllib.loads((source / "pyproject.toml").read_text())["tool"]["uv"]
    # `uv build` applies these two settings only to the dependencies of what it builds.
    variables = [f"{key}={value}" for key, value in settings["extra-build-variables"].get(package.name, {}).items()]
    constraints = settings["extra-build-dependencies"].get(package.name, [])
    with tempfile.TemporaryDirectory(dir=output) as temporary:
        directory = Path(temporary)
        archive = directory / Path(package.url).name
        urlretrieve(package.url, archive)
        if hashlib.sha256(archive.read_bytes()).hexdigest() != package.sha256:
            sys.exit(f"error: {archive.name} does not have the hash that the package index lists.")
        (directory / "constraints.txt").write_text("\n".join(constraints))
        options = "--quiet", "--wheel", "--build-constraints", directory / "constraints.txt", "--out-dir", directory
        for python in pythons:
            run("env", *variables, *UV, "build", *options, "--python", python, archive, directory=source)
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
            if re.fullmatch(r"PKG-INFO|NOTICE|(\w+/)?LICENSE[\w-]*", name := member.name.partition("/")[2])
        }
    metadata = email.message_from_string(texts.pop("PKG-INFO"))
    text = "\n\n".join(f"--- {name} ---\n\n{text}" for name, text in texts.items()) or (
        f"By {metadata['Author']}, {metadata['Home-page']}\n"
        f"The package declares the license {metadata['License']}, and contains no license file."
    )
    return f"===== {metadata['Name']} {metadata['Version']} =====\n\n{text}"


def write_notices(package_notices: Sequence[str], libraries: Iterable[BundledLibrary], output: Path) -> None:
    sections = [
        "The wheels of these packages were built from their unmodified source distributions. Keep this file with them.",
        *package_notices,
    ]
    for library in libraries:
        sections += [
            f"===== lib{library.name} {library.version} =====",
            "Some of the wheels contain this library. It is a separate shared library, which you can replace.\n"
            f"To get its source, run: {library.source}",
            *(path.read_text() for path in library.license_files),
        ]
    (output / NOTICES_FILE).write_text("\n\n".join(sections))
