"""Traces requests with OpenTelemetry: decides which are sampled, and exports their spans."""
