"""The parts of a study's review that differ at a validation site, which sends test results instead of weights."""

from swarmp2p.project.reviews.markdown import format_table, join_paragraphs
from swarmp2p.project.reviews.privacy import RESULT_SHARING_DESCRIPTIONS
from swarmp2p.studies.documents import Study

VALIDATION_GUARANTEES = format_table(
    ["Guarantee", "Status", "Explanation"],
    [
        (
            "This site trains in no run, and sends no model update.",
            "Enforced",
            "The service refuses a run that lists this site. It discards the one trial batch before the approval.",
        ),
        (
            "The results are used only for the stated purpose.",
            "**Agreed, not enforced**",
            "Each recipient can keep them, and pass them on.",
        ),
    ],
)


def summarize_validation_disclosure(plan: Study) -> dict[str, str]:
    """Return the answers for the review's summary, by topic."""
    return {
        "What is sent": "This site only validates, and sends no data files or weights. Once per run, it sends "
        f"{RESULT_SHARING_DESCRIPTIONS[str(plan.tell)]}.",
        "Who sees it": "All sites of the study. The results are neither masked nor protected by differential privacy.",
        "Main risks": "Results for few cases can reveal information about individuals. A malicious script could hide "
        "records in the results, so have its code reviewed.",
    }


def validation_disclosure_section(plan: Study) -> list[str]:
    """Return the Markdown lines about the data that leaves a validation site."""
    return join_paragraphs(
        "After each run, this site downloads the best model, and the script evaluates it on the dataset. The service "
        f"then signs {RESULT_SHARING_DESCRIPTIONS[str(plan.tell)]}, and sends them to the study's sites. Nothing is "
        "written to a blockchain, and the script's printed output stays on this machine.",
        "**The other sites choose the model, and can shape it to test for an individual record.** No sandbox can "
        "prevent that, or keep a malicious script from encoding records as metrics.",
    )
