"""Code that can go when the support for a release ends.

clock_file         up to 0.4.0    reads and writes the file in which they keep the time
override_tables    up to 0.4.1    estimates whether their table of overrides is full
table_rescue       up to 0.9.0    fetches the pins that they would drop at their start
"""
