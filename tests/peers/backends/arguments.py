"""The command line that all backends have."""

import argparse


def parse_arguments(**defaults: str | None) -> argparse.Namespace:
    """Parse `--name`, `--port`, and one more option for each of `defaults`."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--name", required=True)
    parser.add_argument("--port", type=int, required=True)
    for option, default in defaults.items():
        parser.add_argument(f"--{option}", default=default)
    return parser.parse_args()
