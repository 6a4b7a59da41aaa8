"""The TRIPOD+AI checklist for reports on prediction models.

The item numbers are those of Collins et al., BMJ 2024;385:e078378. The topics are brief summaries, not their wording.
"""

from collections.abc import Mapping
from typing import NamedTuple

TRIPOD_CREDIT = (
    "The item numbers follow the TRIPOD+AI statement (Collins et al., BMJ 2024;385:e078378). The topics are summaries, "
    "so use the original checklist for a submission. A named section supplies material for an item, which the authors "
    "must still check and complete."
)
LEFT_TO_AUTHORS = "left to the authors"
TRIPOD_TOPICS = {
    "1": "A title that names the kind of study, the population and the outcome",
    "2": "Abstract",
    "3a": "Clinical background, and why a model is needed",
    "3b": "Whom the model is for, and who will use it",
    "3c": "Known health inequalities",
    "4": "Aims of the study",
    "5a": "Where the data came from",
    "5b": "When the data were collected",
    "6a": "Setting, and the number and location of sites",
    "6b": "Who was eligible",
    "6c": "Treatments that participants received",
    "7": "Data cleaning and quality checks",
    "8a": "Definition and timing of the outcome",
    "8b": "Who judged a subjective outcome",
    "8c": "Blinding of the outcome assessment",
    "9a": "How candidate predictors were chosen",
    "9b": "Definition and measurement of the predictors",
    "9c": "Who judged subjective predictors",
    "10": "Why the sample size is sufficient",
    "11": "Treatment of missing values",
    "12a": "Which data served for training and for testing",
    "12b": "Coding and scaling of the predictors",
    "12c": "Kind of model, how it was fitted, and internal validation",
    "12d": "Treatment of differences between sites",
    "12e": "Measures and plots of performance",
    "12f": "Methods of recalibration or other updating",
    "12g": "How the evaluated predictions were computed",
    "13": "Treatment of class imbalance",
    "14": "Steps taken for fairness",
    "15": "What the model outputs, and any decision threshold",
    "16": "How the training and evaluation data differ",
    "17": "Ethics approval and consent",
    "18a": "Funding",
    "18b": "Competing interests",
    "18c": "Access to the protocol",
    "18d": "Study registration",
    "18e": "Access to the data",
    "18f": "Access to the code",
    "19": "Involvement of patients and the public",
    "20a": "Flow of participants, with and without the outcome",
    "20b": "Characteristics of the participants, overall and by site",
    "20c": "Predictors and outcome in the evaluation data compared with the training data",
    "21": "Participants and events in each analysis",
    "22": "The full model, in a form that others can apply",
    "23a": "Performance with confidence intervals, also in subgroups",
    "23b": "How performance varies between sites",
    "24": "Results of any model updating",
    "25": "Interpretation of the results",
    "26": "Limitations",
    "27a": "What to do about poor or missing inputs in practice",
    "27b": "What users must do and know",
    "27c": "Further research",
}
"""A brief description of each item, by item number."""


class ChecklistRow(NamedTuple):
    """One item of the checklist. `section` is the section of a report that covers it, or `LEFT_TO_AUTHORS`."""

    item: str
    topic: str
    section: str


def build_tripod_checklist(sections: Mapping[str, str]) -> list[ChecklistRow]:
    """Return every item of the checklist, with the section of a report that covers it.

    Args:
        sections: The title of the report's section for each item that the report covers, such as `{"26": "Limitations"}`.

    Raises:
        ValueError: If `sections` names an item that the checklist does not have.
    """
    if unknown := sections.keys() - TRIPOD_TOPICS.keys():
        raise ValueError(f"TRIPOD+AI has no item {min(unknown)!r}")
    return [ChecklistRow(item, topic, sections.get(item, LEFT_TO_AUTHORS)) for item, topic in TRIPOD_TOPICS.items()]
