"""Detects nodes that are alive but sick, and moves work to healthy ones. Read `checks` first."""
