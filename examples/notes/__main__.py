"""Three clinics fine-tune DistilBERT: `python -m examples.notes`."""

from examples.notes.data import STYLES
from examples.notes.task import MODEL, task
from examples.trainers.comparison import main

if __name__ == "__main__":
    main("notes", MODEL, list(STYLES), task)
