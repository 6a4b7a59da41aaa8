"""The TOML text of a minimal draft manifest."""

FOUNDER = "0x" + "ab" * 20
MINIMAL = f"""
name = "digits"
purpose = "learn to read digits"
[chain]
rpc = ["http://127.0.0.1:8545"]
[model]
file = "genesis.safetensors"
[members]
founders = ["{FOUNDER}"]
initial = 4
[rounds]
sync_interval = 20
[timing]
interval = 30
"""
