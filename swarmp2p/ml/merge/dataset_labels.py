"""The numbers that a site's dataset gives to its classes, and their comparison with those of the swarm's model.

`ImageFolder` numbers the folders that it finds. With `cat`, `dog` and `fox` in the swarm, a site without `dog` labels
its foxes as dogs, whereas a site without `fox` is right. So only the label of each class matters, and not their number.

A list is complete if it has one name for each of the model's outputs. Any other list holds digests, because its folders
may not be classes at all, but patients whose images train an encoder.
"""

import hashlib
import logging
from collections.abc import Mapping, Sequence

from swarmp2p.core.errors import SchemaMismatch
from swarmp2p.ml.tabular.data_dictionary import normalize_text

_log = logging.getLogger(__name__)

_DIGEST_PREFIX = "sha256:"
_HINT = (
    "Name and number the classes alike at every site. With ImageFolder, create an empty folder for each missing class, and "
    "pass allow_empty=True. If your training does not use the dataset's labels as they are, pass classes=[] to swarmp2p."
)


def describe_labels(names: Mapping[int, str], outputs: int) -> list[str]:
    """Return the entry for each label, which is empty for an unused one, or nothing if the labels do not fit the model."""
    outputs = max(outputs, 2)  # A single output distinguishes two classes.
    if not names or min(names) < 0 or max(names) >= outputs:
        return []
    if len(names) == outputs:
        return [names[label] for label in range(outputs)]
    return [_digest(names[label]) if label in names else "" for label in range(max(names) + 1)]


def have_common_class(first: Sequence[str], second: Sequence[str]) -> bool:
    """Return whether any class is in both lists."""
    return not _labels_by_digest(first).keys().isdisjoint(_labels_by_digest(second))


def warn_if_labels_may_be_shifted(local: Sequence[str]) -> None:
    """Warn about an incomplete list that cannot be compared. A gap shows that its labels were assigned on purpose."""
    if all(local) and not is_complete(local):
        _log.warning(
            "The dataset has %d classes, but the model has more outputs. The swarm's initial model does not record its "
            "classes, so shifted labels cannot be detected. %s",
            len(local),
            _HINT,
        )


def compare_labels(local: Sequence[str], swarm: Sequence[str]) -> None:
    """Raise `SchemaMismatch` if a class has two labels, or a label has two names."""
    local_labels = _labels_by_digest(local)
    swarm_labels = _labels_by_digest(swarm)
    names = {_digest(entry): entry for entry in (*swarm, *local) if _is_name(entry)}
    moved = [digest for digest, labels in local_labels.items() if labels.isdisjoint(swarm_labels.get(digest, labels))]
    if moved:
        subject = f"The class {names[moved[0]]!r:.200}" if moved[0] in names else "A class"
        problem = (
            f"{subject} has the label {min(local_labels[moved[0]])} at this site, but {min(swarm_labels[moved[0]])} in "
            f"the swarm's model."
        )
        for owner, labels in (("This site", local_labels), ("The founder's dataset", swarm_labels)):
            if missing := [repr(name) for digest, name in names.items() if digest not in labels]:
                problem += f" {owner} lacks {', '.join(missing):.500}."
        raise SchemaMismatch(problem, _HINT)
    for label, (own, other) in enumerate(zip(local, swarm, strict=False)):
        # A folder that is named after its label says nothing about the class.
        if len({_digest(own), _digest(other)} - {"", _digest(str(label))}) < 2:
            continue
        own_class = f"the class {own!r:.200}" if _is_name(own) else "one class"
        other_class = f"{other!r:.200}" if _is_name(other) else "a class with another name"
        problem = f"The label {label} stands for {own_class} at this site, but for {other_class} in the swarm's model."
        if len(local) > 1 or len(swarm) > 1:
            raise SchemaMismatch(problem, _HINT)
        _log.warning("%s %s", problem, _HINT)  # ImageFolder needs one folder even for images without any class.


def _is_name(entry: str) -> bool:
    return bool(entry) and not entry.startswith(_DIGEST_PREFIX)


def is_complete(entries: Sequence[str]) -> bool:
    """Return whether the list has a name for each label, instead of digests."""
    return all(map(_is_name, entries))


def _digest(entry: str) -> str:
    if not _is_name(entry):
        return entry
    return _DIGEST_PREFIX + hashlib.sha256(normalize_text(entry).encode(errors="replace")).hexdigest()[:12]


def _labels_by_digest(entries: Sequence[str]) -> dict[str, set[int]]:
    """Group the labels by class name, which need not be unique: "A" and "a" have the same digest."""
    labels: dict[str, set[int]] = {}
    for label, entry in enumerate(entries):
        if entry:
            labels.setdefault(_digest(entry), set()).add(label)
    return labels
