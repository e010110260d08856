"""Runs floating (virtual) IP addresses at a member; `core.addresses` decides who holds them."""
