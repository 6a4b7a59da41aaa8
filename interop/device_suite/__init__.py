"""The gateways at which `--device-command` tests a light device, and the checks of what it sends them."""
