"""Run the README's Python example as three processes, with the swarmp2p of this interpreter. It needs port 4001."""

import re
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

README = Path(__file__).parents[1] / "README.md"
MIN_ACCURACY = 0.85
TIMEOUT = 600


def run_example() -> list[str]:
    """Return the output of each site."""
    (example,) = re.findall(r"(?ms)^```python[^\n]*\n(.*?)^```", README.read_text())
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        Path(directory, "digits.py").write_text(example)

        def start(*arguments: str) -> subprocess.Popen[str]:
            command = [sys.executable, "digits.py", *arguments]
            process = stack.enter_context(subprocess.Popen(command, cwd=directory, stdout=subprocess.PIPE, text=True))
            stack.callback(process.kill)
            return process

        founder = start("0")
        members = [start(site, founder.stdout.readline().strip()) for site in ("1", "2")]
        outputs = []
        for process in (*members, founder):
            outputs.append(process.communicate(timeout=TIMEOUT)[0])
            if process.returncode:
                sys.exit(f"error: Site {process.args[2]} exited with the code {process.returncode}.")
        return outputs


def main() -> None:
    outputs = run_example()
    print(*outputs, sep="")
    results = re.findall(r"model (baf\w+), accuracy (\S+)", "".join(outputs))
    if len(results) != len(outputs) or len({cid for cid, _ in results}) != 1:
        sys.exit("error: The sites did not end with the same model.")
    if min(float(accuracy) for _, accuracy in results) < MIN_ACCURACY:
        sys.exit(f"error: A site's accuracy is below {MIN_ACCURACY}.")


if __name__ == "__main__":
    main()
