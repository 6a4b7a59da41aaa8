"""Build the wheel swarmp2p-validator, which contains the program, its source and the licenses of what it links.

    python build_wheel.py DIRECTORY          for this machine
    python build_wheel.py DIRECTORY --all    for all supported platforms

It needs Go, and nothing but the standard library of Python. It prints the path of each wheel.
"""

import argparse
import base64
import hashlib
import os
import re
import subprocess
import tempfile
import zipfile
from pathlib import Path

SOURCE = Path(__file__).resolve().parent
PROGRAM = "swarmp2p-validator"
(VERSION,) = re.findall(r'version = "(.+)"', (SOURCE / "main.go").read_text())
STEM = f"swarmp2p_validator-{VERSION}"
PLATFORM_TAGS = {  # The Linux programs are static, so they run with any C library.
    "linux/amd64": "manylinux2014_x86_64.musllinux_1_1_x86_64",
    "linux/arm64": "manylinux2014_aarch64.musllinux_1_1_aarch64",
    "darwin/arm64": "macosx_12_0_arm64",
}
METADATA = f"""\
Metadata-Version: 2.4
Name: {PROGRAM}
Version: {VERSION}
Summary: The node of the blockchain that the sites of a swarmp2p swarm run together
License: Apache-2.0, with LGPL-3.0, MPL-2.0 and permissively licensed components (see NOTICES.txt)
License-File: LICENSE
License-File: NOTICES.txt
Description-Content-Type: text/markdown

"""
_NOTICE_FILE = re.compile(r"(un)?licen[sc]e|copying|copyright|notice|patents", re.IGNORECASE)


def run_go(platform: str, *arguments: str) -> str:
    system, _, architecture = platform.partition("/")
    environment = os.environ | {"CGO_ENABLED": "0", "GOOS": system, "GOARCH": architecture}
    return subprocess.check_output(["go", *arguments], cwd=SOURCE, env=environment, text=True).strip()


def compile_program(platform: str) -> bytes:
    with tempfile.TemporaryDirectory() as directory:
        run_go(platform, "build", "-mod=readonly", "-trimpath", "-buildvcs=false", "-ldflags=-s -w", "-o", directory)
        return (Path(directory) / PROGRAM).read_bytes()


def collect_notices(platform: str) -> bytes:
    """Join the license files that lie in or above the directory of any linked package."""
    template = "{{with .Module}}{{if not .Main}}{{.Path}} {{.Version}}\t{{.Dir}}\t{{$.Dir}}{{end}}{{end}}"
    directories = {"The Go standard library": {Path(run_go(platform, "env", "GOROOT"))}}
    for line in run_go(platform, "list", "-buildvcs=false", "-deps", "-f", template).splitlines():
        module, root, package = line.split("\t")
        enclosing = (Path(package), *Path(package).parents)
        directories.setdefault(module, set()).update(path for path in enclosing if path.is_relative_to(root))
    sections = []
    for module, paths in sorted(directories.items()):
        files = sorted(file for path in paths for file in path.iterdir() if _NOTICE_FILE.match(file.name))
        texts = [file.read_bytes() for file in files if file.is_file() and file.suffix != ".go"]
        sections += [f"===== {module} =====".encode(), *(texts or [b"See this module's source for its license."])]
    return b"\n\n".join(sections)


def build_wheel(platform: str, directory: Path) -> Path:
    tags, info = PLATFORM_TAGS[platform], f"{STEM}.dist-info"
    wheel = ["Wheel-Version: 1.0", "Generator: build_wheel.py", "Root-Is-Purelib: false"]
    license_file = next(path for path in (SOURCE / "LICENSE", SOURCE.parent / "LICENSE") if path.exists())
    sources = [license_file, *sorted(SOURCE.glob("[!.]*.*"))]
    files = {
        f"{STEM}.data/scripts/{PROGRAM}": compile_program(platform),
        **{f"{STEM}.data/data/share/{PROGRAM}/{path.name}": path.read_bytes() for path in sources},
        f"{info}/licenses/LICENSE": license_file.read_bytes(),
        f"{info}/licenses/NOTICES.txt": collect_notices(platform),
        f"{info}/METADATA": METADATA.encode() + (SOURCE / "README.md").read_bytes(),
        f"{info}/WHEEL": "\n".join([*wheel, *(f"Tag: py3-none-{tag}" for tag in tags.split(".")), ""]).encode(),
    }
    record = "".join(f"{name},sha256={_hash(content)},{len(content)}\n" for name, content in files.items())
    files[f"{info}/RECORD"] = f"{record}{info}/RECORD,,\n".encode()
    directory.mkdir(parents=True, exist_ok=True)
    with zipfile.ZipFile(path := directory / f"{STEM}-py3-none-{tags}.whl", "w") as archive:
        for name, content in files.items():
            member = zipfile.ZipInfo(name)  # Its fixed date makes the wheel reproducible.
            member.external_attr = (0o100755 if "/scripts/" in name else 0o100644) << 16
            archive.writestr(member, content, zipfile.ZIP_DEFLATED)
    return path


def _hash(content: bytes) -> str:
    return base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=").decode()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--all", action="store_true")
    options, host = parser.parse_args(), "/".join(run_go("", "env", "GOHOSTOS", "GOHOSTARCH").split())
    if not options.all and host not in PLATFORM_TAGS:
        parser.error(f"There is no wheel for {host}. Run `go build` in {SOURCE}, and put the program on the PATH.")
    for platform in PLATFORM_TAGS if options.all else [host]:
        print(build_wheel(platform, options.directory))


if __name__ == "__main__":
    main()
