"""The names of the files and directories in and around a home that several layers look for."""

from pathlib import Path

DEFAULT_PEER_HOME_DIR = Path("~/.swarmp2p")
HOME_ENV_VAR = "SWARMP2P_HOME"
DEVICE_DATABASE_FILE = "device.sqlite"
"""The file with the key of a light device or a reader, which marks its home."""
DEVICE_MODEL_FILE, DEVICE_START_FILE = "model.safetensors", "start.safetensors"
"""The merged model that such a home has downloaded last, and the weights from which it has trained last."""
MANIFEST_FILE, DRAFT_MANIFEST_FILE = "swarm.toml", "draft.toml"
INITIAL_MODEL_FILE, BEST_MODEL_FILE = "first_model.safetensors", "best_model.safetensors"
DASHBOARD_STATUS_MESSAGES_FILE = "notices.json"
"""A file in a home with the notices at the top of the dashboard."""
PEER_HOME_DIR = "me"
"""The home inside a project directory."""
BUILTIN_BLOCKCHAIN_DIR = "chain"
"""The directory of the embedded chain, in the home of a founder who opened a swarm without naming a node."""
TRAINING_SCRIPT_DIR, TRAINING_SCRIPT_FILE, DATA_DICTIONARY_FILE = "program", "train.py", "data.toml"
ACCEPTED_MEMBERSHIP_OFFER_FILE = "accepted.json"
"""A file in a partner's home directory. It holds the `ticket`, the digest of the approved proposal (`shown`), the positions
of the founders whose keys were unknown at the time of the review (`pending_founders`), and whether it has `joined`."""
STUDY_RUN_FILE = "study_run.json"
"""The file that marks a home as one run of a study."""
STUDIES_DIR = "studies"
STUDIES_ONLY_HINT = (
    "Use `swarmp2p serve` and `swarmp2p study` here. Simulate in studies/NAME, and use a trained model in "
    "studies/NAME/runs/LABEL."
)
CONTINUATION_PROPOSAL_FILE = "continuation.json"
"""The file in a project's home in which the running node leaves the review of another contract for `swarmp2p accept`."""
VOCABULARY_FILE = "vocabulary.json"
"""The tokens of a founder's model, whose header has only their digest."""
