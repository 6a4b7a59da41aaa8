"""The deprecated evmd validators. Today's validators are in `swarmp2p.studies.chain`."""
