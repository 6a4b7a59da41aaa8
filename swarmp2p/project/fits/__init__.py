"""The life of a table's fit in a project: the operator's decisions, the reasons why it cannot end, and the next fit."""
