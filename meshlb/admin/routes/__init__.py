"""The handlers of the admin API, with one module for each subject.

The `@route` decorator in `meshlb.admin.route` declares them, and explains its arguments.
"""
