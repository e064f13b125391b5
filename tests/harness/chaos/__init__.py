"""Random faults on three hosts: the plans, the workload, its recorded history and the oracles."""
