"""Decides which tests CI runs, from their recorded costs, and runs them within its budget."""
