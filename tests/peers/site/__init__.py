"""The machines, links and long-lived clients that `make soak` and `make sick` share."""

import os

# Otherwise gRPC stops its threads whenever another thread starts a program.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
