"""The description of what a model's weights mean: its columns, classes, vocabulary, adapter settings and frozen base.

Adapters discover a description, and the initial model stores the founder's in its header. `compare_model_metadata`
judges a member's against it, both when the member joins and when it loads a saved model.
"""

import hashlib
import json
import logging
from collections import OrderedDict
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Any

import numpy as np

from swarmp2p.core.errors import ConfigError, SchemaMismatch
from swarmp2p.core.untrusted_json import parse_untrusted_json
from swarmp2p.ml.merge.buffers import parse_json_string_list
from swarmp2p.ml.merge.constant_digests import CONSTANT_DIGESTS_METADATA_KEY, require_same_constants
from swarmp2p.ml.merge.dataset_labels import compare_labels, have_common_class, warn_if_labels_may_be_shifted
from swarmp2p.ml.tabular.data_dictionary import normalize_text

COLUMN_NAMES_METADATA_KEY = "swarmp2p.columns"
CLASS_NAMES_METADATA_KEY = "swarmp2p.classes"
VOCABULARY_METADATA_KEY = "swarmp2p.vocabulary"
LOOKUPS_METADATA_KEY = "swarmp2p.lookups"
BASE_MODEL_DIGEST_METADATA_KEY = "swarmp2p.base"
TOKENIZER_METADATA_KEY = "swarmp2p.tokenizer"
CHAT_TEMPLATE_METADATA_KEY = "swarmp2p.chat_template"
"""Metadata keys in a model's header. Each value is a JSON list: names for columns and classes, otherwise one digest."""
FROZEN_DIGEST_METADATA_KEY = "swarmp2p.frozen"
"""The successor of `BASE_MODEL_DIGEST_METADATA_KEY`, whose digest covers only the first values of each tensor."""
LABELS_METADATA_KEY = "swarmp2p.labels"
"""The metadata key of a JSON list with the class for each label of a dataset (see `dataset_labels`)."""
ADAPTER_METADATA_KEY = "swarmp2p.adapter"
"""The metadata key of a JSON object with the PEFT settings that affect predictions."""
PRETRAINED_METADATA_KEY = "swarmp2p.pretrained"
"""The metadata key of a `PretrainedLayout`, which serves exports and is not compared."""
XGBOOST_METADATA_KEY = "swarmp2p.xgboost"
"""The metadata key of a `BoosterLayout`, with which a model predicts without its training data."""
MASKS_METADATA_KEY = "swarmp2p.masks"
"""The metadata key of a JSON list with the names of the pruning masks (see `pruning_masks`), which is not compared."""
MODEL_DESCRIPTION_METADATA_KEYS = (
    COLUMN_NAMES_METADATA_KEY,
    CLASS_NAMES_METADATA_KEY,
    VOCABULARY_METADATA_KEY,
    BASE_MODEL_DIGEST_METADATA_KEY,
    FROZEN_DIGEST_METADATA_KEY,
    TOKENIZER_METADATA_KEY,
    CHAT_TEMPLATE_METADATA_KEY,
    CONSTANT_DIGESTS_METADATA_KEY,
    LOOKUPS_METADATA_KEY,
    LABELS_METADATA_KEY,
    ADAPTER_METADATA_KEY,
    PRETRAINED_METADATA_KEY,
    XGBOOST_METADATA_KEY,
    MASKS_METADATA_KEY,
)
OPTIONAL_TENSORS_METADATA_KEY = "swarmp2p.optional"
"""The metadata key that lists tensors which a learner shares only if the swarm's model has them."""
PERSONAL_LAYERS_METADATA_KEY = "swarmp2p.personal"
"""The metadata key of a JSON list with the names of a member's personal layers (see `personal_layers`)."""
EXTRA_STATE_METADATA_KEY = "swarmp2p.state"
"""The metadata key under which an export has the fitted state from outside its model (see `extra_state`)."""
TABLE_METADATA_KEY = "swarmp2p.inputs"
"""The metadata key of a JSON object with a table's numeric columns, the others' categories, and the classes."""

_METADATA_MISMATCH_ERRORS = {
    VOCABULARY_METADATA_KEY: (
        "The local vocabulary differs from that of the swarm's model.",
        "Make sure that all members use the same tokens in the same order.",
    ),
    LOOKUPS_METADATA_KEY: (
        "The vocabulary of a lookup layer, such as TextVectorization, differs from that of the swarm's model.",
        "Agree on one list of tokens, and pass it as the layer's `vocabulary` instead of calling adapt() at each site.",
    ),
    CHAT_TEMPLATE_METADATA_KEY: (
        "The local chat template differs from that of the swarm's model.",
        "Set the tokenizer's `chat_template` to the one that was used to save the initial model.",
    ),
    TOKENIZER_METADATA_KEY: (
        "The local tokenizer has the swarm's vocabulary, but tokenizes text differently from the initial model's.",
        "Load it with the founder's settings, such as `do_lower_case` and `add_bos_token`.",
    ),
    BASE_MODEL_DIGEST_METADATA_KEY: (
        "The local model's frozen weights, which members do not exchange, differ from those of the swarm's initial model.",
        "At every site, load the same checkpoint, and call torch.manual_seed(0) before you create any other frozen layer. "
        'If a frozen layer is meant to be personal, exclude it by name, as in share="!encoder.*".',
    ),
}
_TOKENIZER_PROBE_TEXT = "The patient's café, 2nd floor:  1234.5 mg\nTHE END"
"""A text that reveals how a tokenizer treats case, accents, digits and spaces.

It must never change, because genesis files store a digest of its tokens.
"""

_log = logging.getLogger(__name__)


class WeightsWithMetadata(dict[str, Any]):
    """A dictionary of named weights that also carries metadata about the model, such as its columns and classes.

    Args:
        weights: The tensors by name. Any metadata that they already carry is kept.
        columns: The input columns, as a list in the model's order or a dict between names and indices. None or a plain
            sequence 0, 1, 2, … means that the names are unknown.
        classes: The output classes, in the same form as `columns`.
        vocabulary: A tokenizer, its tokens in order, or any other value that identifies the token for each ID. For a
            Transformers tokenizer, its way of splitting text and its chat template are recorded too.
        base: A digest of the weights that are neither shared nor trained, and must be the same for all members.
        optional: The names of tensors that are omitted if the swarm's model lacks them.
        labels: The result of `describe_labels` for the training data. An empty list as `classes` discards it.
        lookups: The vocabularies of the model's own layers. They may come from local data, so only a digest is kept.
    """

    tokens: Sequence[tuple[str, int]] = ()
    """Each token of `vocabulary` with its ID, sorted. They stay at this site, and only their digest is in `metadata`."""

    def __init__(
        self,
        weights: Mapping[str, Any],
        *,
        columns: Collection[Any] | None = None,
        classes: Collection[Any] | None = None,
        vocabulary: Any = None,
        base: str | None = None,
        optional: Collection[str] = (),
        labels: Sequence[str] = (),
        lookups: Sequence[Sequence[str]] = (),
    ) -> None:
        super().__init__(weights)
        words = _list_tokens(vocabulary)
        if isinstance(words, list):
            self.tokens = words
        elif words is None and isinstance(weights, WeightsWithMetadata):
            self.tokens = weights.tokens
        digests = _vocabulary_digests(vocabulary, words) | (
            {} if base is None else {BASE_MODEL_DIGEST_METADATA_KEY: base}
        )
        known = {COLUMN_NAMES_METADATA_KEY: columns, CLASS_NAMES_METADATA_KEY: classes} | {
            key: [digest] for key, digest in digests.items()
        }
        texts = {
            key: [name for _, name in _to_sorted_index_name_pairs(names)]
            for key, names in known.items()
            if _has_explicit_column_or_class_names(names)
        }
        if optional:
            texts[OPTIONAL_TENSORS_METADATA_KEY] = sorted(optional)
        if labels and (classes is None or len(classes)):
            texts[LABELS_METADATA_KEY] = [*labels]
        if lookups:
            texts[LOOKUPS_METADATA_KEY] = [_digest(lookups)]
        self.metadata: dict[str, str] = get_metadata(weights) | {key: json.dumps(text) for key, text in texts.items()}
        """The metadata in the form in which a safetensors header stores it."""

    def with_weights(self, weights: Mapping[str, Any]) -> "WeightsWithMetadata":
        """Return `weights` with this object's metadata, without hashing a possibly large vocabulary again."""
        described = WeightsWithMetadata(weights)
        described.metadata |= self.metadata
        described.tokens = self.tokens or described.tokens
        return described

    def require_same_meaning(self, weights: Mapping[str, Any]) -> None:
        """Compare this description with the one that `weights` carry, if any, before they are loaded."""
        if saved := get_metadata(weights):
            compare_model_metadata(self.metadata, saved, warns_if_unknown=False)


def get_metadata(weights: Mapping[str, Any]) -> dict[str, str]:
    """Return the metadata of a `WeightsWithMetadata` or of a result of `with_saved_description`."""
    return getattr(weights, "metadata", {}) if isinstance(weights, WeightsWithMetadata | OrderedDict) else {}


def with_saved_description(weights: dict[str, Any], metadata: Mapping[str, str]) -> dict[str, Any]:
    """Return `weights` for a user, with the description in their file's `metadata`.

    Like a PyTorch state dict, the result is an `OrderedDict` with an attribute. With a class of ours, `torch.load` would
    refuse its pickle, and JAX would take it for a single array.
    """
    keys = (
        *MODEL_DESCRIPTION_METADATA_KEYS,
        TABLE_METADATA_KEY,
        PERSONAL_LAYERS_METADATA_KEY,
        EXTRA_STATE_METADATA_KEY,
    )
    kept = {key: metadata[key] for key in keys if key in metadata}
    if not kept:
        return weights
    described = OrderedDict(weights)
    vars(described)["metadata"] = kept
    return described


def with_extra_state(weights: dict[str, Any], metadata: Mapping[str, str]) -> dict[str, Any]:
    """Return `weights` like `with_saved_description`, but only with the extra state in an export's `metadata`."""
    return with_saved_description(weights, {key: metadata[key] for key in metadata.keys() & {EXTRA_STATE_METADATA_KEY}})


def parse_json_object(text: str) -> dict[str, Any]:
    """Parse an untrusted metadata value. The result is empty unless it is a JSON object."""
    try:
        parsed = parse_untrusted_json(text)
    except ValueError:
        return {}
    return parsed if isinstance(parsed, dict) else {}


def _list_tokens(vocabulary: Any) -> list[tuple[str, int]] | str | None:
    """Return each token with its ID, or the text that stands for a vocabulary."""
    words = vocabulary.get_vocab() if hasattr(vocabulary, "get_vocab") else vocabulary
    if words is None or isinstance(words, str):
        return words
    return sorted((word, number) for number, word in _to_sorted_index_name_pairs(words))


def has_tokens(metadata: Mapping[str, str], tokens: Sequence[tuple[str, int]]) -> bool:
    """Return whether `tokens` are the vocabulary whose digest a model's metadata has."""
    return parse_json_string_list(metadata.get(VOCABULARY_METADATA_KEY, "")) == [_digest(sorted(tokens))]


def _vocabulary_digests(vocabulary: Any, words: object) -> dict[str, str]:
    """Return the digests that identify a vocabulary or tokenizer, by metadata key. `words` are from `_list_tokens`."""
    if vocabulary is None:
        return {}
    values = {VOCABULARY_METADATA_KEY: words}
    # All Transformers tokenizers have this attribute. It is a string, a dict of named templates, or None.
    if hasattr(vocabulary, "chat_template"):
        if vocabulary.chat_template:
            values[CHAT_TEMPLATE_METADATA_KEY] = vocabulary.chat_template
        # Some tokenizers reject plain text or unknown words, and `tokenizers` raises a bare `Exception` for that.
        with suppress(Exception):
            values[TOKENIZER_METADATA_KEY] = vocabulary.encode(_TOKENIZER_PROBE_TEXT, verbose=False)
    return {key: _digest(value) for key, value in values.items()}


def _digest(value: Any) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()


def _has_explicit_column_or_class_names(names: Any) -> bool:
    return names is not None and (isinstance(names, Mapping) or any(name != index for index, name in enumerate(names)))


def _to_sorted_index_name_pairs(names: Any) -> list[tuple[int, str]]:
    """Return sorted `(index, name)` pairs from a sequence, or from a dict that maps in either direction.

    The names 1.0 and True are both normalized to "1".
    """
    pairs = [*enumerate(names)]
    if isinstance(names, Mapping):
        pairs = [(key, value) if isinstance(value, str) else (value, key) for key, value in names.items()]
    if isinstance(names, set | frozenset) or not all(str(number).isdecimal() for number, _ in pairs):
        raise ConfigError(
            f"The names of the columns, classes or tokens have no defined order: {names!r:.200}.",
            "Pass the names as a list, in the order that the model uses.",
        )
    numeric_types = float | bool | np.floating | np.bool_
    return sorted(
        (int(index), f"{float(name):.15g}" if isinstance(name, numeric_types) else str(name)) for index, name in pairs
    )


def compare_model_metadata(own: Mapping[str, str], swarm: Mapping[str, str], *, warns_if_unknown: bool = True) -> None:
    """Check a learner's description against that of the swarm's model, ignoring case and spaces in names.

    With `warns_if_unknown`, names or a vocabulary that only one side has cause a warning, because they cannot be compared.

    Raises:
        SchemaMismatch: A part that both descriptions have differs.
    """
    local_lists = _parse_lists(own)
    swarm_lists = _parse_lists(swarm)
    if FROZEN_DIGEST_METADATA_KEY in local_lists.keys() & swarm_lists.keys():
        for lists in (local_lists, swarm_lists):
            lists[BASE_MODEL_DIGEST_METADATA_KEY] = lists.pop(FROZEN_DIGEST_METADATA_KEY)
    for key, local in local_lists.items():
        expected = swarm_lists.get(key, local)
        if local == expected:
            continue
        if key in _METADATA_MISMATCH_ERRORS:
            raise SchemaMismatch(*_METADATA_MISMATCH_ERRORS[key])
        if key == CONSTANT_DIGESTS_METADATA_KEY:
            require_same_constants(local, expected)
        elif key in (COLUMN_NAMES_METADATA_KEY, CLASS_NAMES_METADATA_KEY):
            _compare_names(_subject_of(key), local, expected)
    _compare_adapter_settings(*(parse_json_object(each.get(ADAPTER_METADATA_KEY, "{}")) for each in (own, swarm)))
    _compare_dataset_labels(local_lists, swarm_lists)
    if warns_if_unknown:
        _warn_of_unknown_parts(local_lists, swarm_lists)


def explain_other_transformers_release(own: Mapping[str, str], swarm: Mapping[str, str]) -> str:
    """Return the start of a hint for models whose tensors differ, if their releases of Transformers may be the cause."""
    local, founder = (
        parse_json_object(each.get(PRETRAINED_METADATA_KEY, "{}")).get("transformers") for each in (own, swarm)
    )
    if not local or local == founder or PRETRAINED_METADATA_KEY not in swarm:
        return ""
    founders_release = f"{founder!r:.30}" if founder else "an unknown release"
    return (
        f"This site has Transformers {local!r:.30}, and the founder had {founders_release}. "
        "Tensor names change between releases, so use the same one. "
    )


def _parse_lists(metadata: Mapping[str, str]) -> dict[str, list[str]]:
    parsed = {key: parse_json_string_list(metadata[key]) for key in MODEL_DESCRIPTION_METADATA_KEYS if key in metadata}
    return {key: values for key, values in parsed.items() if values}


def _subject_of(key: str) -> str:
    return key.rpartition(".")[2].replace("_", " ")


def _compare_names(kind: str, local: Sequence[str], swarm: Sequence[str]) -> None:
    local_keys = {*map(normalize_text, local)}
    swarm_keys = {*map(normalize_text, swarm)}
    pairs = [
        (own, other) for own, other in zip(local, swarm, strict=False) if normalize_text(own) != normalize_text(other)
    ]
    differences = ", ".join(f"{own!r} instead of {other!r}" for own, other in pairs)
    if len(local) != len(swarm) or any(normalize_text(other) in local_keys for _, other in pairs):
        missing = ", ".join(name for name in swarm if normalize_text(name) not in local_keys)
        extra = ", ".join(name for name in local if normalize_text(name) not in swarm_keys)
        problems = [f"{detail} {names}" for names, detail in ((missing, "missing"), (extra, "unexpected")) if names]
        raise SchemaMismatch(
            f"The local {kind} differ from those of the swarm's model: {'; '.join(problems) or differences:.1000}.",
            f"Use these {kind}, in this order: {', '.join(swarm):.1000}.",
        )
    if pairs:
        # Equal positions prove nothing, because libraries sort the names: "benign" and "cancer" both come first.
        raise SchemaMismatch(
            f"The local {kind} have other names than those of the swarm's model: {differences:.1000}.",
            f"Rename each one in this site's data to the swarm's name with the same meaning, which may have another "
            f"position. The swarm's {kind} are, in this order: {', '.join(swarm):.1000}.",
        )


def _compare_adapter_settings(local: Mapping[str, Any], swarm: Mapping[str, Any]) -> None:
    """Compare only the settings that both have, because releases of PEFT add new ones."""
    differences = [
        f"{name} is {value!r} instead of {swarm[name]!r}"
        for name, value in local.items()
        if name in swarm and (value or None) != (swarm[name] or None)
    ]
    if differences:
        raise SchemaMismatch(
            f"The local PEFT adapter differs from that of the swarm's model: {'; '.join(differences):.1000}.",
            "Use the swarm's values in the adapter's configuration, such as LoraConfig.",
        )


def _compare_dataset_labels(local: Mapping[str, list[str]], swarm: Mapping[str, list[str]]) -> None:
    labels = local.get(LABELS_METADATA_KEY, [])
    classes = local.get(CLASS_NAMES_METADATA_KEY, [])
    swarm_labels = swarm.get(LABELS_METADATA_KEY, [])
    swarm_classes = swarm.get(CLASS_NAMES_METADATA_KEY, [])
    # A program that declares its classes may call its folders otherwise, if all sites do.
    if have_common_class(labels, swarm_classes) or not (classes or swarm_labels):
        compare_labels(labels, swarm_classes)
    elif labels:
        compare_labels(labels, swarm_labels)
    elif not swarm_classes:
        compare_labels(classes, swarm_labels)


def _warn_of_unknown_parts(local: Mapping[str, list[str]], swarm: Mapping[str, list[str]]) -> None:
    if not swarm.keys() & {LABELS_METADATA_KEY, CLASS_NAMES_METADATA_KEY}:
        warn_if_labels_may_be_shifted(local.get(LABELS_METADATA_KEY, []))
    for key in (
        COLUMN_NAMES_METADATA_KEY,
        CLASS_NAMES_METADATA_KEY,
        VOCABULARY_METADATA_KEY,
        CHAT_TEMPLATE_METADATA_KEY,
    ):
        lacking = swarm if key in local else local
        if (key in local) == (key in swarm) or (key == CLASS_NAMES_METADATA_KEY and LABELS_METADATA_KEY in lacking):
            continue
        names = ", ".join(local.get(key) or swarm[key])
        _log.warning(
            "%s does not record its %s, so a mismatch between members cannot be detected. Make sure that all members "
            "use %.1000s.",
            "The swarm's initial model" if key in local else "The local model",
            _subject_of(key),
            f"the same {_subject_of(key)}" if key in _METADATA_MISMATCH_ERRORS else f"this order: {names}",
        )
