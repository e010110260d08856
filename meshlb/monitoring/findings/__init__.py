"""Defines findings (detected problems), and how nodes date, merge, share and mute them."""
