"""Build the distributions of the current commit, with a CycloneDX bill of materials and checksums: `make dist`.

The build uses an export of the commit, so that no uncommitted file reaches a distribution. Nothing is uploaded.
"""

import argparse
import hashlib
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import zipfile
from collections import defaultdict
from pathlib import Path
from typing import Any
from urllib.parse import quote

import portable_wheels
from portable_wheels import UV, run
from pythons import find_python
from revisions import checkout

PYTHON_VERSIONS = ("3.13", "3.14", "3.15")
Package = tuple[str, str, str]
"""The ecosystem, name and version of a package, as in its package URL."""


def sha256(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()


def resolve_python_packages(source: Path, *project: str) -> list[Package]:
    """Return the tested versions of what pip installs for a `pyproject.toml`, which options such as extras may follow."""
    options = "--quiet", "--no-config", "--constraints=constraints.txt"
    pins = run(*UV, "pip", "compile", *project, *options, directory=source)
    return [("pypi", name, version) for name, version in re.findall(r"(?m)^([\w.-]+)==(\S+)", pins)]


def read_contract_libraries(source: Path) -> list[Package]:
    """Return the libraries that are compiled into the package's contracts."""
    pins = json.loads((source / "contracts/package.json").read_text())["dependencies"]
    return [("npm", name, version) for name, version in pins.items()]


def read_linked_modules(wheel: Path) -> list[Package]:
    """Return the Go modules that the linker has recorded in a wheel's validator."""
    with zipfile.ZipFile(wheel) as archive, tempfile.TemporaryDirectory() as directory:
        (program,) = (name for name in archive.namelist() if "/scripts/" in name)
        info = json.loads(run("go", "version", "-m", "-json", archive.extract(program, directory)))
    modules = [module.get("Replace") or module for module in info["Deps"]]
    standard_library = "golang", "stdlib", info["GoVersion"].removeprefix("go")
    return [standard_library, *(("golang", module["Path"], module["Version"]) for module in modules)]


def package_url(package: Package) -> str:
    return "pkg:{}/{}@{}".format(*map(quote, package))


def describe_package(package: Package) -> dict[str, str]:
    url, (_, name, version) = package_url(package), package
    return {"type": "library", "bom-ref": url, "purl": url, "name": name, "version": version}


def describe_file(path: Path) -> dict[str, Any]:
    hashes = [{"alg": "SHA-256", "content": sha256(path)}]
    return {"type": "file", "bom-ref": path.name, "name": path.name, "hashes": hashes}


def bill_of_materials(version: str, commit: str, contents: dict[Path, list[Package]]) -> dict[str, Any]:
    packages = sorted({package for listed in contents.values() for package in listed})
    return {
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "version": 1,
        "metadata": {
            "component": {"type": "library", "bom-ref": "swarmp2p", "name": "swarmp2p", "version": version},
            "properties": [{"name": "swarmp2p:commit", "value": commit}],
        },
        "components": [*map(describe_file, contents), *map(describe_package, packages)],
        "dependencies": [
            {"ref": "swarmp2p", "dependsOn": [path.name for path in contents]},
            *({"ref": path.name, "dependsOn": [*map(package_url, listed)]} for path, listed in contents.items()),
        ],
    }


def require_python(version: str, directory: Path) -> str:
    """Return an interpreter of a version, which uv downloads if this machine has none."""
    try:
        run(*UV, "venv", "--quiet", "--no-project", "--clear", "--python", find_python(version), directory / version)
    except subprocess.CalledProcessError:
        sys.exit(
            f"error: Python {version} is missing. Add it to the PATH, or name the versions to build with --python."
        )
    return str(directory / version / "bin/python")


def build_dependencies(source: Path, pythons: list[str], output: Path) -> dict[Path, list[Package]]:
    """Build the wheels that the dependencies do not publish, with their license notices, and return their contents."""
    pythons_by_package = defaultdict(list)
    for python in pythons:
        for package in portable_wheels.find_missing_wheels(source, python):
            pythons_by_package[package].append(python)
    contents, libraries, notices = {}, {}, []
    for package, its_pythons in pythons_by_package.items():
        notices.append(portable_wheels.build_dependency(package, its_pythons, source, output))
        for wheel in sorted(output.glob(f"{package.name.replace('-', '_')}-{package.version}-*.whl")):
            contents[wheel] = [("pypi", package.name, package.version)]
            for library in portable_wheels.list_bundled_libraries(wheel):
                contents[wheel].append(("generic", library.name, library.version))
                libraries[library.name] = library
    portable_wheels.write_notices(notices, libraries.values(), output)
    return contents


def build_device_wheel(source: Path, output: Path) -> dict[Path, list[Package]]:
    run(*UV, "build", "--quiet", "--no-create-gitignore", "--wheel", "--out-dir", output, directory=source / "device")
    (wheel,) = output.glob("swarmp2p_device-*.whl")
    return {wheel: resolve_python_packages(source, "device/pyproject.toml")}


def build(commit: str, source: Path, output: Path, pythons: list[str], *, all_validators: bool) -> str:
    """Build all files from the exported `source` into `output`, and return the version."""
    portable_wheels.configure_compiler()
    run(*UV, "build", "--quiet", "--no-create-gitignore", "--out-dir", output, directory=source)
    (wheel,) = output.glob("*.whl")
    with zipfile.ZipFile(wheel) as archive:
        suffixes = [Path(name).suffix for name in archive.namelist()]
    if suffixes.count(".so") != suffixes.count(".c"):  # They are optional, so setuptools ignores a failure.
        sys.exit("error: The C extensions were not built. Install a C compiler and Python's headers.")
    wheel = portable_wheels.make_portable(wheel)
    packages = resolve_python_packages(source, "pyproject.toml", "--extra=demo") + read_contract_libraries(source)
    contents = dict.fromkeys(sorted(output.iterdir()), packages)
    contents |= build_device_wheel(source, output)
    contents |= build_dependencies(source, pythons, output)
    platforms = ["--all"] if all_validators else []
    for line in run(sys.executable, source / "validator/build_wheel.py", output, *platforms).splitlines():
        contents[Path(line)] = read_linked_modules(Path(line))
    version = wheel.name.split("-")[1]
    document = bill_of_materials(version, commit, contents)
    (output / f"swarmp2p-{version}.cdx.json").write_text(json.dumps(document, indent=2) + "\n")
    (output / "SHA256SUMS").write_text("".join(f"{sha256(path)}  {path.name}\n" for path in sorted(output.iterdir())))
    return version


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path, help="the directory whose subdirectory VERSION is created or replaced")
    parser.add_argument("--this-platform", action="store_true", help="build the validator for no other platform")
    parser.add_argument(
        "--python", nargs="+", choices=PYTHON_VERSIONS, default=PYTHON_VERSIONS, help="build only for these versions"
    )
    options = parser.parse_args()
    commit, os.environ["SOURCE_DATE_EPOCH"] = run("git", "log", "-1", "--no-show-signature", "--format=%H %ct").split()
    if run("git", "status", "--porcelain"):
        print("warning: Uncommitted changes are not included.", file=sys.stderr)
    with checkout(commit) as source, tempfile.TemporaryDirectory() as environments:
        pythons = [require_python(version, Path(environments)) for version in options.python]
        output = source / "dist"
        target = options.directory / build(commit, source, output, pythons, all_validators=not options.this_platform)
        shutil.rmtree(target, ignore_errors=True)
        shutil.copytree(output, target)
    print(*sorted(target.iterdir()), sep="\n")


if __name__ == "__main__":
    main()
