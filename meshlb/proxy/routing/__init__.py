"""Builds the routes of a listener, and finds the route for each request."""
