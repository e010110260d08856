"""Code that can go when the support for a release ends.

inherited_sockmaps    up to 0.5.0    continues the tunnels of their kernel relay
"""
