"""The log of a node: where it is written, in which format, and how floods of lines are limited."""
