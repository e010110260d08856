"""The middleware of routes: one module for each filter. `order` lists them all."""
