"""Generates the reference pages of the manual (`make reference`), and checks them."""
