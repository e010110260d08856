"""Types that filters and actions share: their inputs, a route's host and path, local replies."""
