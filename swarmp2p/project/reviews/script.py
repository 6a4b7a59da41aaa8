"""The sections of a review that list and show the training script's files."""

from swarmp2p.common.file_names import TRAINING_SCRIPT_DIR, TRAINING_SCRIPT_FILE
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.control.terms.script_source_display import decode_utf8_or_none, render_source_lines_for_review
from swarmp2p.project.reviews.markdown import code_block, code_span, format_table, join_paragraphs
from swarmp2p.sandbox.pretrained_download import hub_url
from swarmp2p.sandbox.pretrained_models import MODEL_LIST_FILE, format_size, read_model_list
from swarmp2p.sandbox.requirements import CPU_REQUIREMENTS_FILE, REQUIREMENTS_FILE, list_pinned_packages

MAX_LISTED_CODE_BYTES = 1_000_000
"""The size up to which a Python or TOML file is printed in the review."""
MAX_PRINTED_TEXT_FILE_LINES = 100
"""The number of lines up to which a text file other than Python or TOML is printed in the review."""
_CODE_LANGUAGE_BY_EXTENSION = {"py": "python", "toml": "toml"}


def script_requires_packages(program: TrainingScriptBundle) -> bool:
    """Return whether the training script's requirements files name any package to install."""
    return any(list_pinned_packages(program, name) for name in (REQUIREMENTS_FILE, CPU_REQUIREMENTS_FILE))


def contacted_model_hub(program: TrainingScriptBundle) -> str:
    """Return the host that the script's pretrained models come from, as Markdown, or an empty string if it lists none."""
    return code_span(hub_url(public=True)) if read_model_list(program.files) else ""


def model_download_notice(program: TrainingScriptBundle) -> str:
    """Return a sentence about the download that an approval starts, or an empty string if the script lists no models."""
    if not (models := read_model_list(program.files)):
        return ""
    size = format_size(sum(model.size for model in models))
    return f"On approval, the script's pretrained models ({size}) are downloaded from {contacted_model_hub(program)}."


def script_files_by_review_path(program: TrainingScriptBundle) -> dict[str, bytes]:
    """Return the training script's files, keyed by the paths at which they are saved next to the document that a user
    approves.
    """
    return {f"{TRAINING_SCRIPT_DIR}/{name}": data for name, data in program.files.items()}


def script_file_list_section(program: TrainingScriptBundle) -> list[str]:
    """List the script's files with their hashes, and the packages and pretrained models that it gets."""
    rows = ((code_span(str(entry["path"])), f"{entry['size']:,}", str(entry["cid"])) for entry in program.file_list)
    packages = [
        f"`{name}` installs these packages as wheels with fixed hashes. Their code is not part of this review, and it runs"
        f" with the script's permissions: {', '.join(map(code_span, pins))}."
        for name in (REQUIREMENTS_FILE, CPU_REQUIREMENTS_FILE)
        if (pins := list_pinned_packages(program, name))
    ]
    return [
        *join_paragraphs(f"The members sign this list of files, whose content hash (CID) is {program.cid}."),
        *format_table(["File", "Bytes", "CID"], rows),
        *join_paragraphs(
            *packages
            or ["The training script installs no packages. It uses the packages in swarmp2p's Python environment."]
        ),
        *_pretrained_models_section(program),
    ]


def _pretrained_models_section(program: TrainingScriptBundle) -> list[str]:
    if not (models := read_model_list(program.files)):
        return []
    lines = join_paragraphs(
        "### Pretrained models",
        f"`{MODEL_LIST_FILE}` lists these models. Only after this site has approved this review, swarmp2p copies them from"
        f" this user's Hugging Face cache, or downloads them from {contacted_model_hub(program)} and the storage servers"
        " to which that host redirects. The host learns this machine's IP address and the names of the files, and"
        " receives this user's Hugging Face token if there is one. A file with another size or digest is discarded. The"
        " files' contents and licenses are not part of this review.",
    )
    for model in models:
        risky = ", ".join(map(code_span, model.files_that_may_hold_code))
        lines += join_paragraphs(
            f"The model {code_span(model.name)} at revision `{model.revision}` has {format_size(model.size)}:"
        )
        rows = ((code_span(file.path), f"{file.size:,}", f"`{file.sha256}`") for file in model.files)
        lines += format_table(["File", "Bytes", "SHA-256"], rows)
        lines += join_paragraphs(
            risky
            and "**These files are neither safetensors weights nor settings or vocabularies. Like pickle files and Python"
            f" modules, they can contain code that runs with the script's permissions:** {risky}."
        )
    return lines


def source_code_section(program: TrainingScriptBundle) -> list[str]:
    """Return Markdown lines that show the training script's text files, and name those that are binary or too large to
    show.
    """
    lines = list[str]()
    not_listed = []
    for name in sorted(program.files, key=lambda name: (name != TRAINING_SCRIPT_FILE, not name.endswith(".py"), name)):
        data, language = program.files[name], _CODE_LANGUAGE_BY_EXTENSION.get(name.rpartition(".")[2])
        text = decode_utf8_or_none(data) if len(data) <= MAX_LISTED_CODE_BYTES else None
        listing = None if text is None else render_source_lines_for_review(text)
        if listing is None or (language is None and len(listing) > MAX_PRINTED_TEXT_FILE_LINES):
            not_listed.append(code_span(name))
        else:
            lines += [f"### `{TRAINING_SCRIPT_DIR}/{name}`", "", *code_block(listing, language or "text")]
    if not_listed:
        lines += ["### Files that are not shown", ""]
        lines += join_paragraphs(
            f"**These files are binary or too large to print, and they can contain code too:** {', '.join(not_listed)}. They"
            f" are in `{TRAINING_SCRIPT_DIR}/` next to this review. Check how the script uses them."
        )
    return lines
