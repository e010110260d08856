"""Code that can go when the support for a release ends.

earlier_witness    up to 0.3.1    lets a running witness upgrade after an installation
"""
