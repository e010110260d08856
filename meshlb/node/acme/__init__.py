"""Certificates that the cluster obtains by ACME; `acme_schedule` decides when to order them."""
