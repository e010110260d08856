"""The actions that answer a route's requests, one per module; `choice` lists them."""
