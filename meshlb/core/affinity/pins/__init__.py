"""The stick table as the proxy sees it, and the special kinds of pins in it."""
