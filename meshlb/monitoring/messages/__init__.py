"""Notifies operators by webhook or mail when a finding (a detected problem) starts or ends."""
