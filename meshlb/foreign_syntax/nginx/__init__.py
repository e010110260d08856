"""The syntax of nginx: its directives, its variables, and the parts of a request that they name."""
