"""Checks a configuration against the published JSON schema."""

import json

from jsonschema import Draft7Validator

from meshlb.config import json_schema

SCHEMA = json.loads(json_schema.render())
VALIDATOR = Draft7Validator(SCHEMA)
